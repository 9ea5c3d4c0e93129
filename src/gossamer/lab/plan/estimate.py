"""Time, bytes, money and memory of one method, from a few of its rounds in the simulator.

The method's own code runs on tensors without content. What a round takes is the same for all later
ones, so a run of months is known after three of them.
"""

import math
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import permutations
from statistics import fmean, harmonic_mean
from typing import Any

from gossamer.comm.codec import PLAIN
from gossamer.comm.context import MethodState
from gossamer.comm.slow_links import slice_sizes
from gossamer.core.units import Range
from gossamer.errors import ConfigError
from gossamer.lab.plan.evidence import (
    INT4_INCREASE,
    Published,
    extra_token_factors,
    is_long,
    loss_increase,
    nearest_published,
)
from gossamer.lab.plan.needs import (
    Checkpoints,
    SyncerNeeds,
    checkpoints,
    gpu_bytes,
    replica_bytes,
    site_needs,
    site_state,
    syncer_needs,
    with_slices,
)
from gossamer.lab.plan.question import PlannedSite, Question
from gossamer.lab.plan.rank_costs import METHOD_PAUSE_FACTORS, STEADY_CORES, StateBytes, exchange_s
from gossamer.lab.plan.syncer import merge_cycle, resolved, training_lost_s, wanted_interval
from gossamer.lab.plan.transfers import WeightTransfers, weight_transfers
from gossamer.methods import METHODS, PRESETS, RECOMMENDED, build_method, find_method
from gossamer.methods.base import Method
from gossamer.methods.fitted_gossip import FittedGossip
from gossamer.runtime.host_budget import Needs
from gossamer.runtime.measure.settings import Measure
from gossamer.runtime.performance.bottlenecks import PERIODS
from gossamer.runtime.performance.epoch_factor import Kind, MergePattern, epoch_factors
from gossamer.runtime.performance.remedies import EACH_STEP, merges_fragments
from gossamer.sim.compute import BYTES_PER_VALUE, PayloadDtype, Timing
from gossamer.sim.listener import Listener
from gossamer.sim.network.flow import RATE_PER_BYTE_PER_S
from gossamer.sim.network.paths import SimPaths
from gossamer.sim.network.settings import Network
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.training.scaling.step_plan import StepPlan
from gossamer.training.settings import Training

_ROUNDS = 2  # the second one is like all later ones
_MORE_ROUNDS = 12  # where the steps of a round adapt to the links, or partners change
_FEW_STEPS = 2  # show what many take, where a method communicates in each
_CODEC = ":codec="
_FEW_BITS = ("int4", "ternary")

# Settings for sites of unequal speed, where a method has them.
_SETTINGS: dict[str, dict[str, Any]] = {
    "gasloc": {"local_steps": "by_time"},
    "decoupled_diloco": {key: PRESETS[RECOMMENDED][1][key] for key in ("merge", "step_factor")},
}
# Methods that never send anything: one worker's optimizers, to compare others with.
_ALONE = {"mu2_sgd", "anytime_sgd", "storm"}
# Methods whose default is one of their presets.
_ONLY_PRESETS = {"factored_gossip"}
# Presets that differ from published runs only in their settings for a run.
_PUBLISHED_AS = {
    RECOMMENDED: "decoupled_diloco",
    "factored_gossip-auto": "GlobalM1LocalM2",
    "gasloc-auto": "gasloc",
}
# Methods that make their own steps: a few long ones take as long as many short ones.
_OWN_STEPS = {"local_mixvr", "local_momentum", "slowcal_sgd", "fedac"}


