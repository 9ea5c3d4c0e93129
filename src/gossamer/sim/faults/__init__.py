"""Simulated failures.

`settings` has the recipe's `[faults]` section, `schedule` resolves it into the failures of one run,
`chaos` draws random chip failures, and `timeline` has piecewise constant functions of time.

May import the rest of `sim` and the layers below it.
"""

from gossamer.sim.faults.settings import (
    BrokenPath,
    CoordinatorRestart,
    CrashAt,
    Fault,
    Faults,
    Hang,
    JoinAt,
    Lasting,
    LeaveAt,
    OfWorker,
    Outage,
    Partition,
    SlowPhase,
    StuckTraining,
    WildUpdate,
)

__all__ = [
    "BrokenPath",
    "CoordinatorRestart",
    "CrashAt",
    "Fault",
    "Faults",
    "Hang",
    "JoinAt",
    "Lasting",
    "LeaveAt",
    "OfWorker",
    "Outage",
    "Partition",
    "SlowPhase",
    "StuckTraining",
    "WildUpdate",
]
