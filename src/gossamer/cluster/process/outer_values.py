"""With `outer = "auto"`, all processes must use the same outer learning rate and momentum.

The coordinator chooses these values, and each process copies them into its job.
"""

from dataclasses import replace
from pathlib import Path

from gossamer.cluster.job import Work
from gossamer.cluster.record.folder_settings import settings_in
from gossamer.methods.auto_outer import is_auto, outer_note, resolve_outer
from gossamer.notices import notify
from gossamer.outer.rule import OuterValues, outer_values_in
from gossamer.runtime.membership.protocol import Status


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
