"""The short plan: the default method on equal hosts, for a program's steps and their time.

The plan includes the times of `launch --hosts` before the first step, and after the hosts have the
final model. Their constants are measured with a Hugging Face Trainer on a CPU, in
`benchmarks/real_race`.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from gossamer.core.checks import LOGINS_AT_ONCE, PARALLEL_FETCH_BYTES_MIN
from gossamer.core.units import Range
from gossamer.lab.plan.data_parallel import PowerSgd, ddp_s, fastest_power_sgd, is_like_the_race
from gossamer.lab.plan.estimate import RunEstimate, alone
from gossamer.lab.plan.evidence import is_long
from gossamer.lab.plan.fewer_sites import FewerSites, Subset, default_run, fewer_sites, subsets_of
from gossamer.lab.plan.links import site_rates
from gossamer.lab.plan.question import Question, build_question
from gossamer.runtime.performance.epoch_factor import KINDS, Kind
from gossamer.sim.compute import BYTES_PER_VALUE

FIRST_LOGINS_S = 5.0  # which check the hosts, and bring them the code
_LAST_LOGINS_S = 10.0  # which fetch the small files and the logs, one after the other

# Seconds of one core on the first host, mostly for imports.
_SUPERVISOR_CPU_S = 0.7  # it has two
_SERVER_CPU_S = 2.8  # of the coordinator, and again of a syncer
_PROGRAM_CPU_S = 8.7
_DELIVERY_CPU_S = 2.5  # after the last merge: the Trainer's end, and the model's checksums
# With a measured step, tokens and GPUs cancel out; and the program is known to fit a host.
_STEP_TOKENS = 2**40
_ANY_FLOPS = 1e15
_ANY_MEMORY = 1e18
# A plan takes the first site with the coordinator's address, as `launch` takes the first host.
_ANY_ADDRESS = "host"


def _time_to_start_s(question: Question) -> float:
    """Return the time from the command to the first step."""
    first = question.sites[0]
    in_a_row_s = _SUPERVISOR_CPU_S + _SERVER_CPU_S + _PROGRAM_CPU_S
    all_s = in_a_row_s + _SUPERVISOR_CPU_S + _SERVER_CPU_S
    computing_s = max(in_a_row_s, all_s / (first.cores or math.inf))
    reading_s = (_model_bytes(question) + question.frozen_bytes) / question.disk_rate
    return FIRST_LOGINS_S + computing_s + reading_s


def time_to_download_s(question: Question) -> float:
    """Return the time from the final model to the command's end, if the launcher's link is fast."""
    num_bytes = _model_bytes(question)
    num_senders = LOGINS_AT_ONCE if num_bytes >= PARALLEL_FETCH_BYTES_MIN else 1
    rates = site_rates(question.network, question.num_sites)[:num_senders]
    delivery_s = _DELIVERY_CPU_S / question.sites[0].thread_speed
    return delivery_s + num_bytes / sum(rates) + _LAST_LOGINS_S


def _model_bytes(question: Question) -> float:
    return BYTES_PER_VALUE["fp32"] * question.num_trained


class SameLoss(NamedTuple):
    """The epochs and time to one machine's loss, for one kind of training; None if unknown.

    Args:
        power_sgd: None unless it is probably the fastest choice.
    """

    kind: Kind
    factors: Range | None = None
    times_s: Range | None = None
    fewer: FewerSites | None = None
    power_sgd: PowerSgd | None = None


class ShortPlan(NamedTuple):
    """The times of a program alone, with DDP, and with the default method.

    Args:
        run: with the program's own epochs.
        same_loss: for the question's kind of training, or else for both.
        start_s, download_s: of `launch --hosts`; no other time includes them.
    """

    alone_s: float
    ddp_s: float
    run: RunEstimate
    same_loss: list[SameLoss]
    download_s: float = 0.0
    start_s: float = 0.0

    @property
    def total_s(self) -> float:
        """The time from the command to the fetched model, with the program's own epochs."""
        return self.start_s + self.run.time_s + self.download_s


def question_by_steps(
    values: Mapping[str, Any],
    *,
    steps: int,
    step_s: float,
    hosts: Sequence[str],
    gpus: int,
    divided_step_s: float | None = None,
    cores: float | None = None,
    speeds: Sequence[float] | None = None,
) -> Question:
    """Return the question for hosts that divide a program's batch. Raises `ConfigError`.

    Args:
        values: the model and the links, as for `build_question`.
        step_s: the time of an optimizer step on one host alone.
        divided_step_s: that of a step on a host's part of the batch; by default in proportion.
        cores: those of each host, if it trains on them.
        speeds: of unequal hosts, in any unit; `step_s` is then the fastest one's.
    """
    shares = [speed / max(speeds) for speed in speeds] if speeds else [1.0] * len(hosts)
    gain = sum(shares)
    overhead_s = 0.0
    if divided_step_s is not None:  # where the line through both times meets an empty batch
        overhead_s = max(0.0, (gain * divided_step_s - step_s) / (gain - 1))
    site = {"gpus": f"{gpus}xGPU", "host": _ANY_ADDRESS, "memory": _ANY_MEMORY}
    if cores is not None:
        site |= {"gpus": f"{gpus}xCPU", "cores": cores}
    derived = {
        "sites": [
            {"name": host, "flops": share * _ANY_FLOPS, **site}
            for host, share in zip(hosts, shares, strict=True)
        ],
        "coordinator_host": _ANY_ADDRESS,
        "step_time": (step_s - overhead_s) / gain,
        "step_overhead": overhead_s,
        "step_tokens": _STEP_TOKENS,
        "tokens": steps * _STEP_TOKENS,
    }
    return build_question({**values, **derived})


def short_plan(question: Question, training_s: float | None = None) -> ShortPlan:
    """Return the plan for a `question_by_steps`.

    Args:
        training_s: the measured time of all sites until their last step. The estimates for fewer
            sites are corrected in the same proportion.
    """
    planned = default_run(question)
    correction = training_s / (planned.time_s - planned.ending_s) if training_s else 1.0

    def corrected(question: Question, run: RunEstimate) -> Subset:
        error_s = (correction - 1) * (run.time_s - run.ending_s)
        return Subset(question, replace(run, time_s=run.time_s + error_s))

    whole = corrected(question, planned)
    subsets = [corrected(*subset) for subset in subsets_of(question)]
    alone_s = min(alone(question, site).time_s for site in question.sites)
    plain_s = ddp_s(question)

    def faster_power_sgd(kind: Kind, times_s: Range | None) -> PowerSgd | None:
        if times_s is None or not is_like_the_race(question):
            return None
        rival = fastest_power_sgd(question, kind)
        return rival if rival.time_s < min(times_s.middle, alone_s, plain_s) else None

    def same_loss(kind: Kind) -> SameLoss:
        if kind == "fine-tuning" and is_long(question.num_steps):  # published runs are pretraining
            return SameLoss(kind)
        run = replace(whole.run, kind=kind)
        fewer = fewer_sites(whole, subsets, kind)
        times_s = run.equal_loss_times_s
        return SameLoss(kind, run.token_factors, times_s, fewer, faster_power_sgd(kind, times_s))

    return ShortPlan(
        alone_s=alone_s,
        ddp_s=plain_s,
        run=whole.run,
        same_loss=[same_loss(kind) for kind in KINDS if question.kind in (kind, None)],
        download_s=time_to_download_s(question),
        start_s=_time_to_start_s(question),
    )