@dataclass(frozen=True, slots=True)
class RoundCost:
    """One round of a run under way.

    Args:
        time_s: its duration.
        train_s: seconds in which a site trains, mean over the sites.
        tokens: number that all sites train on.
        num_bytes: the bytes that a site sends, mean over the sites.
        kept: the share of the training whose work reaches the model.
        rounds_per_merge: below 1 with frequent merges; above 1 where a syncer falls behind.
        fewest_steps: the smallest H with which it does not.
        merge_size: see `RunEstimate`.
        end_s, end_bytes: the time and a site's bytes, once, from the last step to the final model.
    """

    time_s: float
    train_s: float
    tokens: float
    num_bytes: float
    kept: float = 1.0
    rounds_per_merge: float = 1.0
    fewest_steps: float = 1.0
    end_s: float = 0.0
    end_bytes: float = 0.0
    merge_size: float = 1.0


@dataclass(frozen=True, slots=True)
class RunEstimate:
    """A whole run with one method.

    Args:
        method: its name or preset.
        inner_steps: H, the steps in a round; 1 where it communicates in every step.
        time_s: the duration of the run.
        utilization: share of that in which a site trains, mean over the sites.
        num_bytes: the bytes that a site sends.
        cost: the price of all GPUs for that time; None without prices.
        memory: bytes of a site's replica: parameters, gradient, optimizer state and the method's
            state.
        fits: the GPUs of every site hold that, but for the method's state, which the host can.
        published: the published run that is nearest to its settings; None: there is none.
        pause_s: seconds in which arithmetic, copies and a checkpoint stop training, in each round.
        pause_share: the share of `time_s` that these pauses take.
        rank_host_memory: bytes of host memory that each rank adds at its peak, by site.
        syncer: the machine that its syncer needs; None: the method has none.
        round_s: seconds of a round, with its pause. Where a method communicates in every step, a
            round has the question's inner steps.
        num_rounds: the number of these rounds in the run.
        goodput: the share of the sites' time whose work reaches the model.
        codec: the number format of its payloads; None: the method has an encoding of its own.
        effective_steps: the steps between two merges; the preset may take fewer than H, and a
            syncer that falls behind takes more.
        fewest_steps: the smallest H with which no syncer does.
        loss_increase: its estimated loss above data parallel's; None: there is no evidence.
        checkpoints: their interval and disk space.
        end_s: the part of `time_s` from the last step until all sites have the final model.
        traffic_cost: the price of the traffic between all sites; None without a fee.
        round_factor: by which the run has multiplied the setting `inner_steps`, for the shorter
            steps of a divided batch.
        merge_size: below 1, partial merges of this size come more often than `effective_steps`.
            No published loss covers them, so `loss_increase` is that of dense ones.
        transfers: of whole weights. `time_s` includes the final model's writing and delivery, and
            `num_bytes` their bytes.
        merge_pattern: that of the default's frequent merges; None for any other run.
        kind: the question's.
        averages_slices: an all-reduce of slices replaces the preset's gossip on these links.
        site_disk: the disk space of the site that needs most, with its syncer.
    """

    method: str
    inner_steps: int
    time_s: float
    utilization: float
    num_bytes: float
    cost: float | None
    memory: float
    fits: bool
    published: Published | None
    pause_s: float = 0.0
    pause_share: float = 0.0
    rank_host_memory: tuple[float, ...] = ()
    syncer: SyncerNeeds | None = None
    round_s: float = 0.0
    num_rounds: float = 0.0
    goodput: float = 0.0
    codec: PayloadDtype | None = None
    effective_steps: float = 1.0
    fewest_steps: float = 1.0
    loss_increase: float | None = None
    checkpoints: Checkpoints | None = None
    end_s: float = 0.0
    traffic_cost: float | None = None
    round_factor: int = 1
    merge_size: float = 1.0
    transfers: WeightTransfers = field(default_factory=WeightTransfers)
    merge_pattern: MergePattern | None = None
    kind: Kind | None = None
    averages_slices: bool = False
    site_disk: Needs = field(default_factory=Needs)

    @property
    def fitted_pattern(self) -> MergePattern | None:
        """Return the pattern if the extra tokens come from our runs, not from published ones."""
        if self.merge_pattern is None or is_long(self.merge_pattern.steps):
            return None
        return self.merge_pattern

    @property
    def token_factors(self) -> Range | None:
        """Return the factor on the tokens for data parallel's loss; None: there is no evidence."""
        if self.fitted_pattern:
            return epoch_factors(self.fitted_pattern, self.kind)
        return None if self.loss_increase is None else extra_token_factors(self.loss_increase)

    @property
    def ending_s(self) -> float:
        """Return the part of `time_s` after the last step, which more tokens do not lengthen."""
        return self.end_s + self.transfers.writing_s + self.transfers.delivery_s

    def times_with(self, factors: Range) -> Range:
        """Return the duration with so many times the tokens."""
        return factors.times(self.time_s - self.ending_s).plus(self.ending_s)

    @property
    def equal_loss_times_s(self) -> Range | None:
        """Return the time to data parallel's loss; None: there is no evidence."""
        factors = self.token_factors
        return None if factors is None else self.times_with(factors)

    @property
    def equal_loss_time_s(self) -> float:
        """Return the upper end of that time; infinite: unknown."""
        times = self.equal_loss_times_s
        return math.inf if times is None else times.high

    @property
    def equal_loss_costs(self) -> Range | None:
        """Return the price of that time; None without evidence or prices."""
        times = self.equal_loss_times_s
        if times is None or self.cost is None:
            return None
        return times.times(self.cost / self.time_s)

    def is_accepted(self, question: Question) -> bool:
        """Return whether the loss is within the question's `extra_loss`."""
        return question.extra_loss is None or (self.loss_increase or 0) <= question.extra_loss

    def applied_to(self, question: Question) -> Question:
        """Return the question with this run's inner steps, codec and syncers."""
        steps = self.inner_steps // self.round_factor
        if name_of(self.method) in EACH_STEP:
            steps = question.inner_steps
        values = {"inner_steps": steps, "payload_dtype": self.codec or question.payload_dtype}
        if self.syncer:
            values["spread_syncers"] = self.syncer.is_spread
        return question.changed(values)


