"""The rules of Decoupled DiLoCo's default, as tables: one side is real, and the other a script.

Steps take 1 s in the simulator, so times are also numbers of steps.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, NamedTuple
from unittest.mock import Mock

import pytest
import torch

from gossamer.comm.traffic import CONTROL
from gossamer.decoupled.default.learner import DefaultLearner
from gossamer.decoupled.learner import LearnerState
from gossamer.decoupled.letters import NOTHING
from gossamer.decoupled.messages import Answer, Update, read
from gossamer.decoupled.updates.fragment_record import FragmentRecord, Work
from gossamer.methods import DecoupledDiLoCo
from gossamer.sim.compute import Timing
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import simulate
from gossamer.training.settings import Training
from harnesses.decoupled_runs import QUIET
from harnesses.goodput_cases import Marks

H, ROUNDS, NUMEL = 20, 10, 240
LAG = 5  # steps that a learner may take to see letters, and to work on them beside its training


def play(kind: type[DecoupledDiLoCo], workers: int, **settings: Any) -> None:
    """Simulate a run whose merges are weighted means; step n sets parameter n to 1."""
    plain = {"outer_learning_rate": 1.0, "outer_momentum": 0.0, "merge": "average"}
    training = Training(
        optimizer="sgd", learning_rate=1.0, clip_norm=0, weight_decay=0, schedule="constant",
        warmup_steps=0,
    )  # fmt: skip
    simulate(
        method=kind(inner_steps=H, fragments=1, **plain, **settings), task=Marks([NUMEL]),
        workers=workers, rounds=ROUNDS, training=training, timing=Timing(step_time=1.0),
        network=Network(deadline=1000), measure=QUIET,
    )  # fmt: skip


async def pause(ctx: Any, seconds: float) -> None:
    seen, until_s = 0, ctx.now() + seconds
    while until_s - ctx.now() > 1e-6:
        seen = await ctx.mail(seen, until_s - ctx.now())


# ---------------------------------------------------------------------------------------- a learner


@dataclass
class Syncer:
    """A scripted syncer, whose pull of global step 10 has had the answer `first`."""

    ctx: Any
    first: Answer

    def pull(self, version: int = 10, delay_max: int = 0, step: int = 30) -> None:
        self.ctx.post(0, "pull", NOTHING, step=step, note=(version, delay_max), traffic=CONTROL)

    def update(self, version: int = 10, *, has_answer: bool = True, step: int = 0) -> None:
        """Send values that all equal their version."""
        merged = (10, self.first.tokens) if has_answer else (0, 0)
        values = torch.full((NUMEL,), float(version))
        self.ctx.post(0, "update", values, step=step or version, note=(version, *merged))


def answers_to(script: Callable[[Syncer], Awaitable[None]]) -> list[Answer]:
    """Return a learner's first answer, and its answer to what a script then sends, if any."""
    answers: list[Answer] = []

    class Scripted(DecoupledDiLoCo):
        async def run_syncer(self, ctx: Any, state: Any) -> None:
            async def take_answer() -> None:
                seen = 0
                while (answer := read(ctx, Answer, 0)) is None:
                    seen = await ctx.mail(seen)
                answers.append(answer)

            await pause(ctx, 10.5)
            ctx.post(0, "pull", NOTHING, step=10, note=(0, 0), traffic=CONTROL)
            await take_answer()
            await script(Syncer(ctx, answers[0]))
            while True:
                await take_answer()

    play(Scripted, 1)
    return answers


@pytest.mark.standard
@pytest.mark.parametrize(
    ("carried", "delay_max", "fresh"),
    [(0, 50, 1), (20, 50, 10), (40, 50, 20), (40, 8, 8), (40, 0, 1)],
)
def test_a_learner_adds_fresh_steps_to_those_that_it_carried_over_an_update(
    carried: int, delay_max: int, fresh: int
) -> None:
    """Half as many, within the pull's limit."""

    async def script(syncer: Syncer) -> None:
        await pause(syncer.ctx, carried)
        syncer.update()
        syncer.pull(delay_max=delay_max)

    _, answer = answers_to(script)
    assert 0 <= answer.steps - (carried + fresh) <= LAG


