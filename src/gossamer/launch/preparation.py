"""The folder of a prepared run: its certificate authority, and a file for each site."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from gossamer.cluster.changes import changes_between, check_changes
from gossamer.cluster.net.addresses import check_dialable
from gossamer.cluster.net.certs import COORDINATOR, Credentials, issue, revoke, worker_name
from gossamer.cluster.net.revocations import REVOKED_FILE
from gossamer.cluster.settings import ClusterSettings
from gossamer.deployment import job_of
from gossamer.errors import ConfigError
from gossamer.launch.program_recipe import of_user_loops, program_settings
from gossamer.launch.site_file import (
    COORDINATOR_FILE,
    PreparedSettings,
    SiteFile,
    check_names_no_code,
    read_site_file,
)
from gossamer.recipe.loading import (
    Recipe,
    find_recipe,
    load_recipe,
    shipped_recipes,
    with_outer_values,
)
from gossamer.recipe.runtime_support import of_the_coordinator
from gossamer.recipe.validation import prepare
from gossamer.utils.checkpoint_folders import FolderLock

_REPLACED = {
    "cluster.coordinator": "give --coordinator",
    "cluster.certificates": "the files hold the certificates",
    "cluster.listen": "give --listen to `gossamer start`",
}


@dataclass(frozen=True)
class Preparation:
    """The result of preparing a run.

    Args:
        written: the files that are new or have changed.
        needs_stop: a run that is under way takes the changes only after a stop.
    """

    settings: PreparedSettings
    written: list[SiteFile]
    is_new: bool
    needs_stop: bool


def prepare_run(
    folder: Path,
    given: Mapping[str, Any],
    changes: Sequence[str],
    *,
    coordinator: str | None,
    adds_site: bool = False,
    revoked: Sequence[int] = (),
) -> Preparation:
    """Prepare a run, or change the one in `folder` and renew its certificates.

    Args:
        given: those of "recipe", "method", "workers" and "rounds" that the user has named.
        revoked: sites whose earlier files are to be refused.

    Raises `ConfigError`, before anything is written.
    """
    former = _former_file(folder)
    kept = None if former is None else former.settings
    if kept is None and (adds_site or revoked):
        raise ConfigError(f"{folder} has no {COORDINATOR_FILE}; give a prepared run as --out")
    coordinator = coordinator or (None if former is None else former.coordinator)
    if coordinator is None:
        raise ConfigError("--coordinator is missing; give the HOST:PORT that all sites can dial")
    check_dialable(coordinator, "--coordinator")
    settings = _changed(kept or PreparedSettings(), given, changes)
    settings = _with_further_site(settings) if adds_site else settings
    recipe, configuration = _resolved(settings)
    needs_stop = False
    if kept is not None and kept != settings:
        needs_stop = _differs(folder, kept, recipe, configuration)
    places = _syncers_by_site(recipe, settings.newcomers)
    _check_supported(recipe, settings, has_site_syncers=bool(places[0]))
    if unknown := [site for site in revoked if site not in places]:
        known = ", ".join(str(site) for site in places if site is not None)
        raise ConfigError(f"--revoke {unknown[0]}: the run has the sites {known}")
    common: dict[str, Any] = {"coordinator": coordinator, "restarts": recipe.cluster.restarts}
    common |= {"changes": _changes_of_sites(settings)}
    try:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        lock = FolderLock(folder)
    except OSError as error:
        raise ConfigError(f"--out {folder}: cannot write there: {error.strerror}") from None
    try:
        name = _issue(folder, places, revoked)
        common["run"] = name if former is None else former.run
        files = [_file_of(folder, site, places[site], settings, common) for site in places]
        written = [file for file in files if file.write(folder)]
    finally:
        lock.release()
    return Preparation(settings, written, former is None, needs_stop)


def _former_file(folder: Path) -> SiteFile | None:
    """Return the coordinator's file of an earlier preparation. Raises `ConfigError`."""
    path = folder / COORDINATOR_FILE
    has_files = path.exists() or any(folder.glob("site-*.json"))
    if has_files and not (folder / "certs" / "ca-key.pem").is_file():
        raise ConfigError(
            f"{folder} has files of a run, but not its certs/ca-key.pem; change that run where it "
            f"was prepared, or give another --out for a new one"
        )
    try:
        return read_site_file(path, may_be_expired=True) if path.exists() else None
    except ConfigError as error:
        error.add_note("to write it again, remove it, and give all of the run's settings")
        raise


def _changed(
    settings: PreparedSettings, given: Mapping[str, Any], changes: Sequence[str]
) -> PreparedSettings:
    """Return the settings with the user's options; a later KEY=VALUE replaces an earlier one."""
    update = dict(given)
    if "recipe" in update:
        path = find_recipe(update["recipe"])
        update["recipe"] = path.stem if path in shipped_recipes().values() else str(path.absolute())
    if update.get("recipe", settings.recipe) is not None:
        if update.get("method", settings.method) is not None:
            raise ConfigError(
                "a run has a RECIPE or, for programs, a --method, and keeps that; give one of "
                "them, and another --out for a new run"
            )
        sizes = [f"train.{key}={update.pop(key)}" for key in ("workers", "rounds") if key in update]
        changes = [*changes, *sizes]
    by_key = {change.partition("=")[0].strip(): change for change in (*settings.changes, *changes)}
    return settings.model_copy(update={**update, "changes": tuple(by_key.values())})