@dataclass(frozen=True, slots=True)
class Alone:
    """The same training at one site, without any network; see `RunEstimate`."""

    site: PlannedSite
    time_s: float
    cost: float | None
    memory: float
    fits: bool


def all_methods() -> list[str]:
    """Return the names to plan: methods that communicate, and presets."""
    return [*(name for name in METHODS if name not in _ALONE | _ONLY_PRESETS), *PRESETS]


def name_of(method: str) -> str:
    """Return the name in "NAME" or "NAME:codec=int4"."""
    return method.partition(_CODEC)[0]


def evidence_name(method: str) -> str:
    """Return the name under which a method's published runs are listed."""
    name = name_of(method)
    return _PUBLISHED_AS.get(name, name)


def settled(method: str, question: Question) -> tuple[str, Question]:
    """Return the name in "NAME:codec=int4", and the question with its codec and its preset's H.

    Settings of the question come before a preset's. Raises `ConfigError`.
    """
    name, has_codec, codec = method.partition(_CODEC)
    preset = find_method(name)[1]
    own = {"inner_steps": preset.get("inner_steps"), "payload_dtype": preset.get("codec")}
    values = {k: v for k, v in own.items() if v and k not in question.model_fields_set}
    if has_codec:
        build_method(name, {"codec": codec})  # refuses a method that would ignore it
        values["payload_dtype"] = codec
    if values.get("payload_dtype") == "auto":
        steps = values.get("inner_steps", question.inner_steps)
        values["payload_dtype"] = _auto_codec(question, steps)
    return name, question.changed(values)


def _auto_codec(question: Question, inner_steps: int) -> str:
    """Return the codec that the preset `recommended` chooses for a planned run."""
    method = build_method(RECOMMENDED, {})
    if inner_steps != method.inner_steps:  # giving it ends the frequent merges
        method = build_method(RECOMMENDED, {"inner_steps": inner_steps})
    return resolved(question, as_run(method, question.step_plan())).codec_in_use


