"""A resumed run may have other settings, or a release with other defaults, than its checkpoints.

These functions read the settings stored in a checkpoint, keep the run's original defaults, and find
or refuse changes.
"""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from gossamer.cluster.changes import MAY_CHANGE, Changes, changes_between
from gossamer.cluster.job import Work
from gossamer.cluster.storage.folder_settings import settings_in, settings_on_tape
from gossamer.errors import ConfigError
from gossamer.methods.decoupled_diloco import DecoupledDiLoCo
from gossamer.migrations.defaults import as_released, with_former_defaults
from gossamer.migrations.tasks import task_as_released
from gossamer.training.layout import ParameterLayout


def with_defaults_of(job: Work, stored: Mapping[str, Any]) -> Work:
    """Return `job` with the older release's defaults that the `stored` method settings have.

    A resumed run thus keeps its behaviour after an upgrade. Settings that `job` gives are kept.
    """
    method = with_former_defaults(job.method, stored)
    return job if method is job.method else replace(job, method=method)  # type: ignore[type-var]


def task_in(checkpoint: Mapping[str, Any], folder: Path, job: Work) -> Mapping[str, Any]:
    """Return the task settings stored in a checkpoint's metadata.

    Checkpoints up to 0.3.0 have none, so they are read from the replay log (tape) in `folder`.
    """
    if "settings" not in checkpoint:
        taped = settings_on_tape(folder)
        return task_as_released(taped.configuration["task"]) if taped else {}
    return dict((checkpoint["settings"] or job.configuration)["task"])


def method_in(checkpoint: Mapping[str, Any], job: Work) -> Mapping[str, Any]:
    """Return the method settings stored in a checkpoint's metadata.

    Checkpoints up to 0.3.0 have none, so `job`'s are returned as those releases had them.
    """
    if "settings" not in checkpoint:
        return as_released(job.method.identity())
    return dict(checkpoint["settings"].get("method", {}))


def changes_since(checkpoint: Mapping[str, Any], folder: Path, job: Work) -> Changes:
    """Return the settings of `job` that differ from a checkpoint's, each as (old, new)."""
    if "settings" in checkpoint:
        return changes_between(checkpoint["settings"] or job.configuration, job.configuration)
    recorded = settings_in(folder, reads_whole_tape=True)
    changes = changes_between(recorded.configuration, job.configuration) if recorded else {}
    # Earlier releases lacked some settings, and had other names for some.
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
