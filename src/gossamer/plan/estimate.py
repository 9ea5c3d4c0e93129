"""Time, bytes, money and memory of one method, from a few of its rounds in the simulator.

The method's own code runs on tensors without content. What a round takes is the same for all later
ones, so a run of months is known after three of them.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from statistics import harmonic_mean
from typing import Any

import torch

from gossamer.errors import ConfigError
from gossamer.measure.settings import Measure
from gossamer.membership.goodput import DISCARDED
from gossamer.methods import METHODS, PRESETS, build_method, find_method
from gossamer.methods.base import Method
from gossamer.plan.evidence import Published, nearest_published
from gossamer.plan.links import scaled
from gossamer.plan.question import FLOPS_PER_PARAMETER_AND_TOKEN, PlannedSite, Question
from gossamer.plan.rank_costs import StateBytes, exchange_s
from gossamer.plan.scaling import Range
from gossamer.runtime.bottlenecks import PERIODS
from gossamer.runtime.memory import plan_memory, syncer_state_bytes
from gossamer.runtime.remedies import EACH_STEP, merges_fragments
from gossamer.sim.compute import Timing
from gossamer.sim.listener import Listener
from gossamer.sim.network.settings import Network
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.training.settings import Training

_ROUNDS = 2  # the second one is like all later ones
_MORE_ROUNDS = 12  # where the steps of a round adapt to the links, or partners change
_FEW_STEPS = 2  # show what many take, where a method communicates in each
_KEPT_LEAST = 1e-3  # so that a hopeless run has a finite time
_CODEC = ":codec="

# Settings for sites of unequal speed, where a method has them.
_SETTINGS: dict[str, dict[str, Any]] = {"gasloc": {"local_steps": "by_time"}}
# Methods that never send anything: one worker's optimizers, to compare others with.
_ALONE = {"mu2_sgd", "anytime_sgd", "storm"}
# Methods whose default is one of their presets.
_ONLY_PRESETS = {"factored_gossip"}
# Methods that make their own steps: a few long ones take as long as many short ones.
_OWN_STEPS = {"local_mixvr", "local_momentum", "slowcal_sgd", "fedac"}
# Methods whose workers go on training during the arithmetic of an exchange.
_EXCHANGES_BESIDE = {"decoupled_diloco"}


@dataclass(frozen=True, slots=True)
class RoundCost:
    """One round of a run under way.

    Args:
        time_s: its duration.
        train_s: seconds in which a site trains, mean over the sites.
        tokens: number that all sites train on.
        num_bytes: the bytes that a site sends, mean over the sites.
        kept: the share of the training whose work reaches the model.
    """

    time_s: float
    train_s: float
    tokens: float
    num_bytes: float
    kept: float = 1.0


@dataclass(frozen=True, slots=True)
class RunEstimate:
    """A whole run with one method.

    Args:
        method: its name or preset.
        inner_steps: H; 1 where it communicates in every step.
        time_s: the duration of the run.
        utilization: share of that in which a site trains, mean over the sites.
        num_bytes: the bytes that a site sends.
        cost: the price of all GPUs for that time; None without prices.
        memory: bytes of a site's replica: parameters, gradient, optimizer state and the method's
            state.
        fits: every site has that much memory.
        published: the published run that is nearest to its settings; None: there is none.
        pause_s: seconds in which arithmetic, copies and a checkpoint stop training, in each round
            of the question's inner steps.
        pause_share: the share of `time_s` that these pauses take.
        rank_host_memory: bytes of host memory that each rank adds at its peak, by site.
        syncer_host_memory: bytes that each syncer takes; None: the method has none.
        round_s: seconds of a round of the question's inner steps, with its pause.
        num_rounds: the number of these rounds in the run.
        goodput: the share of the sites' time whose work reaches the model.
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
    syncer_host_memory: float | None = None
    round_s: float = 0.0
    num_rounds: float = 0.0
    goodput: float = 0.0

    def loss_increase(self, num_sites: int) -> float | None:
        """Return the published loss above data parallel's; None where none covers this run."""
        if name_of(self.method) == "data_parallel":
            return 0.0
        found = self.published
        covers = found is not None and found.covers(num_sites, self.inner_steps)
        return found.increase if found is not None and covers else None

    def token_factors(self, num_sites: int) -> Range | None:
        """Return the factor on the tokens for data parallel's loss; None: no loss is published."""
        if self.loss_increase(num_sites) is None:
            return None
        return Range(1.0, 1.0) if self.published is None else self.published.token_factors

    def equal_loss_time_s(self, num_sites: int) -> float:
        """Return the time to data parallel's loss by the less favourable fit; infinite: unknown."""
        factors = self.token_factors(num_sites)
        return math.inf if factors is None else factors.high * self.time_s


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


