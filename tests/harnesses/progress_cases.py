"""Random fault plans that end early in a run, and the rules of progress that must hold after each.

- A crash, which is noticed at once, costs the others no deadline.
- After the last fault, mixes and merges return to their usual rate, with all workers.

Sites are unequally far apart and send unequally far ahead, vectors have several segments, and
crashes aim at the exchanges. Half of the crashes take the disk along.
"""

import math
from collections import Counter
from dataclasses import dataclass, replace
from typing import Any
from unittest import mock

from gossamer.errors import check
from gossamer.methods import METHODS, Method
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.measure.settings import Measure
from gossamer.runtime.membership.settings import FoundingSettings
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import BrokenPath, CrashAt, Faults, Hang, JoinAt, LeaveAt, Outage
from gossamer.sim.listener import NullListener
from gossamer.sim.network.links import Network, PairLink
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.training.settings import Training
from harnesses.accounts import AccountedDiLoCo
from harnesses.decoupled_cases import FREQUENT_MERGES
from harnesses.draws import Draw
from harnesses.toy_tasks import TinyMLP

INNER_STEPS, STEP_S = 4, 1.0
ROUND_S = INNER_STEPS * STEP_S
LONG_DEADLINE_S, SHORT_DEADLINE_S = 600.0, 4.0  # with crashes only; with silent faults too
RETIRE_AFTER_S = ROUND_S  # some workers return before that, and some after it
RECOVERY_ROUNDS, JUDGED_ROUNDS = 4, 3
LATENCIES_MAX = 20  # in a round without faults: two for each segment, and a few more
FAILURES = ("failed_exchanges", "left_out", "results_lost", "retries", "unanswered")

KINDS: tuple[tuple[str, dict[str, Any]], ...] = (
    ("factored_gossip", {}),
    ("decoupled_diloco", {}),
    ("factored_gossip", {"mix2": "global", "mix_momentum": True}),
    ("decoupled_diloco", {"syncers": 2}),
    ("factored_gossip", {"codec": "int8"}),
    ("decoupled_diloco", {"syncers": 2, "syncers_divide": "learners"}),
    ("factored_gossip", {"mix1": "pair"}),
    ("decoupled_diloco", {"due_steps": 2}),
    ("decoupled_diloco", {"codec": "int8", "codec_down": "int8"} | FREQUENT_MERGES),
    ("gasloc", {}),
    ("local_mixvr", {}),
    ("diloco", {}),
    ("streaming_diloco", {"fragments": 2}),
    ("eager_diloco", {}),
    ("async_diloco", {}),
    ("decoupled_diloco", {"quorum": 2}),  # with two learners, both wait for each merge
)


