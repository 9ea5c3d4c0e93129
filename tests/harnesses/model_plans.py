"""Random fault plans for programs with a data order, and rules that look at the model."""

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from itertools import count
from pydoc_data.topics import topics
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor, nn

from gossamer.cluster.process.data.position import DataPlan
from gossamer.decoupled.default.takeover import Handover
from gossamer.decoupled.syncer import SyncerState
from gossamer.decoupled.updates.downlink import KEPT_ERROR
from gossamer.errors import RunFailed, check
from gossamer.methods import RECOMMENDED, find_method
from gossamer.methods.base import Method
from gossamer.runtime.measure.settings import Measure
from gossamer.runtime.order.division import Batching
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import CrashAt, Faults
from gossamer.sim.listener import NullListener
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.sim.syncers import Syncers
from gossamer.training.layout import gather
from gossamer.training.settings import Training
from harnesses.draws import Draw
from harnesses.notices import noticed
from harnesses.simulated_programs import Programs

SYSTEMS = (RECOMMENDED, "factored_gossip", "gasloc", "local_mixvr")
STEP_S = 0.25  # at speed 1
REPEATS_MAX = 1.5  # merge intervals
FINAL_RATIO_MAX, RETURN_RATIO_MAX = 1.02, 1.05
_MARK, _FAINTEST = 2**-6, 2e-6  # on weights of 1, where rounding leaves 1e-7
_WILD = 4000  # times a usual gradient
_ROUNDS_WATCHED = 5  # after a syncer's return


class Marks:
    """A task in which each place of the data order moves a weight of its own, in two tensors.

    Args:
        wild_step, broken_place: see `Plan`.
    """

    batch_size = 2

    def __init__(
        self, places: int, wild_step: int | None = None, broken_place: int | None = None
    ) -> None:
        self._places, self._wild_step, self._broken_place = places, wild_step, broken_place
        self._steps = count()
        self.drawn: dict[int, list[int]] = defaultdict(lambda: [0, 1])

    def build(self) -> nn.Module:
        return nn.ParameterList(torch.ones(self._places) for _ in range(2))

    def loss(self, model: Any, batch: Tensor) -> Tensor:
        return (model[0] + model[1]).index_select(0, batch).sum()

    def train_batch(self, worker: int, step: int) -> Tensor:
        places = self.drawn[worker]
        is_wild = next(self._steps) == self._wild_step or self._broken_place in places
        return torch.tensor(places).repeat(_WILD if is_wild else 1)

    def eval_batches(self) -> list[Tensor]:
        return [torch.tensor([0])]


class Letters:
    """A task that predicts a letter of Python's help texts from the six before it."""

    batch_size = 32

    def __init__(self) -> None:
        text = " ".join(" ".join(topics.values()).upper().split()).encode("ascii", "ignore")
        windows = (torch.tensor(list(text)) % 64).unfold(0, 7, 1)
        order = torch.randperm(len(windows), generator=torch.Generator().manual_seed(0))
        self._held_out, self._examples = windows[order[:2000]], windows[order[2000:]]
        self.drawn: dict[int, list[int]] = defaultdict(lambda: [*range(self.batch_size)])

    def build(self) -> nn.Module:
        layers = nn.Linear(72, 64), nn.GELU(), nn.Linear(64, 64)
        return nn.Sequential(nn.Embedding(64, 12), nn.Flatten(), *layers)

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        return nn.functional.cross_entropy(model(batch[:, :-1]), batch[:, -1])

    def train_batch(self, worker: int, step: int) -> Tensor:
        return self._examples[self.drawn[worker]]

    def eval_batches(self) -> list[Tensor]:
        return [self._held_out]