def with_codec(method: str, question: Question) -> tuple[str, Question]:
    """Return the name in "NAME:codec=int4", and the question with such payloads.

    Raises `ConfigError`.
    """
    name, has_codec, codec = method.partition(_CODEC)
    if not has_codec:
        return name, question
    question = question.changed({"payload_dtype": codec})
    build_method(name, {"codec": codec})  # refuses a method that would ignore it
    return name, question


def planned_settings(question: Question, name: str) -> dict[str, Any]:
    """Return the settings in which a planned method differs from its defaults or its preset."""
    return {"inner_steps": question.inner_steps, **_SETTINGS.get(find_method(name)[0].name, {})}


def estimate(
    question: Question,
    method: str,
    *,
    faster: float = 1.0,
    change: Callable[[Network], Network] | None = None,
) -> RunEstimate:
    """Return what a run with a method takes.

    Args:
        method: a name or preset, perhaps with ":codec=int4".
        faster: factor on all rates of the network.
        change: returns the network to simulate, in place of the question's.

    Raises `ConfigError` where the method does not suit the sites.
    """
    name, question = with_codec(method, question)
    kind, _ = find_method(name)
    built = build_method(name, planned_settings(question, name))
    network = question.links(built.num_syncers)
    network = network if change is None else change(network)
    cost = _round_cost(question, built, network if faster == 1 else scaled(network, faster))
    lost = [question.time_lost(site) for site in question.sites]
    # A failure delays all sites that wait for that one.
    stretch = 1 + (max(lost) if _waits_for_nobody(built) else sum(lost))
    state = _site_state(question, built)
    pause_s = _pause_s(question, built, state)
    # Rounds of methods that communicate in each step were simulated with fewer steps.
    simulated = min(1.0, _FEW_STEPS / question.inner_steps) if kind.name in EACH_STEP else 1.0
    round_s = cost.time_s + simulated * pause_s
    num_rounds = question.tokens / (cost.tokens * cost.kept)
    time_s = num_rounds * round_s * stretch
    model = question.model()
    steps = 1 if kind.name in EACH_STEP else question.inner_steps
    memory = _memory(question, built)
    return RunEstimate(
        method=method,
        inner_steps=steps,
        time_s=time_s,
        utilization=cost.train_s / round_s / stretch,
        goodput=cost.kept * cost.train_s / round_s / stretch,
        num_bytes=num_rounds * cost.num_bytes,
        cost=_price(question, question.sites, time_s),
        memory=memory,
        fits=all(memory <= site.num_gpus * site.gpu.memory for site in question.sites),
        published=nearest_published(name, model.num_parameters, question.num_sites, steps),
        pause_s=pause_s,
        pause_share=simulated * pause_s / round_s,
        rank_host_memory=tuple(state.host_memory(site.num_gpus) for site in question.sites),
        syncer_host_memory=_syncer_host_memory(question, built),
        round_s=round_s / simulated,
        num_rounds=num_rounds * simulated,
    )


