"""The race's conditions and methods, and the goodput that the simulator predicts for them."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import partial
from typing import Any

import llama
from sites import MTU, ROUND_TRIP_S

import gossamer as gm
from gossamer.cluster.transport.growth import CONNECTIONS_MAX
from gossamer.sim.listener import NullListener
from gossamer.sim.simulate import simulate

SITES = 4
STEP_S = 0.2  # of the fastest sites, whose steps have one micro-batch each
PAYLOAD_SHARE = (MTU - 52) / (MTU + 14)  # of a link, beside the headers of TCP, IP and Ethernet

# DiLoCo has no preset, and gets the presets' rules by hand.
METHODS: dict[str, dict[str, Any]] = {
    "recommended": {},
    "diloco": {"inner_steps": 12, "codec": "int8", "outer": "auto", "step_factor": "always"},
    "factored_gossip-auto": {},
    "gasloc-auto": {"local_steps": "by_time"},
}


@dataclass(frozen=True)
class Condition:
    """The sites' links, speeds and failures.

    Args:
        transfer_steps: the time that the model in fp32 takes on each site's link, in steps.
        kills: a site, and the time of its SIGKILL as a share of a run without waits.
    """

    transfer_steps: tuple[float, ...]
    speeds: tuple[float, ...] = (1.0,) * SITES
    kills: tuple[tuple[int, float], ...] = ()

    @property
    def mbits(self) -> list[float]:
        parameters = sum(each.numel() for each in llama.make_model(0).parameters())
        megabits = 32e-6 * parameters / PAYLOAD_SHARE
        return [round(megabits / (steps * STEP_S), 2) for steps in self.transfer_steps]


CONDITIONS = {
    "slow-links": Condition((15, 15, 15, 15)),
    "one-slow-link": Condition((3, 3, 3, 30)),
    "unequal-with-kills": Condition((3, 3, 3, 3), (1, 1, 2 / 3, 1 / 2), ((1, 0.25), (2, 0.6))),
}


@dataclass(frozen=True)
class Entry:
    """One run of the race."""

    condition: str
    method: str
    seed: int
    steps: int

    @property
    def settings(self) -> dict[str, Any]:
        return METHODS[self.method]

    @property
    def written_method(self) -> str:
        """The method and its settings, as `--method` takes them."""
        settings = ",".join(f"{key}={value}" for key, value in self.settings.items())
        return f"{self.method}:{settings}" if settings else self.method

    @property
    def num_syncers(self) -> int:
        return gm.build_method(self.method, self.settings).num_syncers

    @property
    def kills(self) -> list[tuple[int, float]]:
        """Return each killed site, and the seconds from the run's first step to its kill."""
        ideal_s = self.steps * STEP_S
        return [(site, share * ideal_s) for site, share in CONDITIONS[self.condition].kills]


def predicted_goodput(entry: Entry, restarts_s: list[float]) -> float:
    """Simulate a run's times. Of the real run it knows only how long Python took to restart."""
    condition = CONDITIONS[entry.condition]
    # A simulated syncer has its own link, which also carries what stays within site 0.
    mbits = condition.mbits + [condition.mbits[0] * SITES / (SITES - 1)] * entry.num_syncers
    links = [
        {"worker": index, "bandwidth": f"{mbit * PAYLOAD_SHARE}Mbit/s"}
        for index, mbit in enumerate(mbits)
    ]
    crashes = [
        {"worker": site, "start": start_s, "return_after": away_s}
        for (site, start_s), away_s in zip(entry.kills, restarts_s, strict=True)
    ]
    network = partial(gm.Network, latency=ROUND_TRIP_S / 2, connections=CONNECTIONS_MAX)
    run = partial(
        simulate,
        task=llama.Task(),
        seed=entry.seed,
        numerics="none",
        listener=NullListener(),
    )
    method = gm.build_method(entry.method, entry.settings).with_batch_divisor(SITES)
    rounds = math.ceil(entry.steps / method.inner_steps)
    tokens = None
    if entry.num_syncers:  # its learners end together, when the data is used up
        tokens = SITES * entry.steps * llama.TOKENS_PER_MICRO_BATCH
    return run(
        method=method,
        training=gm.Training(workers=SITES, rounds=rounds, tokens=tokens, global_batch="grow"),
        network=network(workers=links),
        timing=gm.Timing(step_time=STEP_S, speeds=condition.speeds),
        faults=gm.Faults(crashes=crashes),
        as_programs=True,
    ).summary["goodput"]