@dataclass(frozen=True)
class Plan:
    """One run of two epochs; the same for the same system and seed.

    Args:
        wild_step: the number, among all sites' steps, of one whose gradient is an outlier.
        broken_place: the place of an example that makes each of its steps so.
    """

    seed: int
    method: Method
    rounds: int
    speeds: tuple[float, ...]
    faults: Faults
    latency_s: float = 0.01
    deadline_s: float = 8
    wild_step: int | None = None
    broken_place: int | None = None

    def data_plan(self, size: int) -> DataPlan:
        """Return the programs' data, whose last step of an epoch is not full."""
        method, workers = self.method, len(self.speeds)
        steps = self.rounds * method.inner_steps
        return DataPlan(
            batching=Batching(steps // 2 * workers * size - 1, (size,) * workers),
            size=size,
            prefetched=self.seed % 3,
            steps=steps,
            rounds=self.rounds,
            inner_steps=method.inner_steps,
            is_by_epochs=True,
            is_asynchronous=method.is_asynchronous(workers),
            shares_data=True,
            keeps_steps=method.makes_own_steps or method.num_syncers > 0,
        )


def random_plan(
    system: str, seed: int, rounds: int = 6, inner_steps: int = 4, *, spreads: bool = False
) -> Plan:
    """Return a plan with one to four faults, a third of them around the last round.

    Args:
        spreads: each site has a syncer, and so has the first one that is added.
    """
    draw, (kind, preset) = Draw("model plan", seed), find_method(system)
    workers, fragments = draw.choice([2, 2, 3]), draw.choice([1, 2])
    merges = {"fragments": fragments} if system == RECOMMENDED else {}
    if spreads:
        merges = {"fragments": workers + 1, "syncers": workers + 1, "syncers_at": "sites"}
    method = kind(**preset | merges | {"inner_steps": inner_steps})
    speeds = (1.0, *(draw.choice([1.0, 1.0, 0.7, 1 / 3]) for _ in range(workers - 1)))
    pace = sum(speeds) / workers if method.num_syncers else min(speeds)
    round_s = method.inner_steps * STEP_S / pace
    stays = draw.randint(0, workers - 1)  # so that the run can end
    faults: dict[str, list[dict[str, Any]]] = defaultdict(list)
    kinds = ["crashes", "crashes", "stuck", "hangs", "outages", "joins", "leaves", "hub", "hub"]
    for name in [draw.choice(kinds) for _ in range(draw.randint(1, 4))]:
        start_s = round_s * draw.uniform(draw.choice([0.1, 0.1, rounds - 1]), rounds + 0.2)
        length_s = round_s * draw.uniform(0.1, draw.choice([1, max(10, rounds)]))
        added = [workers + method.num_syncers + n for n in range(len(faults["joins"]))]
        worker = draw.choice([*range(workers), *added])
        fault, loses_disk = {"start": start_s}, draw.random() < 0.3
        crash = fault | {"return_after": length_s, "loses_disk": loses_disk}
        if name == "hub":  # the coordinator with its syncer
            faults["coordinator_restarts"].append(fault | {"duration": length_s})
            faults["crashes"] += [crash | {"worker": workers}] * bool(method.num_syncers)
        elif name == "crashes":
            for_good = {"return_after": None} if draw.random() < 0.3 else {}
            own = {"loses_disk": False} if worker == stays else for_good
            faults[name].append(crash | own | {"worker": worker})
        elif name == "joins":
            faults[name].append(fault)
        elif name == "leaves":
            faults[name].append(fault | {"worker": (stays + 1) % workers})
        else:
            faults[name].append(fault | {"worker": worker, "duration": length_s})
    return Plan(seed, method, rounds, speeds, Faults(**faults), draw.choice([0.001, 0.01, 0.05]))


def mixed_plan(system: str, seed: int) -> Plan:
    """Return a `random_plan`, of which some have an outlier for the guard, or spread syncers."""
    draw = Draw("mixed plan", seed)
    plan = random_plan(system, seed, spreads=draw.random() < 0.25 and system == RECOMMENDED)
    steps = plan.rounds * plan.method.inner_steps * len(plan.speeds)
    at = draw.randint(steps // 3, steps - 2)  # the guard has to know the usual norm
    outliers = [{}, {}, {"wild_step": at}, {"broken_place": at * Marks.batch_size}]
    return replace(plan, **draw.choice(outliers))


def lost_host_plan(system: str, seed: int) -> Plan:
    """Return a plan that loses the first site, the coordinator and the syncer, with their disks.

    The last two come back empty. In most plans the other sites are restarted for that, as by
    `launch --resume`; in some the first site returns too, or the new coordinator is lost as well.
    """
    plan = random_plan(system, seed)
    draw = Draw("lost host", seed)
    workers = len(plan.speeds)
    pace = sum(plan.speeds) / workers if plan.method.num_syncers else min(plan.speeds)
    run_s = plan.rounds * plan.method.inner_steps * STEP_S / pace
    lost_s = run_s * draw.uniform(draw.choice([0.2, 0.2, 0.9]), 1.1)
    first_site = {"worker": 0, "start": lost_s, "loses_disk": True}
    crashes = [first_site | {"return_after": draw.choice([None, None, draw.uniform(1, 60)])}]
    restarts = []
    for _ in range(draw.choice([1, 1, 2])):
        away_s = draw.uniform(1, draw.choice([run_s, 60]))
        restarts.append({"start": lost_s, "duration": away_s, "loses_store": True})
        if plan.method.num_syncers:
            syncer = {"worker": workers, "start": lost_s, "loses_disk": True}
            crashes.append(syncer | {"return_after": away_s})
        if draw.random() < 0.7:
            restart = {"start": lost_s + away_s - 0.5, "return_after": 1}
            crashes += [restart | {"worker": worker} for worker in range(1, workers)]
        lost_s += away_s + draw.uniform(0.1, run_s / 2)
    return replace(plan, faults=Faults(crashes=crashes, coordinator_restarts=restarts))


def paused_holder_plan(system: str, seed: int) -> Plan:
    """Return a plan in which a syncer is killed while the only site with its last merges pauses.

    That site wakes before, during or after the new syncer's first merges, or is killed in its
    sleep. In half of the plans the coordinator restarts too.
    """
    plan = random_plan(system, seed, rounds=10)
    draw = Draw("paused holder", seed)
    workers = len(plan.speeds)
    holder = draw.randint(0, workers - 1)
    cut_s = draw.uniform(0.5, 5)
    killed_s = cut_s + draw.uniform(0.3, 3)
    away_s = draw.uniform(0.1, 1)
    paused_s = away_s + draw.uniform(0, draw.choice([3, 6, 30]))
    outage = {"start": cut_s, "duration": killed_s - cut_s + draw.uniform(0, away_s)}
    crashes = [{"worker": workers, "start": killed_s, "return_after": away_s, "loses_disk": True}]
    if draw.random() < 0.2:
        crashes.append({"worker": holder, "start": killed_s + paused_s * draw.random()})
    faults = Faults(
        outages=[outage | {"worker": worker} for worker in range(workers) if worker != holder],
        hangs=[{"worker": holder, "start": killed_s - draw.uniform(0, 0.2), "duration": paused_s}],
        crashes=crashes,
        coordinator_restarts=[{"start": killed_s, "duration": away_s}] * draw.randint(0, 1),
    )
    return replace(plan, faults=faults)


@dataclass
class Findings:
    """What a plan that keeps the rules has shown: counts to add up, and ratios."""

    counts: Counter[str] = field(default_factory=Counter)
    ratios: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))

    def hold(self, name: str, ratio: float, most: float) -> None:
        """Note a ratio. Raises `InvariantViolated` if it is above `most`."""
        check(ratio <= most, f"{name}: {ratio:.3f}, and at most {most} is allowed")
        self.ratios[name].append(ratio)