class _Advice(Listener):
    """Keeps a simulation's lines on its bottlenecks."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    def on_event(self, kind: str, fields: Mapping[str, Any]) -> None:
        if kind == "warning" and fields.get("is_advice"):
            self.lines.append(fields["message"])


def bottlenecks(question: Question, method: str) -> list[str]:
    """Return what a run with a method would say of a straggler, or of links that are too slow."""
    name, question = with_codec(method, question)
    built = build_method(name, planned_settings(question, name))
    if built.name in EACH_STEP:
        built = _with_steps(built, _FEW_STEPS)
    advice = _Advice()
    network = question.links(built.num_syncers)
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
    """Run some rounds without numerics; learners end together, as in the plan's commands."""
    model = question.model()
    steps = rounds * method.inner_steps * question.num_sites
    tokens = steps * model.units_per_batch if merges_fragments(method) else None
    return simulate(
        method=method,
        task=model,
        training=Training(workers=question.num_sites, rounds=rounds, tokens=tokens),
        network=network,
        timing=timing,
        measure=Measure(every=0),
        numerics="none",
        cuts_averages=False,
        listener=listener,
    )


def alone(question: Question, site: PlannedSite) -> Alone:
    """Return what the same training takes at one of the sites."""
    work = FLOPS_PER_PARAMETER_AND_TOKEN * question.model().num_active * question.tokens
    time_s = work / site.flops_per_s
    if question.step_time is not None:  # measured, where the GPUs' table would be a guess
        index = question.sites.index(site)
        step_tokens = question.step_tokens * question.shares()[index]
        time_s = question.tokens / step_tokens * question.step_times()[index]
    time_s *= 1 + question.time_lost(site)
    memory = _memory(question, build_method("data_parallel", {}))
    fits = memory <= site.num_gpus * site.gpu.memory
    return Alone(site, time_s, _price(question, (site,), time_s), memory, fits)


def _waits_for_nobody(method: Method) -> bool:
    return method.num_syncers > 0 or getattr(method, "wait_for_meetings", True) is False


def _price(question: Question, sites: tuple[PlannedSite, ...], time_s: float) -> float | None:
    prices = [question.hourly_price(site) for site in sites]
    known = [price for price in prices if price is not None]
    return sum(known) * time_s / 3600 if len(known) == len(prices) else None


def _learners_cost(question: Question, method: Method, network: Network) -> RoundCost:
    """Return a round of learners that never wait: the links only decide what they discard."""
    run = _simulated(question, method, network, question.timing(), rounds=2 * _ROUNDS).summary
    discards = run["records"].get(DISCARDED, {"count": 0, "mean": 0.0})
    discarded_s = discards["count"] * discards["mean"] / question.num_sites
    time_s = method.inner_steps * harmonic_mean(question.step_times())
    return RoundCost(
        time_s=time_s,
        train_s=time_s,
        tokens=method.inner_steps * question.step_tokens,
        num_bytes=run["bytes_sent"] * time_s / run["train_time_s"],
        kept=max(_KEPT_LEAST, 1 - discarded_s / run["train_time_s"]),
    )


def _round_cost(question: Question, method: Method, network: Network) -> RoundCost:
    """Run a few rounds without numerics, and return what one takes."""
    if merges_fragments(method):
        return _learners_cost(question, method, network)
    timing = question.timing()
    model = question.model()
    steps = method.inner_steps
    longer = 1.0
    if method.name in EACH_STEP:
        method = _with_steps(method, min(steps, _FEW_STEPS))
    elif method.name in _OWN_STEPS and steps > _FEW_STEPS:
        method, longer = _with_steps(method, _FEW_STEPS), steps / _FEW_STEPS
        values = timing.model_dump(exclude_unset=True)
        timing = Timing(**{**values, "step_time": timing.step_time * longer})
    num_rounds = _num_rounds(network, method)
    run = partial(_simulated, question, method, network, timing)
    result = run(rounds=num_rounds)
    if num_rounds == _ROUNDS and result.ledger.total(round_index=0) == 0:
        num_rounds = 2 * _ROUNDS  # sending a round late delays the steady state by a round
        result = run(rounds=num_rounds)
    summary = result.summary
    if getattr(method, "local_steps", None) == "by_time":  # its first rounds measure the links
        first = run(rounds=2 * _ROUNDS).summary
        sums = ("time_s", "train_time_s", "samples", "bytes_sent_total")
        summary = {key: summary[key] - first[key] for key in sums}
        num_rounds -= 2 * _ROUNDS
    time_s, num_bytes = summary["time_s"] / num_rounds, summary["bytes_sent_total"] / num_rounds
    if num_rounds <= 2 * _ROUNDS and method.num_syncers == 0:
        ends = [event["time_s"] for event in result.history if event["kind"] == "round"]
        time_s = summary["time_s"] - ends[-2]
        num_bytes = result.ledger.total(round_index=num_rounds - 1)
        before = result.ledger.total(round_index=num_rounds - 2)
        if num_rounds > _ROUNDS and num_bytes > 1.5 * before > 0:  # it also sends what is left
            time_s, num_bytes = ends[-2] - ends[-3], before
    tokens_a_step = question.step_tokens / question.num_sites
    return RoundCost(
        time_s=time_s,
        train_s=summary["train_time_s"] / num_rounds,
        tokens=summary["samples"] / num_rounds / model.units_per_batch * longer * tokens_a_step,
        num_bytes=num_bytes / question.num_sites,
    )


