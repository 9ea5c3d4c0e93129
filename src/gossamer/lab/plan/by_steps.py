"""The short plan: the default method on equal hosts, for a program's steps and their time."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from gossamer.core.units import Range
from gossamer.lab.plan import launch_times
from gossamer.lab.plan.data_parallel import PowerSgd, ddp_s, fastest_power_sgd, is_like_the_race
from gossamer.lab.plan.estimate import RunEstimate, alone
from gossamer.lab.plan.evidence import is_long
from gossamer.lab.plan.fewer_sites import FewerSites, Subset, default_run, fewer_sites, subsets_of
from gossamer.lab.plan.question import Question, build_question
from gossamer.runtime.performance.epoch_factor import KINDS, Kind

# With a measured step, tokens and GPUs cancel out; and the program is known to fit a host.
_STEP_TOKENS = 2**40
_ANY_FLOPS = 1e15
_ANY_MEMORY = 1e18
# A plan takes the first site with the coordinator's address, as `launch` takes the first host.
_ANY_ADDRESS = "host"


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
        start_s, download_s: see `launch_times`; no other time includes them.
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
        download_s=launch_times.download_s(question),
        start_s=launch_times.start_s(question),
    )
