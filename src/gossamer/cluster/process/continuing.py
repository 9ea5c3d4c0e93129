"""Finds the settings in which a resumed run differs from its checkpoints, and refuses some."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from gossamer.cluster.changes import MAY_CHANGE, Changes, changes_between
from gossamer.cluster.job import Work
from gossamer.cluster.record.folder_settings import settings_in
from gossamer.errors import ConfigError
from gossamer.methods.decoupled_diloco import DecoupledDiLoCo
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