def as_run(method: Method, plan: StepPlan) -> Method:
    """Return a method with the rounds that a run of programs gives it."""
    return method.with_batch_divisor(round(plan.batch_divisor))


def planned_settings(question: Question, name: str) -> dict[str, Any]:
    """Return the settings in which a planned method differs from its defaults or its preset."""
    kind, preset = find_method(name)
    settings = {"inner_steps": question.inner_steps, **_SETTINGS.get(kind.name, {})}
    may_fit_links = "merge_every" in preset and "local_steps" in settings
    if may_fit_links and _are_alike(question, question.links(0)):
        del settings["local_steps"]  # which would keep the preset from fitting the links
    if question.spread_syncers and "syncers_at" in kind.model_fields:
        settings |= {"syncers": question.num_sites, "syncers_at": "sites"}
    if build_method(name, settings).sends is not None:
        codec = question.payload_dtype if question.has_codec else PLAIN
        if name == RECOMMENDED and codec == _auto_codec(question, question.inner_steps):
            codec = "auto"
        settings |= {key: codec for key in ("codec", "codec_down") if key in kind.model_fields}
    return {key: value for key, value in settings.items() if value != preset.get(key, PLAIN)}


def planned_method(question: Question, name: str) -> Method:
    """Return the method of a planned run."""
    return as_run(build_method(name, planned_settings(question, name)), question.step_plan())


def _plain_method(question: Question, name: str) -> Method:
    """Return the method to simulate: without a codec, as the timing has the payloads' size."""
    return planned_method(question.changed({"payload_dtype": "fp32"}), name)


def planned_loss(question: Question, name: str, steps: float) -> float | None:
    """Return the loss above data parallel's with so many steps between merges; None: unknown."""
    if name == "data_parallel":
        is_quantized = question.payload_dtype in ("int8", *_FEW_BITS)
        return None if is_quantized else 0.0
    loss = loss_increase(evidence_name(name), question.num_sites, steps, question.num_steps)
    if loss is None:
        return None
    method = planned_method(question, name)
    if method.codec_risk():
        return None
    if method.compresses and question.payload_dtype in _FEW_BITS:
        loss += INT4_INCREASE
    return loss