@dataclass(frozen=True)
class ProgressCase:
    """One run, whose faults are over and noticed after `quiet_s`."""

    seed: int
    method: Method
    workers: int
    network: Network
    faults: Faults
    quiet_s: float
    checkpoint_every: int = 1

    @property
    def newcomers(self) -> range:
        """The indices of the workers that were not planned."""
        first = self.workers + self.method.num_syncers
        return range(first, first + len(self.faults.join_times))

    def run(self) -> SimulationResult:
        """Run it, for some rounds beyond its faults."""
        is_segmented = getattr(self.method, "mix1", None) == "global"
        far_ahead = self.seed % (2 * self.workers)
        with mock.patch.object(
            WorkerContext, "bytes_ahead", lambda ctx: 10**9 * (ctx.worker == far_ahead)
        ):
            return simulate(
                method=self.method,
                task=TinyMLP(num_hidden=400 if is_segmented else 4, batch_size=2),
                workers=self.workers,
                rounds=math.ceil(self.quiet_s / ROUND_S) + RECOVERY_ROUNDS + JUDGED_ROUNDS,
                seed=self.seed,
                training=Training(learning_rate=0.001, clip_norm=0),
                network=self.network,
                timing=Timing(step_time=STEP_S),
                listener=NullListener(),
                faults=self.faults,
                measure=Measure(every=0),
                checkpoint_every=self.checkpoint_every,
                founding=FoundingSettings(retire_after=RETIRE_AFTER_S, start_timeout=ROUND_S),
            )

    def verify(self) -> str:
        """Run it and return its method. Raises `InvariantViolated` where a rule is broken."""
        away = {crash.worker for crash in self.faults.crashes if crash.return_after is None}
        result = self.run()
        took_s = result.summary["time_s"]
        check(
            took_s < LONG_DEADLINE_S / 4 + 3 * self.quiet_s,
            f"a crash has cost a deadline: {took_s:.0f} s",
        )
        away |= {leave.worker for leave in self.faults.leaves}
        missing = {*range(self.workers), *self.newcomers} - away - {*result.workers}
        check(not missing, f"workers {missing} have not come back")
        rows = result.parameters[list(result.workers)]
        if self.method.name in ("diloco", "local_mixvr"):
            check(bool((rows == rows[0]).all()), "workers that do not agree")
        rounds = [event for event in result.history if event["kind"] == "round"]
        before, *judged = rounds[-JUDGED_ROUNDS - 1 :]
        failed = [(e["round"], name) for e in judged for name in FAILURES if e.get(name)]
        check(not failed, f"exchanges still fail after the last fault: {failed}")
        round_s = (judged[-1]["time_s"] - before["time_s"]) / JUDGED_ROUNDS
        usual_s = self._usual_round_s()
        check(round_s <= usual_s, f"rounds still take {round_s:.1f} s, usually {usual_s:.1f}")
        if isinstance(self.method, AccountedDiLoCo):
            self._check_merges(self.method, result)
        return self.method.name

    def _usual_round_s(self) -> float:
        # Local MixVR takes two gradients in a step.
        train_s = ROUND_S * (2 if self.method.name == "local_mixvr" else 1)
        return train_s + LATENCIES_MAX * max(pair.latency or 0.0 for pair in self.network.pairs)

    def _check_merges(self, method: AccountedDiLoCo, result: SimulationResult) -> None:
        """Check that each learner's work on each fragment is merged once in a round again."""
        since_s = self.quiet_s + RECOVERY_ROUNDS * ROUND_S
        if method.quorum == self.workers:  # learners have waited for their syncer
            since_s = result.summary["time_s"] - JUDGED_ROUNDS * ROUND_S
        merges = Counter(
            (share.learner, share.fragment)
            for share in method.accounts.shares
            if 0 <= share.at_s - since_s <= JUDGED_ROUNDS * ROUND_S
        )
        for learner in result.workers:
            counts = [merges[learner, p] for p in range(len(method.accounts.lives[0].versions))]
            check(
                min(counts) >= JUDGED_ROUNDS - 1,  # one may fall on the edge
                f"merges of learner {learner} in {JUDGED_ROUNDS} rounds, by fragment: {counts}",
            )


def random_progress_case(seed: int) -> ProgressCase:
    """Return the case of a seed."""
    draw = Draw("progress case", seed)
    name, settings = KINDS[seed % len(KINDS)]
    kind: Any = AccountedDiLoCo if name == "decoupled_diloco" else METHODS[name]
    method = kind(inner_steps=INNER_STEPS, **settings)
    workers = draw.randint(2, 3) if method.num_syncers else draw.randint(3, 5)
    peers = range(workers + method.num_syncers)
    far, latency_s = draw.randint(0, workers - 1), draw.choice([0.03, 0.1])
    pairs = [PairLink(source=far, destination=p, latency=latency_s) for p in peers if p != far]
    crashes = _crashes(draw, workers, peers, latency_s)
    quiet_s = max(crash.start + (crash.return_after or 0.0) for crash in crashes)
    silent, deadline_s = {}, LONG_DEADLINE_S
    if draw.random() < 0.3:
        start_s, span_s = round(draw.uniform(0.01, quiet_s + 2), 3), draw.choice([1.0, 6.0])
        silent = _silent_fault(draw, peers, start=start_s, duration=span_s)
        deadline_s = SHORT_DEADLINE_S
        quiet_s = max(quiet_s, start_s + span_s) + deadline_s
    elif name == "async_diloco" and crashes[-1].worker == workers:  # a gap that failures.md lists
        deadline_s = SHORT_DEADLINE_S
        quiet_s += deadline_s
    network = Network(latency=0.02, pairs=pairs, deadline=deadline_s)
    every = draw.choice([1, 2, 3]) if name == "decoupled_diloco" and not silent else 1
    faults = Faults(crashes=crashes, **silent)
    return ProgressCase(seed, method, workers, network, faults, quiet_s, every)


