"""Failures in a simulated run."""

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
]