def estimate(
    question: Question, method: str, *, change: Callable[[Network], Network] | None = None
) -> RunEstimate:
    """Return what a run with a method takes, with the question's inner steps and codec.

    Args:
        method: a name or preset, perhaps with ":codec=int4".
        change: returns the network to simulate, in place of the question's.

    Raises `ConfigError` where the method does not suit the sites.
    """
    name, question = settled(method, question)
    built = _plain_method(question, name)
    _check_suits(question, built)
    network = _network_of(question, built, change)
    with_codecs = planned_method(question, name)
    of_slices = _slices_cost(question, built, network)
    if merges_fragments(built):
        cost = _learners_cost(question, built, network, with_codecs)
    else:
        cost = of_slices or _round_cost(question, built, network)
    sizes = replica_bytes(question, built)
    if of_slices:
        sizes = with_slices(sizes)
    state = site_state(question, built, sizes)
    simulated = _simulated_share(built)
    exchanges_s, copy_s = _pauses_s(question, name, built, state, cost.merge_size)
    pause_s = exchanges_s / (cost.rounds_per_merge * cost.merge_size)
    if of_slices:  # each round still copies the whole model, as with any overlapped average
        pause_s = METHOD_PAUSE_FACTORS["GlobalM1"] * exchanges_s
    num_rounds = question.tokens / (cost.tokens * cost.kept)
    saving = checkpoints(question, state, cost.time_s / simulated + pause_s, num_rounds * simulated)
    if saving.every:
        pause_s += copy_s / saving.every
    round_s = cost.time_s + simulated * pause_s
    transfers = weight_transfers(question, built, network)
    rounds_s = num_rounds * round_s * _failure_stretch(question, built) * _steady_stretch(question)
    time_s = rounds_s + cost.end_s + transfers.writing_s + transfers.delivery_s
    steps = 1 if built.name in EACH_STEP else built.inner_steps
    effective_steps = steps * cost.rounds_per_merge
    size = question.model().num_parameters
    num_bytes = num_rounds * cost.num_bytes + cost.end_bytes
    syncer = syncer_needs(question, with_codecs, cost.time_s * cost.rounds_per_merge, saving)
    return RunEstimate(
        method=method,
        inner_steps=steps,
        time_s=time_s,
        utilization=num_rounds * cost.train_s / time_s,
        goodput=cost.kept * num_rounds * cost.train_s / time_s,
        num_bytes=num_bytes + transfers.num_bytes / question.num_sites,
        traffic_cost=_traffic_price(question, built, num_bytes, transfers.num_bytes),
        cost=_price(question, question.sites, time_s),
        memory=sum(sizes.values()),
        fits=all(gpu_bytes(sizes) <= site.total_memory for site in question.sites),
        published=nearest_published(evidence_name(name), size, question.num_sites, steps),
        pause_s=pause_s,
        pause_share=simulated * pause_s / round_s,
        rank_host_memory=tuple(state.host_memory(site.num_gpus) for site in question.sites),
        syncer=syncer,
        round_s=round_s / simulated,
        num_rounds=num_rounds * simulated,
        codec=None if built.sends is None else question.payload_dtype,
        effective_steps=effective_steps,
        fewest_steps=cost.fewest_steps,
        loss_increase=planned_loss(question, name, effective_steps),
        checkpoints=saving,
        site_disk=site_needs(question, with_codecs, saving, syncer),
        end_s=cost.end_s,
        round_factor=built.inner_steps // question.inner_steps,
        merge_size=cost.merge_size,
        transfers=transfers,
        merge_pattern=_merge_pattern(question, built, cost),
        kind=question.kind,
        averages_slices=of_slices is not None,
    )


def _merge_pattern(question: Question, method: Method, cost: RoundCost) -> MergePattern | None:
    if not resolved(question, method).merges_often(question.num_sites):
        return None
    wanted = wanted_interval(question, method, cost.time_s / method.inner_steps)
    possible = cost.merge_size * cost.rounds_per_merge * method.inner_steps
    return MergePattern(
        sites=question.num_sites,
        steps=question.num_steps,
        interval=max(wanted, possible),
        size=cost.merge_size,
    )


def _network_of(
    question: Question, method: Method, change: Callable[[Network], Network] | None
) -> Network:
    syncers_with_links = 0 if method.spreads_syncers else method.num_syncers
    network = question.links(syncers_with_links)
    if change is not None:
        network = change(network)
    return network


def _check_suits(question: Question, method: Method) -> None:
    """Raise `ConfigError` if a method cannot train the question's model on its sites."""
    if question.is_partly_frozen and getattr(method, "mix2_subset", None):
        raise ConfigError("its subset of tensors is meant for a model that is trained whole")
    if method.spreads_syncers:
        method.validate_for(question.model().layout, question.num_sites)


def _simulated_share(method: Method) -> float:
    """Return the share of a round that is simulated; a few steps do if each one communicates."""
    if method.name in EACH_STEP:
        return min(1.0, _FEW_STEPS / method.inner_steps)
    return 1.0


def _failure_stretch(question: Question, method: Method) -> float:
    """Return the factor on a run's time for failures, which delay all sites that wait."""
    lost = [question.time_lost(site) for site in question.sites]
    if _waits_for_nobody(method):
        return 1 + max(lost)
    return 1 + sum(lost)


def _steady_stretch(question: Question) -> float:
    """Return the factor on a run's time for Gossamer's steady work, on sites with few cores."""
    return 1 / fmean(1 - STEADY_CORES / (site.cores or math.inf) for site in question.sites)