def with_turnover(case: ProgressCase) -> ProgressCase:
    """Return a case in which workers join during its faults, and planned ones then go for good.

    In half of them all others crash too, so the run resumes, perhaps with newcomers alone.
    """
    draw, faults = Draw("turnover", case.seed), case.faults
    count = draw.randint(1, 2) * case.method.takes_newcomers
    joins = [JoinAt(start=round(draw.uniform(0.01, case.quiet_s), 3)) for _ in range(count)]
    case = replace(case, faults=faults.model_copy(update={"joins": tuple(joins)}))
    if getattr(case.method, "quorum", 1) > 1:  # it needs its learners
        return case
    away = {crash.worker for crash in faults.crashes if crash.return_after is None}
    there = [worker for worker in (*range(case.workers), *case.newcomers) if worker not in away]
    going = [worker for worker in there[:-1] if worker < case.workers and draw.random() < 0.7]
    at_s = round(case.quiet_s + (RECOVERY_ROUNDS + draw.random()) * case._usual_round_s(), 3)
    leaves = [LeaveAt(worker=worker, start=at_s) for worker in going if draw.random() < 0.4]
    drained = {leave.worker for leave in leaves}
    crashes = [CrashAt(worker=worker, start=at_s) for worker in going if worker not in drained]
    if count and draw.random() < 0.5:
        at_s += round(draw.uniform(0.001, 3 * ROUND_S), 3)
        for worker in sorted({*there} - {*going}):
            away_s = round(draw.uniform(0.1, ROUND_S), 3)
            crashes.append(CrashAt(worker=worker, start=at_s, return_after=away_s))
    more = {"leaves": tuple(leaves), "crashes": (*faults.crashes, *crashes)}
    return replace(case, faults=case.faults.model_copy(update=more), quiet_s=at_s + 2 * ROUND_S)


def _crashes(draw: Draw, workers: int, peers: range, latency_s: float) -> list[CrashAt]:
    """Return crashes of the syncers and of up to two workers; one worker keeps the run's state."""
    spared = draw.randint(0, workers - 1)
    others = [worker for worker in range(workers) if worker != spared]
    struck = {syncer for syncer in peers[workers:] if draw.random() < 0.8}
    struck |= {draw.choice(others) for _ in range(draw.randint(0 if struck else 1, 2))}
    boundary_s = draw.randint(0, 2) * ROUND_S
    crashes = []
    for peer in sorted(struck):
        within_s = draw.choice([4 * latency_s, 8 * latency_s, ROUND_S])
        start_s = round(boundary_s + draw.uniform(0.001, within_s), 3)
        away_s = round(draw.uniform(0.1, 1.5 * ROUND_S), 3)
        back = {"return_after": away_s, "loses_disk": draw.random() < 0.5}
        stays_away = peer < workers and draw.random() < 0.2
        crashes.append(CrashAt(worker=peer, start=start_s, **({} if stays_away else back)))
    return crashes


def _silent_fault(draw: Draw, peers: range, **span: Any) -> dict[str, Any]:
    """Return a fault that only a timeout reveals, as a setting of `Faults`."""
    peer = draw.choice(peers)
    other = draw.choice([p for p in peers if p != peer])
    return draw.choice([
        {"hangs": [Hang(worker=peer, **span)]},
        {"outages": [Outage(worker=peer, **span)]},
        {"broken_paths": [BrokenPath(source=peer, destination=other, **span)]},
    ])  # fmt: skip
