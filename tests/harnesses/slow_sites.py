"""Simulated runs of the default rule with slow links or sites, and whose work their merges have."""

from collections import defaultdict
from collections.abc import Container, Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from typing import Any, NamedTuple

from gossamer.decoupled.messages import Answer
from gossamer.methods import DecoupledDiLoCo
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import Faults
from gossamer.sim.network.links import Network, WorkerLink
from gossamer.sim.simulate import simulate
from gossamer.training.settings import Training
from harnesses.decoupled_runs import QUIET, total
from harnesses.goodput_cases import Marks

H = 8  # steps in a round, of a second each
_FRAGMENT_VALUES = 100_000


class Link(NamedTuple):
    """A site's link: the rounds that the model takes in each direction, and the latency."""

    up: float = 0.01
    down: float = 0.01
    latency_s: float = 0.0


class Outcome(NamedTuple):
    """What a run's merges have done for its learners."""

    merges: dict[int, list[int]]  # by learner: its steps in each merge that has its work
    versions: dict[int, set[int]]  # by learner: those of the first fragment that it has had
    lost_s: float  # of training


def run_sites(
    links: Sequence[Link],
    *,
    rounds: int = 12,
    fragments: int = 1,
    method: dict[str, Any] | None = None,
    timing: dict[str, Any] | None = None,
    data_weights: tuple[float, ...] | None = None,
    lost_answers: Container[int] = (),
    **faults: Any,
) -> Outcome:
    """Simulate a run in which nobody is evicted; `lost_answers` counts learner 1's, from 0."""
    versions: dict[int, set[int]] = defaultdict(set)
    merges: dict[int, list[int]] = defaultdict(list)

    class Watched(DecoupledDiLoCo):
        async def run(self, ctx: Any, state: Any) -> None:
            dispatch, numbers = ctx.dispatch_letter, count()

            def dispatch_most(letter: Any) -> None:
                versions[ctx.worker].add(int(state.versions[0]))
                is_counted = (ctx.worker, letter.tag.kind) == (1, Answer.kind)
                if not (is_counted and next(numbers) in lost_answers):
                    dispatch(letter)

            ctx.dispatch_letter = dispatch_most
            await super().run(ctx, state)

        async def run_syncer(self, ctx: Any, state: Any) -> None:
            @contextmanager
            def merging(part: Any, answers: Any, data_weights: Any) -> Iterator[Any]:
                with type(state).merging(state, part, answers, data_weights) as admitted:
                    yield admitted
                for answer in answers:
                    if state.merged_in[part.index, answer.sender] == state.step:
                        merges[answer.sender].append(answer.steps)

            state.merging = merging
            await super().run_syncer(ctx, state)

    bandwidth = 4 * _FRAGMENT_VALUES * fragments / H
    sites = [
        WorkerLink(worker=m, upload=bandwidth / up, download=bandwidth / down, latency=latency_s)
        for m, (up, down, latency_s) in enumerate(links)
    ]
    settings = {"inner_steps": H, "fragments": fragments, "merge": "average"} | (method or {})
    result = simulate(
        method=Watched(**settings),
        task=Marks([_FRAGMENT_VALUES] * fragments),
        workers=len(links) // 2 if "syncers_divide" in settings else len(links),
        rounds=rounds,
        numerics="none",
        training=Training(data_weights=data_weights),
        network=Network(bandwidth=1e12, latency=0, deadline=20 * H, workers=sites),
        timing=Timing(**{"step_time": 1.0} | (timing or {})),
        faults=Faults(**faults),
        measure=QUIET,
    )
    return Outcome(merges, versions, total(result, "discarded_s"))