@pytest.mark.standard
@pytest.mark.parametrize(
    ("has_answer", "after", "kept_from"),
    [
        (True, 10, "answer"),
        (True, 4 * H, "answer"),
        (False, 3 * H, "start"),
        (False, 4 * H, "update"),
    ],
)
def test_an_update_keeps_the_steps_that_it_lacks(
    has_answer: bool, after: int, kept_from: str
) -> None:
    """Unless they have missed a merge, and are more than four rounds."""

    async def script(syncer: Syncer) -> None:
        await pause(syncer.ctx, after)
        syncer.update(has_answer=has_answer)
        syncer.pull()

    first, answer = answers_to(script)
    sent = first.steps
    dropped = int(answer.payload.argmax()) - 1
    allowed = {"start": [0], "answer": [sent], "update": range(sent + after, sent + after + LAG)}
    assert dropped in allowed[kept_from]
    expected = torch.full((NUMEL,), 10.0)
    expected[1 + dropped :][: answer.steps] += 1
    assert torch.equal(answer.payload, expected)
    assert answer.tokens == answer.steps


# The letters after the first answer, ten steps apart; the versions of the further answers.
ORDERS: dict[str, tuple[list[Callable[[Syncer], None]], list[int]]] = {
    "no pull": ([Syncer.update], []),
    "a pull overtakes its update": ([Syncer.pull, Syncer.update], [10]),
    "the update is lost": ([Syncer.pull], []),
    "the pull's merge is over": ([Syncer.pull, lambda it: it.update(30)], []),
    "an older version": ([Syncer.update, lambda it: it.update(5, step=20), Syncer.pull], [10]),
}


@pytest.mark.standard
@pytest.mark.parametrize("name", list(ORDERS))
def test_a_learner_answers_open_pulls_with_the_newest_version(name: str) -> None:
    letters, versions = ORDERS[name]

    async def script(syncer: Syncer) -> None:
        for send in letters:
            send(syncer)
            await pause(syncer.ctx, 10)

    _, *answers = answers_to(script)
    assert [answer.version for answer in answers] == versions
    assert [answer.payload[0] for answer in answers] == versions


@pytest.mark.parametrize(("version", "has_missed"), [(22, False), (14, False), (34, True)])
def test_a_pull_that_overtakes_the_answered_merge_shows_no_missed_update(
    version: int, has_missed: bool
) -> None:
    """The learner has version 10, and has answered at step 22, after intervals of 4 steps."""
    names = ("anchor", "steps", "tokens", "versions", "pulled", "heard", "asked")
    checkpoint = LearnerState(**{name: torch.zeros(1) for name in names})
    checkpoint.store([FragmentRecord(0, sent=Work(12, 12, 0.0), answered_pull_step=22)])
    (record,) = checkpoint.records()
    learner = Mock(_asks_for_updates=True)
    learner.ctx.configure_mock(arrived=tuple, arriving=tuple)
    learner.state.configure_mock(versions=[10], merge_gaps={"0": 4})
    DefaultLearner._note_missed_updates(learner, record, Mock(part=0, step=40, version=version))
    assert record.needs_weights == has_missed


# ----------------------------------------------------------------------------------------- a syncer


@dataclass(frozen=True)
class Learner:
    """A scripted learner, whose work adds 1 to the parameter with its number.

    Args:
        delays: the steps that it takes to answer each pull; the last also for all later ones.
        is_stale: it takes no updates.
    """

    delays: tuple[int, ...] = (0,)
    is_stale: bool = False
    reports_until: int = H * ROUNDS
    steps: int = 1
    tokens: int = 1


class Merge(NamedTuple):
    """The steps from a pull to its update, and the last learner's share in that."""

    took: int
    share: float