class Trial(NullListener):
    """A plan's run on a task."""

    def __init__(self, plan: Plan, task: Marks | Letters) -> None:
        self.plan, self._task = plan, task
        self.programs = Programs(plan.data_plan(task.batch_size), task.drawn)
        self.after_step: Callable[[], None] = lambda: None
        # By fragment: the time of each merge, and the steps that it has of each learner.
        self.merges: dict[int, list[tuple[float, dict[int, int]]]] = defaultdict(list)
        # The weights whose whole change was in a syncer's rounding error, and was never sent.
        self.rounded_away: set[int] = set()
        self.has_handover = False

    def on_steps(self, num_steps: int) -> None:
        self.after_step()

    def run(self, training: Training) -> SimulationResult:
        plan, save, add = self.plan, Syncers._after_merge, Handover._add

        async def note_merge(syncers: Syncers, ctx: Any, state: Any) -> None:
            learners = _indices(state.merged_in[state.newest] == state.step)
            steps = state.merged_tokens[state.newest].tolist()  # these tasks count batches
            self.merges[state.newest].append((ctx.now(), {m: steps[m] for m in learners}))
            self._note_rounding(state)
            await save(syncers, ctx, state)

        def note_handover(*given: Any) -> None:
            self.has_handover = True
            add(*given)

        with (
            self.programs.as_workers(),
            patch.object(Syncers, "_after_merge", note_merge),
            patch.object(Handover, "_add", note_handover),
        ):
            return simulate(
                method=plan.method,
                task=self._task,
                workers=len(plan.speeds),
                rounds=plan.rounds,
                seed=plan.seed,
                training=training,
                network=Network(latency=plan.latency_s, deadline=plan.deadline_s),
                timing=Timing(step_time=STEP_S, speeds=plan.speeds),
                faults=plan.faults,
                measure=Measure(every=0),
                checkpoint_every=1 if plan.faults.has_crashes else None,
                listener=self,
                as_programs=True,
            )

    def _note_rounding(self, state: SyncerState) -> None:
        """Update `rounded_away` after a merge; `Marks` begin at 1."""
        error = state.residuals.get(f"{KEPT_ERROR}{state.newest}")
        if error is None or not isinstance(self._task, Marks):
            return
        fragment = self.plan.method.cut(self.programs.run.engine.layout)[state.newest]
        weights = gather(torch.arange(len(state.point)), fragment.slices)
        self.rounded_away.update(weights[error.abs() >= _FAINTEST].tolist())
        self.rounded_away &= set(_indices((state.point - 1).abs() < _FAINTEST))

    @property
    def failure(self) -> str:
        """The coordinator's verdict on the ended run, with which it exits with 3; empty: with 0."""
        return self.programs.run.membership.failure

    def best_loss(self, workers: Iterable[int]) -> float:
        """Return the lowest held-out loss of these workers, each after its newest step."""
        run, trained = self.programs.run, self.programs.trained
        rest = run.replicas[0].buffers, run.replicas[0].counters
        return min(run.engine.evaluate(trained[m], *rest).loss for m in {*workers} & {*trained})

    def hold_final_loss(self, result: SimulationResult, found: Findings) -> None:
        """Raise `InvariantViolated` if the final model is worse than the best replica was."""
        run = self.programs.run
        final = run.replicas[result.workers[0]]
        loss = run.engine.evaluate(final.parameters, final.buffers, final.counters).loss
        ratio = loss / self.best_loss(result.workers)
        found.hold("final loss to the best replica's", ratio, FINAL_RATIO_MAX)

    def resumes_s(self) -> list[float]:
        return [own["time_s"] for own in self.programs.run.history if own["kind"] == "resumed"]

    def intervals_repeated(self, kill: CrashAt) -> float:
        """Return the killed process's steps that were done again, in its merge intervals.

        The interval is the one that the kill falls into, or the one before if that was longer.
        The latter counts at least the steps that its merge had: beside a straggler a site answers
        long before the merge.
        """
        steps, worker, speeds = self.programs.steps, kill.worker, self.plan.speeds
        kills_s = [own.start for own in self.plan.faults.crashes if own.worker == worker]
        began_s = max((at_s for at_s in kills_s if at_s < kill.start), default=0)
        own = [
            step for step in steps if step.worker == worker and began_s < step.at_s <= kill.start
        ]
        # A run that has lost all sites goes back to a checkpoint, which is another rule's subject.
        end_s = min((at_s for at_s in self.resumes_s() if at_s > kill.start), default=math.inf)
        later = {place for step in steps if kill.start < step.at_s < end_s for place in step.places}
        if not (repeated := sum(not later.isdisjoint(step.places) for step in own)):
            return 0.0
        step_s, intervals = STEP_S / (speeds[worker] if worker < len(speeds) else 1), []
        for merges in self.merges.values() or [[]]:
            had_s = [at_s for at_s, learners in merges if worker in learners and at_s <= kill.start]
            before_s, last_s = [0, 0, *had_s][-2:]
            next_s = min((at_s for at_s, _ in merges if at_s > kill.start), default=kill.start)
            steps_in_last_merge = dict(merges).get(last_s, {})
            intervals += [
                steps_in_last_merge.get(worker, 0),
                sum(before_s < step.at_s <= last_s for step in own),
                sum(last_s < step.at_s for step in own) + (next_s - kill.start) / step_s,
            ]
        return repeated / max(1, *intervals)


