"""The parts of a cluster run made from a recipe: job, coordinator settings, certificates."""

from __future__ import annotations

import os
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gossamer.cluster.coordinator.store import Store
from gossamer.cluster.job import Job
from gossamer.cluster.net.link_options import known_rate
from gossamer.cluster.settings import USER_TASK, CoordinatorSettings
from gossamer.core.class_loading import reference_to
from gossamer.core.files.atomic import digest_of_files
from gossamer.methods.auto_outer import is_auto, outer_note
from gossamer.outer.rule import outer_values_in
from gossamer.recipe.loading import Recipe, recipe_tables, with_outer_values
from gossamer.runtime.membership.settings import FoundingSettings
from gossamer.runtime.membership.spec import DEADLINE_S, SharedSettings
from gossamer.tasks.site_data import build_task, has_site_data

if TYPE_CHECKING:
    from gossamer.cluster.net.certs import Credentials


def settings_of(recipe: Recipe) -> SharedSettings:
    """Return the settings that all processes of a recipe's cluster run share."""
    deadline_s = recipe.network.deadline
    return SharedSettings(
        seed=recipe.seed,
        deadline_s=DEADLINE_S if deadline_s is None else deadline_s,
        keepalive_s=recipe.network.keepalive,
        rejoin_moments=recipe.faults.rejoin_moments or "donor",
        needs_donor=recipe.faults.rejoin_moments == "donor",
        founding=recipe.cluster.model_copy(
            update={"checkpoint_every": recipe.run.checkpoint_every}
        ),
    )


def job_of(recipe: Recipe) -> Job:
    """Return the job that all processes must agree on. Raises `ConfigError` for unusable data."""
    tables = recipe_tables(recipe)
    step_time_s = 0.0
    if recipe.run.play:
        step_time_s = recipe.timing.step_time / recipe.train.batch_divisor
    return Job(
        method=recipe.method,
        task=build_task(recipe.task, recipe.train),
        training=recipe.train,
        settings=settings_of(recipe),
        step_time_s=step_time_s,
        checkpoint_every=recipe.run.checkpoint_every,
        about_task=_about_task(recipe),
        tape=recipe.run.tape,
        recipe={name: tables[name] for name in ("seed", "task", "train")},
    )


def line_of(recipe: Recipe, rate: str | None) -> tuple[float | None, float]:
    """Return the rate at which a process sends, in bytes/s, and the delay that it adds.

    Args:
        rate: the rate of its real link, if the user gave one; None: unlimited.

    Raises `ConfigError` for an invalid rate.
    """
    network = recipe.network
    known = known_rate(rate)
    if not recipe.run.play:
        return known, 0.0
    return min(network.bandwidth, known or network.bandwidth), network.latency


def _about_task(recipe: Recipe) -> dict[str, Any]:
    """Return the task's settings, with digests for the user's files, whose paths may differ."""
    task = recipe.task
    is_own = has_site_data(task, recipe.train)
    common = task.without_data() if is_own else task
    about = common.model_dump(mode="json")
    files = task.common_files() if is_own else task.files()
    about |= {name: digest_of_files(paths) for name, paths in files.items()}
    is_users_task = reference_to(type(task)) is not None
    has_weighted_data = recipe.train.data_weights and is_users_task and "data" in files
    if is_own or has_weighted_data:
        about["data"] = "each site's own"
    return about


def coordinator_of(
    recipe: Recipe,
    configuration: dict[str, Any],
    *,
    store: Path,
    listen: str | None = None,
    run_id: str | None = None,
    begin_again: bool = False,
) -> CoordinatorSettings:
    """Return the settings of a recipe's coordinator, with its outer values resolved.

    Args:
        configuration: the job's, which every worker's must equal. Without train.rounds the
            programs give the length, and the outer values are resolved then.
        store: the SQLite file of the run.
        listen: HOST:PORT; None: the recipe's.
        run_id: the id of a run to resume from its workers' checkpoints.
        begin_again: start a new run, whatever the store or the workers hold.
    """
    cluster = recipe.cluster
    before = {} if begin_again else stored_configuration(store)
    stored = before.get("method")
    has_rounds = configuration.get("task") != USER_TASK or "rounds" in configuration["train"]
    lacks_outer_values = not has_rounds and outer_values_in(stored or {}) is None
    waits = lacks_outer_values and is_auto(recipe.method)
    method = recipe.method
    if not waits:
        method = with_outer_values(recipe, stored).method
    if method is not recipe.method:
        configuration = {**configuration, "method": method.identity()}
    is_new = stored is None and run_id is None and has_rounds
    size = recipe.train.workers, recipe.train.rounds, cluster.max_workers
    note = outer_note(recipe.method, *size) if is_new else None
    return CoordinatorSettings(
        listen=listen or cluster.fixed_coordinator,
        store=store,
        workers=recipe.train.workers,
        syncers=recipe.method.num_syncers,
        newcomers=recipe.method.takes_newcomers,
        rounds=recipe.train.rounds if has_rounds else None,
        deadline=configuration["deadline_s"],
        **settings_of(recipe).founding.model_dump(include=set(FoundingSettings.model_fields)),
        configuration=configuration,
        method=method,
        given_method=recipe.method,
        needs_donor=settings_of(recipe).needs_donor,
        run_id=run_id,
        measure_every=recipe.measure.every,
        begin_again=begin_again,
        note=note,
        track=recipe.run.track,
    )


def stored_configuration(path: Path) -> dict[str, Any]:
    """Return the configuration in a coordinator's store; empty if that holds no run."""
    if not os.path.isfile(path):  # noqa: PTH113 - the coordinator explains a path that is refused
        return {}
    with closing(Store(path)) as store:
        saved = store.load()
    if saved is None:
        return {}
    return dict(saved["identity"]["configuration"])


def credentials_of(folder: Path | str | None, name: str) -> Credentials | None:
    """Return the certificate of `name` in a folder of `gossamer certs`; None without a folder.

    Raises `ConfigError`.
    """
    if folder is None:
        return None
    from gossamer.cluster.net.certs import Credentials

    return Credentials.load(folder, name)