def merges_with(last: Learner, **settings: Any) -> list[Merge]:
    """Return a syncer's merges of two prompt learners and another."""
    merges: list[Merge] = []

    class Scripted(DecoupledDiLoCo):
        async def run(self, ctx: Any, state: Any) -> None:
            own, (syncer,) = last if ctx.worker == 2 else Learner(), ctx.syncers
            values, version, delays, due = torch.zeros(NUMEL), 0, iter(own.delays), {}
            async for round_ in ctx.rounds(state):
                for step in range(round_.index * H + 1, (round_.index + 1) * H + 1):
                    if step <= own.reports_until:
                        ctx.post(
                            syncer, "report", NOTHING, step=step, note=(10**9,), traffic=CONTROL
                        )
                    await pause(ctx, 0.5)
                    if pull := ctx.poll(syncer, "pull"):
                        due[step + next(delays, own.delays[-1])] = pull.step
                    if (update := ctx.poll(syncer, "update")) and not own.is_stale:
                        if ctx.worker == 0:
                            share = round(float(update.payload[2] - values[2]), 2)
                            merges.append(Merge(step - update.step, share))
                        values, version = update.payload, Update.of(update).version
                    if step in due:
                        trained = values + (torch.arange(NUMEL) == ctx.worker)
                        note = (version, own.steps, own.tokens)
                        ctx.post(syncer, "fragment", trained, step=due[step], note=note)
                    await pause(ctx, 0.5)

    play(Scripted, 3, **settings)
    return merges


NEVER, THIRD = 10**6, 0.33
# The third learner, and its share in the first merges.
SHARES = {
    "prompt": (Learner(), [THIRD] * 4),
    "a longer batch": (Learner(tokens=2), [0.67] * 4),  # weighs tokens x tokens / steps
    "more steps": (Learner(steps=2, tokens=2), [0.5] * 4),
    "no work": (Learner(steps=0, tokens=0), [0] * 4),
    "an older version": (Learner(delays=(NEVER, 0), is_stale=True), [0] * 4),
    "merged already": (Learner(is_stale=True), [THIRD, 0, 0, 0]),
    "within half a round": (Learner(delays=(H // 2,)), [THIRD] * 4),
    "too late": (Learner(delays=(H - 2, 0)), [0, THIRD, THIRD, THIRD]),
    "late, in the next pull": (Learner(delays=(H + 1, H // 2)), [0, THIRD, THIRD, THIRD]),
}


@pytest.mark.standard
@pytest.mark.parametrize("name", list(SHARES))
def test_a_merge_has_the_timely_work_on_its_own_version(name: str) -> None:
    learner, shares = SHARES[name]
    assert [merge.share for merge in merges_with(learner)[:4]] == shares


# The third learner, the quorum, and whether each of the first merges waits for it.
WAITS = {
    "prompt": (Learner(), 1, "....."),
    "slow": (Learner(delays=(H // 2,)), 1, "wwwww"),
    "single lost letters": (Learner(delays=(NEVER, 0, NEVER, 0, NEVER)), 1, "w.w.w"),
    "a straggler after two misses": (Learner(delays=(NEVER,)), 1, "ww..."),
    "a straggler recovers": (Learner(delays=(NEVER, NEVER, H // 2)), 1, "ww..w"),
    "no reports": (Learner(delays=(0, NEVER), reports_until=H), 1, "....."),
    "needed for the quorum": (Learner(delays=(H - 2,)), 3, "wwwww"),
}


@pytest.mark.extended
@pytest.mark.parametrize("name", list(WAITS))
def test_a_merge_waits_for_reporting_learners_but_not_for_stragglers(name: str) -> None:
    learner, quorum, expected = WAITS[name]
    merges = merges_with(learner, quorum=quorum, waits=False)[:5]
    assert "".join("w" if merge.took >= H // 2 else "." for merge in merges) == expected
    assert all(merge.took <= 1 or H // 2 <= merge.took < H for merge in merges)
    assert quorum == 1 or all(merge.share == THIRD for merge in merges)