def _num_rounds(network: Network, method: Method) -> int:
    """Return how many rounds show what one takes on average."""
    if getattr(method, "local_steps", None) == "by_time":
        return _MORE_ROUNDS
    is_unequal = bool(network.workers or network.pairs or network.relayed_pairs())
    meets_others = method.sends is not None and not method.sends.averages and not method.num_syncers
    mixes = {getattr(method, name, None) for name in ("mix1", "mix2")}
    return _MORE_ROUNDS if is_unequal and (meets_others or mixes == {"pair"}) else _ROUNDS


def _with_steps(method: Method, steps: int) -> Method:
    return type(method)(**{**method.model_dump(exclude_unset=True), "inner_steps": steps})


def _memory(question: Question, method: Method) -> float:
    """Return the bytes of one replica and what belongs to it, activations left out."""
    return sum(_replica_bytes(question, method).values())


def _replica_bytes(question: Question, method: Method) -> dict[str, float]:
    """Return the bytes of one replica by purpose."""
    model = question.model()
    layout = model.layout
    training = Training(workers=question.num_sites)
    if question.payload_dtype != "fp64" and method.sends is not None:
        method = method.model_copy(update={"codec": question.payload_dtype})
    unknown: dict[str, int | None] = {"cpu": None, "cuda": None}
    plan = plan_memory(layout, training, torch.device("cuda"), method=method, free=unknown)
    scale = model.num_parameters / layout.numel
    return {purpose: size * scale for purpose, size in plan.needs[0].sure.items()}


def _site_state(question: Question, method: Method) -> StateBytes:
    """Return the size of what a site keeps in host memory, and of its checkpoint."""
    sizes = _replica_bytes(question, method)
    held = sizes["parameters"] + sizes["the method's state"]
    return StateBytes(
        held, saved=held + sizes["optimizer state"] if question.checkpoint_every else 0
    )


def _syncer_host_memory(question: Question, method: Method) -> float | None:
    if not method.num_syncers:
        return None
    model = question.model()
    size = syncer_state_bytes(model.layout, method, question.num_sites)
    held = size * model.num_parameters / model.layout.numel
    return StateBytes(held, saved=0).host_memory(method.num_syncers)  # it saves without a copy


def _pause_s(question: Question, method: Method, state: StateBytes) -> float:
    """Return the seconds that a round's exchanges and its checkpoint keep the run from training."""
    num_exchanges = question.inner_steps if method.name in EACH_STEP else 1
    if method.name in _EXCHANGES_BESIDE:
        num_exchanges = 0
    size = question.model().num_parameters
    has_codec = question.payload_dtype not in ("fp32", "fp64")
    num_checkpoints = 1 / question.checkpoint_every if question.checkpoint_every else 0.0
    pauses = [
        num_exchanges * exchange_s(size, site.num_gpus, has_codec=has_codec)
        + num_checkpoints * state.checkpoint_s(site.num_gpus)
        for site in question.sites
    ]
    return sum(pauses) / len(pauses) if _waits_for_nobody(method) else max(pauses)


def estimate_or_reason(asked: tuple[Question, str, float]) -> RunEstimate | str:
    """Return the estimate for a method and a factor on the rates, or why there is none."""
    question, method, faster = asked
    try:
        return estimate(question, method, faster=faster)
    except ConfigError as error:
        return str(error)