def _indices(mask: Tensor) -> list[int]:
    return mask.nonzero().flatten().tolist()


def marking(method: Method) -> Training:
    """Return the training under which each step leaves equal marks."""
    plain = {"optimizer": "sgd", "weight_decay": 0, "clip_norm": 0}
    given = {} if method.makes_own_steps else plain
    return Training(learning_rate=_MARK, schedule="constant", **given)


def missing_marks(weights: Tensor) -> list[int]:
    """Return the places that have not moved all of their weights [tensors, places]."""
    return _indices((weights - 1).abs().amin(0) < _FAINTEST)


def check_marks(plan: Plan, *, limits_repeats: bool = True) -> Findings:
    """Raise `InvariantViolated` if a run succeeds without some marks, or a kill repeats too much.

    It may lack only those that the guard has dropped twice, and has to count them.
    """
    places, found = 2 * plan.data_plan(Marks.batch_size).batching.examples, Findings()
    trial = Trial(plan, Marks(places, plan.wild_step, plan.broken_place))
    with noticed() as notices:
        try:
            result = trial.run(marking(plan.method))
        except RunFailed as error:
            if "has a checkpoint of it" not in str(error):
                raise
            return Findings(Counter(["fails, as no site has a state left"]))
    if plan.broken_place is not None and "has diverged" in trial.failure:
        # Two sites had it at once, so the guard kept it, and the other marks drown in its rounding.
        return Findings(Counter(["fails, as it has diverged"]))
    weights = torch.stack([*result.averaged.values()])
    missing = missing_marks(weights)
    says_so = "examples_skipped" in notices.codes
    rejected = trial.programs.rejected
    trained = Counter(place for step in trial.programs.steps for place in step.places)
    check(all(trained[place] > 1 for place in rejected), "examples are rejected at once")
    unsaid = [] if says_so else sorted({*missing} - rejected)
    rounded = {index % places for index in trial.rounded_away}.intersection(unsaid)
    cause = f"; {len(rounded)} of them in a syncer's rounding error" if rounded else ""
    check(not unsaid, f"{len(unsaid)} marks are lost without a word: {unsaid[:6]}{cause}")
    lost = {*missing}
    found.counts["says so of too few"] += len(lost) > trial.programs.num_missing
    has_failed = trial.programs.is_spoilt or bool(trial.failure)
    check(lost <= rejected or has_failed, f"exit code 0 without {len(lost)} examples")
    has_drop = any(event["kind"] == "update_rejected" for event in result.history)
    found.counts["drops an update"] += has_drop
    found.counts["rejects examples"] += bool(rejected)
    found.counts["hands a rounding error over"] += trial.has_handover
    found.counts["exits with 3"] += has_failed
    found.counts["has all examples"] += not missing
    found.counts["says that examples are missing"] += says_so
    found.counts["says so, and none is"] += says_so and not missing
    found.counts["spoilt, and none is missing"] += trial.programs.is_spoilt and not missing
    found.counts["resumes after losing all sites"] += bool(trial.resumes_s())
    limits_repeats &= not has_drop
    for kill in plan.faults.crashes if plan.method.num_syncers and limits_repeats else ():
        if kill.worker not in trial.programs.run.syncers:
            found.hold("merge intervals repeated", trial.intervals_repeated(kill), REPEATS_MAX)
    return found