def least_time_s(question: Question, method: str, steps: int) -> float:
    """Return a lower bound of the time to the loss with H = `steps`: links take no time in it."""
    name = name_of(method)
    question = question.changed({"payload_dtype": "fp32"})
    loss = planned_loss(question, name, steps)
    if loss is None:
        return math.inf
    pause_s, _ = _pauses_s(question, name, build_method(name, {}), StateBytes(0, 0))
    step_s = harmonic_mean(question.step_times()) + pause_s / steps
    return question.num_steps * step_s * extra_token_factors(loss).high


class _Advice(Listener):
    """Keeps a simulation's lines on its bottlenecks."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    def on_event(self, kind: str, fields: Mapping[str, Any]) -> None:
        if kind == "warning" and fields.get("is_advice"):
            self.lines.append(fields["message"])


def bottlenecks(question: Question, method: str) -> list[str]:
    """Return what a run with a method would say of a straggler, or of links that are too slow."""
    name, question = settled(method, question)
    built = _plain_method(question, name)
    if merges_fragments(built):  # nobody waits, and the estimate has the steps between merges
        return []
    if built.name in EACH_STEP:
        built = _with_steps(built, _FEW_STEPS)
    network = question.links(built.num_syncers)
    if _slices_cost(question, built, network):  # likewise
        return []
    advice = _Advice()
    _simulated(question, built, network, question.timing(), rounds=PERIODS + 2, listener=advice)
    return advice.lines


def _simulated(
    question: Question,
    method: Method,
    network: Network,
    timing: Timing,
    *,
    rounds: int,
    listener: Listener | None = None,
) -> SimulationResult:
    """Run some rounds without numerics."""
    if isinstance(method, FittedGossip):  # only its first rounds have probes
        method = method.model_copy(update={"merge_every": "round"})
    return simulate(
        method=method,
        task=question.model(),
        training=Training(workers=question.num_sites, rounds=rounds),
        network=network,
        timing=timing,
        measure=Measure(every=0),
        numerics="none",
        cuts_averages=False,
        listener=listener,
    )


def alone(question: Question, site: PlannedSite) -> Alone:
    """Return what the same training takes at one of the sites."""
    work = question.flops_per_token * question.tokens
    time_s = work / site.flops_per_s
    if question.step_time is not None:  # measured, where the GPUs' table would be a guess
        index = question.sites.index(site)
        step_tokens = question.step_tokens * question.shares()[index]
        batch_s = question.step_times()[index] - question.step_overhead
        time_s = question.tokens / step_tokens * batch_s
    time_s += question.num_steps * question.step_overhead
    time_s *= 1 + question.time_lost(site)
    memory = gpu_bytes(replica_bytes(question, build_method("data_parallel", {})))
    fits = memory <= site.total_memory
    return Alone(site, time_s, _price(question, (site,), time_s), memory, fits)


def _waits_for_nobody(method: Method) -> bool:
    return method.num_syncers > 0 or getattr(method, "wait_for_meetings", True) is False


def _price(question: Question, sites: tuple[PlannedSite, ...], time_s: float) -> float | None:
    prices = [question.hourly_price(site) for site in sites]
    known = [price for price in prices if price is not None]
    if len(known) < len(prices):
        return None
    return sum(known) * time_s / 3600


def _traffic_price(
    question: Question, method: Method, site_bytes: float, weights_bytes: float
) -> float | None:
    """Return the fee for all sites' traffic; that between a syncer and its own site is free."""
    if question.fee is None:
        return None
    has_one_syncer = method.num_syncers > 0 and not method.spreads_syncers
    paying = question.num_sites
    if has_one_syncer and question.syncer_site() is not None:
        paying -= 1
    return question.fee * (paying * site_bytes + weights_bytes) / 1e9


