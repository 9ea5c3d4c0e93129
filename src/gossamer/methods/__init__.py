"""The methods, by the names that recipes use, and the papers' named variants.

Each method is one module with a subclass of `base.Method`; `diloco` is the one to read first, and
`rivals/` has the baselines. `auto_outer` and `fitted_gossip` have settings that several share.

A method may import `comm`, `decoupled`, `outer`, the interfaces of `training`, `core.settings` and
`errors`; never a runtime, a clock or unseeded random numbers. Only `base` imports `comm.codec`: a
method declares in `sends` which payloads may be encoded.
"""

from typing import Any

from gossamer.comm.mixing.fragments import PAPER_SUBSET
from gossamer.core.class_loading import load_class
from gossamer.errors import ConfigError, nearest
from gossamer.methods.auto_outer import replaced_by
from gossamer.methods.base import Method
from gossamer.methods.data_parallel import DataParallel
from gossamer.methods.decoupled_diloco import DecoupledDiLoCo
from gossamer.methods.diloco import DiLoCo
from gossamer.methods.factored_gossip import FactoredGossip
from gossamer.methods.gasloc import GASLoC
from gossamer.methods.gasloc_accelerated import AcceleratedGASLoC
from gossamer.methods.local_mixvr import LocalMixVR
from gossamer.methods.local_sgd import LocalSGD
from gossamer.methods.mu2_sgd import Mu2SGD
from gossamer.methods.rivals.a2cid2 import A2CiD2
from gossamer.methods.rivals.ad_psgd import ADPSGD
from gossamer.methods.rivals.anytime_sgd import AnytimeSGD
from gossamer.methods.rivals.async_diloco import AsyncDiLoCo
from gossamer.methods.rivals.dadam import DAdam, LocalDAdam
from gossamer.methods.rivals.dsgd import DSGD
from gossamer.methods.rivals.eager_diloco import EagerDiLoCo
from gossamer.methods.rivals.fedac import FedAC
from gossamer.methods.rivals.local_momentum import LocalMomentum
from gossamer.methods.rivals.minibatch_asgd import MinibatchASGD
from gossamer.methods.rivals.minibatch_sgd import MinibatchSGD
from gossamer.methods.rivals.noloco import NoLoCo
from gossamer.methods.rivals.sgp import SGP
from gossamer.methods.rivals.slowcal_sgd import SlowcalSGD
from gossamer.methods.rivals.slowmo import SlowMo
from gossamer.methods.rivals.sparseloco import SparseLoCo
from gossamer.methods.rivals.storm import Storm
from gossamer.methods.streaming_diloco import StreamingDiLoCo

METHODS: dict[str, type[Method]] = {
    method.name: method
    for method in (
        DataParallel,
        LocalSGD,
        DiLoCo,
        FactoredGossip,
        GASLoC,
        AcceleratedGASLoC,
        NoLoCo,
        LocalMixVR,
        MinibatchSGD,
        MinibatchASGD,
        LocalMomentum,
        SlowcalSGD,
        FedAC,
        Mu2SGD,
        AnytimeSGD,
        Storm,
        ADPSGD,
        A2CiD2,
        DSGD,
        DAdam,
        LocalDAdam,
        SGP,
        SlowMo,
        StreamingDiLoCo,
        EagerDiLoCo,
        SparseLoCo,
        AsyncDiLoCo,
        DecoupledDiLoCo,
    )
}

RECOMMENDED = "recommended"
"""The preset for a user who has no reason to choose another method."""

WITHOUT_SYNCER = "diloco:codec=int8,outer=auto"
"""The method to take if no machine can hold that preset's syncer."""

# The default merges about as often on four fast sites.
_DEFAULTS_RULES = {
    "inner_steps": 12,
    "outer": "auto",
    "step_factor": "always",
    "merge_every": "auto",
}

AUTO_PRESETS = (RECOMMENDED, "factored_gossip-auto", "gasloc-auto")
"""The presets that choose their settings for a run. Later releases may improve them."""

PRESETS: dict[str, tuple[str, dict[str, Any]]] = {
    RECOMMENDED: (
        "decoupled_diloco",
        {
            "inner_steps": 30,
            "codec": "auto",
            "codec_down": "auto",
            "outer": "auto",
            "merge": "average",
            "merge_every": "auto",
            "step_factor": "auto",
        },
    ),
    "factored_gossip-auto": ("factored_gossip", {**_DEFAULTS_RULES, "codec": "int4"}),
    # Gossip of parameters with fewer bits would leave the workers of a long run apart.
    "gasloc-auto": ("gasloc", {**_DEFAULTS_RULES, "codec": "int8"}),
    "GlobalM1": ("factored_gossip", {"mix1": "global", "mix2": "none"}),
    "GlobalM1S": ("factored_gossip", {"mix1": "global", "mix2": "none", "mix_momentum": True}),
    "GlobalM1LocalM2": ("factored_gossip", {"mix1": "global", "mix2": "pair"}),
    "GlobalM1LocalM2-subset": (
        "factored_gossip",
        {"mix1": "global", "mix2": "pair", "mix2_subset": PAPER_SUBSET},
    ),
    "LocalM1M2": ("factored_gossip", {"mix1": "pair", "mix2": "pair"}),
    "local_mixvr-stable": (
        "local_mixvr",
        {"gamma_weighs": "average", "momentum_weighs": "gradient"},
    ),
    "sparseloco-overlapped": ("sparseloco", {"overlap": True}),
}


def find_method(name: str) -> tuple[type[Method], dict[str, Any]]:
    """Return the class that a recipe's `method.name` stands for, and the settings of a preset.

    One's own are named "package.module:Class" or "file.py:Class". Raises `ConfigError` naming the
    nearest known name.
    """
    base, preset = PRESETS.get(name, (name, {}))
    if base in METHODS:
        return METHODS[base], preset
    method, _, settings = name.partition(":")
    if "=" in settings and (method in METHODS or method in PRESETS):
        raise ConfigError(f"{name!r}: settings are not possible here; give the name, {method!r}")
    if ":" in name:
        return load_class(name, Method), {}  # type: ignore[type-abstract]
    raise ConfigError(f"unknown method {name!r}; {nearest(name, [*METHODS, *PRESETS])}")


def build_method(name: str, values: dict[str, Any]) -> Method:
    """Return the method or preset called `name` with hyperparameters `values`.

    Raises `ConfigError` naming the nearest known name, or the faulty hyperparameter.
    """
    kind, preset = find_method(name)
    replaced = replaced_by(values, preset)
    return kind(**{name: own for name, own in preset.items() if name not in replaced} | values)


__all__ = [
    "ADPSGD",
    "AUTO_PRESETS",
    "DSGD",
    "METHODS",
    "PAPER_SUBSET",
    "PRESETS",
    "RECOMMENDED",
    "SGP",
    "WITHOUT_SYNCER",
    "A2CiD2",
    "AcceleratedGASLoC",
    "AnytimeSGD",
    "AsyncDiLoCo",
    "DAdam",
    "DataParallel",
    "DecoupledDiLoCo",
    "DiLoCo",
    "EagerDiLoCo",
    "FactoredGossip",
    "FedAC",
    "GASLoC",
    "LocalDAdam",
    "LocalMixVR",
    "LocalMomentum",
    "LocalSGD",
    "Method",
    "MinibatchASGD",
    "MinibatchSGD",
    "Mu2SGD",
    "NoLoCo",
    "SlowMo",
    "SlowcalSGD",
    "SparseLoCo",
    "Storm",
    "StreamingDiLoCo",
    "build_method",
    "find_method",
]
