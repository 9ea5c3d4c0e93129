"""The revision of the task `causal_lm`: how it reads and scores its data. A stored run keeps it.

Revision 1, up to 0.3.0, reads one column, adds no start token, gives tool calls to the chat
template as they are, and has a loss on all tokens without a model's auxiliary losses. What those
releases stored names no revision.

0.2.0 also trained on a folder's README and test files. The digests of a run's files show that.
"""

from collections.abc import Mapping
from typing import Any

from gossamer.notices import notify_once


def _is_causal_lm(task: Mapping[str, Any]) -> bool:
    """Tell it by its settings, as a user's subclass is stored under another name."""
    return {"column", "hub_split", "probe_sequences"} <= task.keys()


def upgrade_stored_recipe(tables: Mapping[str, Any]) -> dict[str, Any]:
    """Return the tables of a run's own `config.toml` with its task's revision."""
    task = tables.get("task")
    if not isinstance(task, dict) or not _is_causal_lm(task) or "revision" in task:
        return dict(tables)
    tell_of_revision()
    return {**tables, "task": task | {"revision": 1}}


def task_as_released(task: Mapping[str, Any]) -> dict[str, Any]:
    """Return a task's settings as the configuration of a run of revision 1 has them."""
    return {k: v for k, v in task.items() if k != "revision" or not _is_causal_lm(task)}


def tell_of_revision() -> None:
    """Tell the user that a stored run does without the corrections of later revisions."""
    notify_once(
        "setting_kept",
        "the run keeps task.revision = 1, the tokens and the loss with which it began",
        severity="info",
    )


def tell_of_all_files() -> None:
    """Tell the user that a stored run trains on other files than a new one would."""
    notify_once(
        "setting_kept",
        "the run keeps task.all_files = true, the files of its data folder with which it began",
        severity="info",
    )