def _learners_cost(
    question: Question, method: Method, network: Network, with_codecs: Method
) -> RoundCost:
    """Return a round of learners that never wait: the links decide how often they are merged."""
    step_s = harmonic_mean(question.step_times())
    time_s = method.inner_steps * step_s
    encoding = resolved(question, with_codecs).encoding(MethodState())
    cycle = merge_cycle(question, method, network, time_s, encoding)
    wanted = wanted_interval(question, method, step_s) / method.inner_steps
    rounds_per_merge = max(wanted, cycle.time_s / time_s)
    remote_share = 1 - 1 / question.num_sites if method.spreads_syncers else 1.0
    merge_bytes = 2 * remote_share * question.payload_bytes  # with the updates
    return RoundCost(
        time_s=time_s,
        train_s=time_s,
        tokens=method.inner_steps * question.step_tokens,
        num_bytes=merge_bytes / rounds_per_merge,
        kept=cycle.kept,
        rounds_per_merge=rounds_per_merge,
        fewest_steps=cycle.time_s / step_s,
        end_s=cycle.last_s,
        end_bytes=merge_bytes * cycle.last_size,
        merge_size=cycle.size,
    )


def _slices_cost(question: Question, method: Method, network: Network) -> RoundCost | None:
    """Return a round of `comm.slow_links.link_fit`; None if the method does its own exchanges."""
    sites = question.num_sites
    if not isinstance(method, FittedGossip) or method.merge_every != "auto" or sites == 1:
        return None
    training_s = method.inner_steps * max(question.step_times())
    average_s, _ = all_reduce_cost(question, network, question.payload_dtype)
    vector_s = average_s / slice_sizes.all_reduce_vectors(sites)
    if not slice_sizes.is_too_slow(method.own_exchanges(sites), vector_s, training_s):
        return None
    model_s, model_bytes = all_reduce_cost(question, network, slice_sizes.SLICE_CODEC)
    share = slice_sizes.fitting_share(model_s=model_s, training_s=training_s)
    end_s, end_bytes = all_reduce_cost(question, network, slice_sizes.FINAL_CODEC)
    return RoundCost(
        time_s=max(training_s, share * model_s),
        train_s=method.inner_steps * fmean(question.step_times()),
        tokens=method.inner_steps * question.step_tokens,
        num_bytes=share * model_bytes,
        rounds_per_merge=1 / share,
        end_s=end_s,
        end_bytes=end_bytes,
    )


def _round_cost(question: Question, method: Method, network: Network) -> RoundCost:
    """Run a few rounds without numerics, and return what one takes."""
    timing = question.timing()
    model = question.model()
    steps = method.inner_steps
    longer = 1.0
    if _fits_steps_to_time(method) and _are_alike(question, network):
        method = method.model_copy(update={"local_steps": "equal"})  # the same, in fewer rounds
    if method.name in EACH_STEP:
        method = _with_steps(method, min(steps, _FEW_STEPS))
    elif method.name in _OWN_STEPS and steps > _FEW_STEPS:
        method = _with_steps(method, _FEW_STEPS)
        longer = steps / _FEW_STEPS
        values = timing.model_dump(exclude_unset=True)
        timing = Timing(**{**values, "step_time": timing.step_time * longer})
    num_rounds = _num_rounds(network, method)
    run = partial(_simulated, question, method, network, timing)
    result = run(rounds=num_rounds)
    if num_rounds == _ROUNDS and result.ledger.total(round_index=0) == 0:
        num_rounds = 2 * _ROUNDS  # sending a round late delays the steady state by a round
        result = run(rounds=num_rounds)
    summary = result.summary
    if _fits_steps_to_time(method):  # its first rounds measure the links
        first = run(rounds=2 * _ROUNDS).summary
        sums = ("time_s", "train_time_s", "samples", "bytes_sent_total")
        summary = {key: summary[key] - first[key] for key in sums}
        num_rounds -= 2 * _ROUNDS
    time_s = summary["time_s"] / num_rounds
    num_bytes = summary["bytes_sent_total"] / num_rounds
    if num_rounds <= 2 * _ROUNDS and method.num_syncers == 0:
        time_s, num_bytes = _steady_round(result, num_rounds)
    tokens_a_step = question.step_tokens / question.num_sites
    end_s, end_bytes = (
        (0, 0) if method.workers_agree else all_reduce_cost(question, network, "fp32")
    )
    return RoundCost(
        time_s=time_s,
        train_s=summary["train_time_s"] / num_rounds,
        tokens=summary["samples"] / num_rounds / model.units_per_batch * longer * tokens_a_step,
        num_bytes=num_bytes / question.num_sites,
        end_s=end_s,
        end_bytes=end_bytes,
    )


