"""Train one model on several machines that are connected by slow links.

import gossamer as gm
result = gm.simulate(method=gm.FactoredGossip(inner_steps=20), task=gm.TextTask(), workers=8)
"""

from __future__ import annotations

import atexit
from importlib import import_module
from typing import TYPE_CHECKING, Any

try:
    import fcntl  # noqa: F401 (stands for POSIX's locks, signals and forks)
except ImportError:
    raise ImportError(
        "Gossamer needs Linux; on Windows run `wsl --install`, and install Gossamer inside WSL"
    ) from None

from gossamer.cluster.outcome import report_uncaught_refusal
from gossamer.core.process import grpc_environment  # noqa: F401 (sets variables before gRPC reads them)
from gossamer.core.process.exit_codes import note_exit_codes
from gossamer.version import __version__

if TYPE_CHECKING:
    from gossamer.comm.buffers import synchronise_buffers, synchronise_buffers_in_pairs
    from gossamer.comm.collectives import all_reduce_until_complete
    from gossamer.comm.context import Context, MethodState
    from gossamer.comm.ledger import Ledger
    from gossamer.comm.pairs import average_pair, random_partner
    from gossamer.core.tracking import Tracking
    from gossamer.errors import CommError, ConfigError, GossamerError, Interrupted
    from gossamer.lab.runs import load, simulate
    from gossamer.lab.subset_choice import choose_subset
    from gossamer.methods import (
        ADPSGD,
        DSGD,
        SGP,
        A2CiD2,
        AcceleratedGASLoC,
        AnytimeSGD,
        AsyncDiLoCo,
        DAdam,
        DataParallel,
        DecoupledDiLoCo,
        DiLoCo,
        EagerDiLoCo,
        FactoredGossip,
        FedAC,
        GASLoC,
        LocalDAdam,
        LocalMixVR,
        LocalMomentum,
        LocalSGD,
        Method,
        MinibatchASGD,
        MinibatchSGD,
        Mu2SGD,
        NoLoCo,
        SlowcalSGD,
        SlowMo,
        SparseLoCo,
        Storm,
        StreamingDiLoCo,
        build_method,
    )
    from gossamer.methods.auto_outer import OuterMethod
    from gossamer.methods.base import Sends
    from gossamer.program.joining import join
    from gossamer.runtime.measure.settings import Measure
    from gossamer.sim.compute import Timing
    from gossamer.sim.faults.settings import Faults
    from gossamer.sim.listener import Listener, StopFlag
    from gossamer.sim.network.links import Network
    from gossamer.sim.simulate import SimulationResult
    from gossamer.tasks.causal_lm import CausalLMTask
    from gossamer.tasks.images import ImageTask
    from gossamer.tasks.models.adapters import LoRA
    from gossamer.tasks.settings import TaskSettings
    from gossamer.tasks.text import TextTask
    from gossamer.training.settings import Training
    from gossamer.training.task import Task


note_exit_codes()
atexit.register(report_uncaught_refusal)

__all__ = [
    "ADPSGD",
    "DSGD",
    "SGP",
    "A2CiD2",
    "AcceleratedGASLoC",
    "AnytimeSGD",
    "AsyncDiLoCo",
    "CausalLMTask",
    "CommError",
    "ConfigError",
    "Context",
    "DAdam",
    "DataParallel",
    "DecoupledDiLoCo",
    "DiLoCo",
    "EagerDiLoCo",
    "FactoredGossip",
    "Faults",
    "FedAC",
    "GASLoC",
    "GossamerError",
    "ImageTask",
    "Interrupted",
    "Ledger",
    "Listener",
    "LoRA",
    "LocalDAdam",
    "LocalMixVR",
    "LocalMomentum",
    "LocalSGD",
    "Measure",
    "Method",
    "MethodState",
    "MinibatchASGD",
    "MinibatchSGD",
    "Mu2SGD",
    "Network",
    "NoLoCo",
    "OuterMethod",
    "Sends",
    "SimulationResult",
    "SlowMo",
    "SlowcalSGD",
    "SparseLoCo",
    "StopFlag",
    "Storm",
    "StreamingDiLoCo",
    "Task",
    "TaskSettings",
    "TextTask",
    "Timing",
    "Tracking",
    "Training",
    "__version__",
    "all_reduce_until_complete",
    "average_pair",
    "build_method",
    "choose_subset",
    "join",
    "load",
    "random_partner",
    "simulate",
    "synchronise_buffers",
    "synchronise_buffers_in_pairs",
]