def _resolved(settings: PreparedSettings) -> tuple[Recipe, dict[str, Any]]:
    """Return the run's recipe, and its configuration with outer values. Raises `ConfigError`."""
    if settings.recipe is not None:
        recipe = load_recipe(Path(settings.recipe), [*settings.changes, "run.world=cluster"])
        prepare(recipe)
        configuration = job_of(recipe).configuration
    elif settings.method is None or settings.workers is None:
        raise ConfigError("give a RECIPE, or --method and --workers for your own program")
    else:
        allowed = [key for key in (*program_settings(), "cluster.restarts") if key not in _REPLACED]
        run = settings.method, settings.workers, settings.rounds, settings.changes
        recipe, configuration = of_user_loops(*run, allowed=allowed, base=Path.cwd())
    return recipe, {**configuration, "method": with_outer_values(recipe).method.identity()}


def _differs(folder: Path, kept: PreparedSettings, recipe: Recipe, new: Mapping[str, Any]) -> bool:
    """Return whether the configuration changes. Raises `ConfigError` if no run could continue."""
    old = None
    with suppress(ConfigError):  # the former recipe is gone; the coordinator compares all the same
        _, old = _resolved(kept)
    if old is None:
        return True
    try:
        check_changes(old, new, has_syncers=recipe.method.num_syncers > 0, is_finished=False)
    except ConfigError as error:
        raise ConfigError(
            f"{folder} holds another prepared run; give another --out for a new one. {error}"
        ) from None
    return bool(changes_between(old, new))


def _check_supported(recipe: Recipe, settings: PreparedSettings, *, has_site_syncers: bool) -> None:
    """Raise `ConfigError` for what a prepared run would ignore, or could not start."""
    for key, advice in _REPLACED.items():
        name = key.removeprefix("cluster.")
        if getattr(recipe.cluster, name) != ClusterSettings.model_fields[name].default:
            raise ConfigError(f"{key}: would be ignored in a prepared run; leave it out: {advice}")
    if has_site_syncers and settings.recipe is None and not recipe.method.is_built_in:
        raise ConfigError(
            f"--method {settings.method}: the sites' syncers take no code from the coordinator; "
            f"use a recipe, or start each with `gossamer syncer` and this --method"
        )


def _with_further_site(settings: PreparedSettings) -> PreparedSettings:
    recipe, _ = _resolved(settings)
    method, workers = recipe.method, recipe.train.workers
    if method.takes_newcomers:
        return settings.model_copy(update={"newcomers": settings.newcomers + 1})
    if method.num_syncers or recipe.train.batch_sizes:
        why = f"these syncers of {method.name}" if method.num_syncers else "train.batch_sizes"
        raise ConfigError(
            f"--add-site: a run with {why} keeps its {workers} sites. For more: 1. `gossamer "
            f"stop` it; 2. `gossamer export` its model; 3. prepare a run with {workers + 1} "
            f"workers in another --out, and let it begin with that model"
        )
    return _changed(settings, {"workers": workers + 1}, ())


def _syncers_by_site(recipe: Recipe, newcomers: int) -> dict[int | None, list[int]]:
    """Return the syncers that run at each site, and under None those beside the coordinator."""
    workers, syncers = recipe.train.workers, recipe.method.num_syncers
    sites = [*range(workers), *range(workers + syncers, workers + syncers + newcomers)]
    beside = recipe.method.places_beside(workers) if syncers > 1 else ()
    if beside and syncers > workers:
        raise ConfigError(f"method.syncers: at most {workers}, one at each site; got {syncers}")
    first_site = {peer_id - workers: site for site, peer_id in reversed(beside)}
    places: dict[int | None, list[int]] = {site: [] for site in (None, *sites)}
    for index in range(syncers):
        places[first_site.get(index)].append(index)
    return places


def _changes_of_sites(settings: PreparedSettings) -> tuple[str, ...] | None:
    if settings.recipe is None:
        return None
    check_names_no_code(settings.changes)
    return tuple(change for change in settings.changes if not of_the_coordinator([change]))


def _holders(site: int | None, syncers: Sequence[int]) -> list[str]:
    """Return the names of the certificates in a site's file."""
    return [COORDINATOR if site is None else worker_name(site), *(f"syncer-{i}" for i in syncers)]


def _issue(folder: Path, places: Mapping[int | None, list[int]], revoked: Sequence[int]) -> str:
    """Issue, renew and revoke certificates, and return a name for the run."""
    certs = folder / "certs"
    workers = 1 + max(site or 0 for site in places)
    syncers = sum(map(len, places.values()))
    issue(certs, workers, num_syncers=syncers, extend=any(certs.glob("*.pem")))
    if revoked:
        revoke(certs, [name for site in revoked for name in _holders(site, places[site])])
    stem = re.sub(r"\W+", "-", folder.resolve().name, flags=re.ASCII).strip("-") or "run"
    return f"{stem}-{Credentials.load(certs, COORDINATOR).authority[:8]}"


def _file_of(
    folder: Path,
    site: int | None,
    syncers: Sequence[int],
    settings: PreparedSettings,
    common: Mapping[str, Any],
) -> SiteFile:
    certs = folder / "certs"
    names = [f"{holder}{end}" for holder in _holders(site, syncers) for end in (".pem", "-key.pem")]
    if site is None and (certs / REVOKED_FILE).is_file():
        names.append(REVOKED_FILE)
    return SiteFile(
        worker=site,
        syncers=tuple(syncers),
        settings=settings if site is None else None,
        certificates={name: (certs / name).read_text("utf-8") for name in ("ca.pem", *names)},
        **common,
    )
