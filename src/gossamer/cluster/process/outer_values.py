"""The outer values of a process with `outer = "auto"`: those that its coordinator has resolved."""

from __future__ import annotations

import logging
from dataclasses import replace

from gossamer.cluster.job import Work
from gossamer.membership.protocol import Status
from gossamer.methods.auto_outer import is_auto, resolve_outer
from gossamer.outer.rule import OuterValues

_log = logging.getLogger(__name__)


def with_outer_of_run(job: Work, status: Status) -> Work:
    """Return `job` with the run's values in place of "auto", and say which they are."""
    if not is_auto(job.method) or status.outer is None:  # another method is refused at the join
        return job
    size = job.training.workers, job.training.rounds
    values, rule = OuterValues(*status.outer), job.method.outer_for(*size)
    other = "" if values == rule else f"; a new coordinator with outer=auto would choose {rule}"
    _log.warning('outer = "auto" takes the coordinator\'s %s%s', values, other)
    method = resolve_outer(job.method, *size, values)
    return replace(job, method=method)  # type: ignore[type-var]  # each job is a dataclass