def _steady_round(result: SimulationResult, num_rounds: int) -> tuple[float, float]:
    """Return the seconds and the bytes of the latest round that is like those of a long run."""
    ends = [event["time_s"] for event in result.history if event["kind"] == "round"]
    last_bytes = result.ledger.total(round_index=num_rounds - 1)
    previous_bytes = result.ledger.total(round_index=num_rounds - 2)
    last_sends_the_rest = num_rounds > _ROUNDS and last_bytes > 1.5 * previous_bytes > 0
    if last_sends_the_rest:
        return ends[-2] - ends[-3], previous_bytes
    return result.summary["time_s"] - ends[-2], last_bytes


def _fits_steps_to_time(method: Method) -> bool:
    return getattr(method, "local_steps", None) == "by_time"


def all_reduce_cost(
    question: Question, network: Network, codec: PayloadDtype
) -> tuple[float, float]:
    """Return the seconds and a site's bytes of an all-reduce of the weights."""
    sites = question.num_sites
    paths = SimPaths(network, sites + 1)
    pair_bytes = 2 * BYTES_PER_VALUE[codec] * question.num_trained / sites
    pairs = Counter(link for pair in permutations(range(sites), 2) for link in paths[pair].links)
    load = max((count / paths.capacity[link] for link, count in pairs.items()), default=0)
    return load * pair_bytes * RATE_PER_BYTE_PER_S, (sites - 1) * pair_bytes


def _are_alike(question: Question, network: Network) -> bool:
    """Return whether the sites' steps take the same time, and their links are equal."""
    return question.batches == "by_speed" and not _is_unequal(network)


def _is_unequal(network: Network) -> bool:
    return bool(network.workers or network.pairs or network.relayed_pairs())


def _num_rounds(network: Network, method: Method) -> int:
    """Return how many rounds show what one takes on average."""
    if _fits_steps_to_time(method):
        return _MORE_ROUNDS
    meets_others = method.sends is not None and not method.sends.averages and not method.num_syncers
    mixes = {getattr(method, name, None) for name in ("mix1", "mix2")}
    changes_partners = meets_others or mixes == {"pair"}
    if changes_partners and _is_unequal(network):
        return _MORE_ROUNDS
    return _ROUNDS


def _with_steps(method: Method, steps: int) -> Method:
    return type(method)(**{**method.model_dump(exclude_unset=True), "inner_steps": steps})


def _pauses_s(
    question: Question, name: str, method: Method, state: StateBytes, merge_size: float = 1.0
) -> tuple[float, float]:
    """Return the seconds for which a round's exchanges stop training, and those of a checkpoint."""
    factor = METHOD_PAUSE_FACTORS.get(name, METHOD_PAUSE_FACTORS.get(method.name, 1.0))
    if method.name in EACH_STEP:
        factor *= question.inner_steps
    has_codec = method.sends is None or question.has_codec
    ranks = [site.num_gpus for site in question.sites]
    exchanges = [factor * exchange_s(question.num_trained, n, has_codec=has_codec) for n in ranks]
    if merges_fragments(method):
        exchanges = [training_lost_s(question, method, site, merge_size) for site in question.sites]
    copies = [state.checkpoint_s(n) for n in ranks]
    if _waits_for_nobody(method):
        return fmean(exchanges), fmean(copies)
    return max(exchanges), max(copies)


def estimate_or_reason(asked: tuple[Question, str]) -> RunEstimate | str:
    """Return the estimate for a method, or why there is none."""
    try:
        return estimate(*asked)
    except ConfigError as error:
        return str(error)