def check_losses(plan: Plan) -> Findings:
    """Raise `InvariantViolated` if the end, or a syncer's return, spoils a language model."""
    trial, found = Trial(plan, Letters()), Findings()
    programs, round_s = trial.programs, plan.method.inner_steps * STEP_S
    crashes = [own for own in plan.faults.crashes if own.worker == len(plan.speeds)]
    returns_s = [own.start + own.return_after for own in crashes]
    curve: list[tuple[float, float]] = []  # time and loss, around those returns

    def watch() -> None:
        now_s = programs.run.loop.time()
        is_near = any(-1 < (now_s - at_s) / round_s < _ROUNDS_WATCHED for at_s in returns_s)
        if is_near and programs.steps and (not curve or now_s > curve[-1][0] + round_s / 6):
            # Only of sites that train: a paused one would hide what the merges do to the others.
            curve.append((now_s, trial.best_loss(step.worker for step in programs.steps[-5:])))

    trial.after_step = watch
    result = trial.run(Training(learning_rate=3e-3))
    trial.hold_final_loss(result, found)
    for back_s in returns_s:
        before = [loss for at_s, loss in curve if at_s <= back_s]
        after = [loss for at_s, loss in curve if 0 < at_s - back_s < _ROUNDS_WATCHED * round_s]
        if before and after:
            found.hold("loss after a return to before", max(after) / before[-1], RETURN_RATIO_MAX)
    return found
