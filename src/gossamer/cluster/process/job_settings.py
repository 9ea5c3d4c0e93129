"""Compares a process's job with the settings that its run already has.

A resumed run may differ from its checkpoints in some settings; others are refused.

With `outer = "auto"`, all processes must use the same outer learning rate and momentum. The
coordinator chooses these values, and each process copies them into its job.
"""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from gossamer.cluster.changes import MAY_CHANGE, Changes, changes_between
from gossamer.cluster.job import Work
from gossamer.cluster.record.folder_settings import settings_in
from gossamer.errors import ConfigError
from gossamer.methods.auto_outer import is_auto, outer_note, resolve_outer
from gossamer.methods.decoupled_diloco import DecoupledDiLoCo
from gossamer.notices import notify
from gossamer.outer.rule import OuterValues, outer_values_in
from gossamer.runtime.membership.protocol import Status
from gossamer.training.layout import ParameterLayout


def changes_since(checkpoint: Mapping[str, Any], folder: Path, job: Work) -> Changes:
    """Return the settings of `job` that differ from a checkpoint's, each as (old, new)."""
    if "settings" in checkpoint:
        return changes_between(checkpoint["settings"] or job.configuration, job.configuration)
    recorded = settings_in(folder, reads_whole_tape=True)
    changes = changes_between(recorded.configuration, job.configuration) if recorded else {}
    # A journal may lack settings that a checkpoint would have.
    return {key: pair for key, pair in changes.items() if key in MAY_CHANGE and None not in pair}


def check_fragments(job: Work, changes: Changes, layout: ParameterLayout) -> None:
    """Raise `ConfigError` if changed settings would alter the number of the model's fragments.

    Fragments are the parts of the model that Decoupled DiLoCo merges independently. A run cannot
    resume from checkpoints that have another number of them.
    """
    method = job.method
    names = [name for name in ("inner_steps", "fragments") if f"method.{name}" in changes]
    if not names or not isinstance(method, DecoupledDiLoCo):
        return
    former = method.model_copy(update={name: changes[f"method.{name}"][0] for name in names})
    before = len(former.cut(layout))
    now = len(method.cut(layout))
    if before != now:
        raise ConfigError(
            f"method.{names[-1]} = {getattr(method, names[-1])} gives {now} fragments, and the "
            f"run's checkpoints have {before}; set method.fragments = {before} for all processes, "
            f"with at least as many inner steps"
        )


def with_outer_of_run(job: Work, status: Status) -> Work:
    """Return `job` with `outer = "auto"` replaced by the coordinator's outer optimizer settings.

    The user is told which learning rate and momentum these are.
    """
    size = job.training.workers, job.training.rounds
    if not is_auto(job.method):
        # The author of a loop may never see what the coordinator prints.
        if job.starts_differ and status.round < 0 and (note := outer_note(job.method, *size)):
            notify("auto_outer", note, severity="info")
        return job
    if status.outer is None:  # the run has another method, and refuses this process
        return job
    values = OuterValues(*status.outer)
    method = resolve_outer(job.method, *size, values)
    if not method.merges_often(size[0]):
        rule = job.method.outer_for(*size)
        difference = (
            "" if values == rule else f"; a new coordinator with outer=auto would choose {rule}"
        )
        text = f'outer = "auto" takes the coordinator\'s {values}{difference}'
        notify("auto_outer", text, severity="info")
    return replace(job, method=method)  # type: ignore[type-var]  # each job is a dataclass


def changed_outer_warning(job: Work, folder: Path) -> str | None:
    """Return a warning if the outer learning rate or momentum differs from that saved in `folder`.

    That can happen when a coordinator has lost its database, and chosen the values again.
    """
    recorded = settings_in(folder)
    before = recorded and outer_values_in(recorded.configuration["method"])
    now = outer_values_in(job.configuration["method"])
    if before in (None, now):
        return None
    return (
        f"this run had {before}, and its new coordinator has {now}; to keep the former, stop the "
        f"run, and start the coordinator with them"
    )