# Where each public name lives. They are imported when first used: `gossamer --help` and a mistyped
# command need not wait for torch.
_HOMES = {
    "A2CiD2": "gossamer.methods",
    "ADPSGD": "gossamer.methods",
    "AcceleratedGASLoC": "gossamer.methods",
    "AnytimeSGD": "gossamer.methods",
    "AsyncDiLoCo": "gossamer.methods",
    "CausalLMTask": "gossamer.tasks.causal_lm",
    "CommError": "gossamer.errors",
    "ConfigError": "gossamer.errors",
    "Context": "gossamer.comm.context",
    "DAdam": "gossamer.methods",
    "DSGD": "gossamer.methods",
    "DataParallel": "gossamer.methods",
    "DecoupledDiLoCo": "gossamer.methods",
    "DiLoCo": "gossamer.methods",
    "EagerDiLoCo": "gossamer.methods",
    "FactoredGossip": "gossamer.methods",
    "Faults": "gossamer.sim.faults.settings",
    "FedAC": "gossamer.methods",
    "GASLoC": "gossamer.methods",
    "GossamerError": "gossamer.errors",
    "ImageTask": "gossamer.tasks.images",
    "Interrupted": "gossamer.errors",
    "Ledger": "gossamer.comm.ledger",
    "Listener": "gossamer.sim.listener",
    "LocalDAdam": "gossamer.methods",
    "LocalMixVR": "gossamer.methods",
    "LocalMomentum": "gossamer.methods",
    "LocalSGD": "gossamer.methods",
    "LoRA": "gossamer.tasks.models.adapters",
    "Measure": "gossamer.runtime.measure.settings",
    "Method": "gossamer.methods",
    "MethodState": "gossamer.comm.context",
    "MinibatchASGD": "gossamer.methods",
    "MinibatchSGD": "gossamer.methods",
    "Mu2SGD": "gossamer.methods",
    "Network": "gossamer.sim.network.links",
    "NoLoCo": "gossamer.methods",
    "OuterMethod": "gossamer.methods.auto_outer",
    "SGP": "gossamer.methods",
    "Sends": "gossamer.methods.base",
    "SimulationResult": "gossamer.sim.simulate",
    "SlowMo": "gossamer.methods",
    "SlowcalSGD": "gossamer.methods",
    "StopFlag": "gossamer.sim.listener",
    "SparseLoCo": "gossamer.methods",
    "Storm": "gossamer.methods",
    "StreamingDiLoCo": "gossamer.methods",
    "Task": "gossamer.training.task",
    "TaskSettings": "gossamer.tasks.settings",
    "TextTask": "gossamer.tasks.text",
    "Timing": "gossamer.sim.compute",
    "Tracking": "gossamer.core.tracking",
    "Training": "gossamer.training.settings",
    "all_reduce_until_complete": "gossamer.comm.collectives",
    "average_pair": "gossamer.comm.pairs",
    "build_method": "gossamer.methods",
    "choose_subset": "gossamer.lab.subset_choice",
    "join": "gossamer.program.joining",
    "load": "gossamer.lab.runs",
    "random_partner": "gossamer.comm.pairs",
    "simulate": "gossamer.lab.runs",
    "synchronise_buffers": "gossamer.comm.buffers",
    "synchronise_buffers_in_pairs": "gossamer.comm.buffers",
}


def __getattr__(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module 'gossamer' has no attribute {name!r}")
    home = _HOMES[name]
    if home.startswith(("gossamer.cluster.", "gossamer.program.", "gossamer.lab.subset_choice")):
        with import_module("gossamer.core.shell").needs_extra("cluster", f"gossamer.{name}"):
            import_module(home)
    return getattr(import_module(home), name)


def __dir__() -> list[str]:
    return __all__
