"""One worker whose payloads have another shape, another dtype or NaN: the others do without it."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest
import torch
from torch import Tensor

from gossamer.comm.all_reduce.agreement import Flag
from gossamer.comm.buffers import synchronise_buffers
from gossamer.comm.collectives import (
    all_reduce_mean,
    all_reduce_until_complete,
    average_survivors,
)
from gossamer.comm.context import Context, MethodState, Outgoing, Round, Tag
from gossamer.comm.neighbours import mix_buffers, mix_neighbours
from gossamer.comm.pairs import average_pair
from gossamer.comm.predictions import group_js_distance
from gossamer.comm.push import push_shares
from gossamer.comm.slow_links.news import News, Row
from gossamer.comm.traffic import CONTROL
from gossamer.errors import CollectiveFailed, PayloadCorrupt
from gossamer.methods import AsyncDiLoCo, DecoupledDiLoCo, DiLoCo, Method
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.measure.settings import Measure
from gossamer.runtime.transfer.donor import Donation, accept
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import CrashAt, Faults
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.sim.worker import SimWorker
from harnesses.damage import DAMAGES, Damage, damaging, first_attempt_of
from harnesses.simulated_workers import run_workers
from harnesses.toy_tasks import TinyMLP

FAULTY = 2

damages = pytest.mark.parametrize("damage", DAMAGES.values(), ids=DAMAGES.keys())


def make_faulty(
    patch: pytest.MonkeyPatch, damage: Damage, concerns: Callable[[Tag], bool] = lambda _: True
) -> None:
    """Let `FAULTY` send damaged payloads, and say of each that it need not be checked."""
    patch.setattr(WorkerContext, "dispatch", damaging(FAULTY, damage, concerns))


def values_of(worker: int, size: int = 5000) -> Tensor:
    return torch.randn(size, generator=torch.Generator().manual_seed(worker))


# -------------------------------------------------------------------------------------- collectives


@damages
@pytest.mark.parametrize("phase", [0, 1], ids=["contributions", "results"])
def test_an_all_reduce_with_a_wrong_payload_fails_and_changes_nothing(
    monkeypatch: pytest.MonkeyPatch, damage: Damage, phase: int
) -> None:
    make_faulty(monkeypatch, damage, lambda tag: tag.phase == phase)

    async def work(ctx: Context, round_: Round) -> bool:
        mine = values_of(ctx.worker)
        with pytest.raises(CollectiveFailed):
            await all_reduce_mean(ctx, round_.tag("x"), round_.members.workers, mine)
        return torch.equal(mine, values_of(ctx.worker))

    assert run_workers(3, work).results == {0: True, 1: True, 2: True}


@damages
@pytest.mark.parametrize("has_flag", [False, True])
def test_a_malformed_vote_is_outvoted_unless_it_had_a_flag(
    monkeypatch: pytest.MonkeyPatch, damage: Damage, has_flag: bool
) -> None:
    make_faulty(monkeypatch, damage, lambda tag: tag.phase == 2)

    async def work(ctx: Context, round_: Round) -> Tensor:
        mine, flag = values_of(ctx.worker), Flag(False) if has_flag else None
        with suppress(CollectiveFailed):
            await all_reduce_mean(ctx, round_.tag("x"), round_.members.workers, mine, flag=flag)
        return mine

    mean = torch.stack([values_of(worker) for worker in range(3)]).mean(0)
    for worker, result in run_workers(3, work).results.items():
        has_failed = has_flag and worker != FAULTY  # that one has heard of nothing wrong
        torch.testing.assert_close(result, values_of(worker) if has_failed else mean)


@damages
def test_an_all_reduce_is_repeated_after_a_wrong_payload(
    monkeypatch: pytest.MonkeyPatch, damage: Damage
) -> None:
    make_faulty(monkeypatch, damage, lambda tag: tag.attempt == 0)

    async def work(ctx: Context, round_: Round) -> Tensor:
        mine = values_of(ctx.worker)
        await all_reduce_until_complete(ctx, round_, "x", mine)
        return mine

    outcome = run_workers(3, work)
    exact = torch.stack([values_of(worker) for worker in range(3)]).mean(0)
    for result in outcome.results.values():
        torch.testing.assert_close(result, exact)
    assert outcome.recorded("retries") == 3


@damages
@pytest.mark.parametrize("phase", [0, 1], ids=["contributions", "reports"])
def test_survivors_average_without_the_one_whose_payloads_are_wrong(
    monkeypatch: pytest.MonkeyPatch, damage: Damage, phase: int
) -> None:
    make_faulty(monkeypatch, damage, lambda tag: tag.phase == phase)

    async def work(ctx: Context, round_: Round) -> tuple[tuple[int, ...], Tensor]:
        mine = values_of(ctx.worker)
        return await average_survivors(ctx, round_, "x", mine), mine

    results = run_workers(4, work).results
    rest = [worker for worker in range(4) if worker != FAULTY]
    exact = torch.stack([values_of(worker) for worker in rest]).mean(0)
    for worker in rest:
        survivors, mixed = results[worker]
        assert survivors == (0, 1, 3)
        torch.testing.assert_close(mixed, exact)


def test_survivors_average_without_the_one_that_refuses_all_others() -> None:
    """With a longer vector it reports all others as lost, so that nobody ever mixed."""

    async def work(ctx: Context, round_: Round) -> tuple[int, ...]:
        mine = values_of(ctx.worker, 800 if ctx.worker == FAULTY else 400)
        return await average_survivors(ctx, round_, "x", mine)

    assert run_workers(4, work).results == {0: (0, 1, 3), 1: (0, 1, 3), 2: (2,), 3: (0, 1, 3)}


@damages
def test_a_wrong_result_leaves_its_chunk_as_it_was(
    monkeypatch: pytest.MonkeyPatch, damage: Damage
) -> None:
    make_faulty(monkeypatch, damage, lambda tag: tag.phase == 2)

    async def work(ctx: Context, round_: Round) -> Tensor:
        mine = values_of(ctx.worker, 900)
        await average_survivors(ctx, round_, "x", mine)
        return mine

    results = run_workers(3, work).results
    exact = torch.stack([values_of(worker, 900) for worker in range(3)]).mean(0)
    for worker in (0, 1):
        torch.testing.assert_close(results[worker][:600], exact[:600])
        assert torch.equal(results[worker][600:], values_of(worker, 900)[600:])


# ------------------------------------------------------------------------------------------- gossip


@damages
def test_gossip_leaves_out_the_edge_of_a_wrong_payload(
    monkeypatch: pytest.MonkeyPatch, damage: Damage
) -> None:
    """Pairs, neighbours and pushed shares; the others mix as if there were no such edge."""
    make_faulty(monkeypatch, damage)

    async def work(ctx: Context, round_: Round) -> list[Tensor]:
        pair, mixed, mass = (values_of(ctx.worker) for _ in range(3))
        await average_pair(ctx, round_, "pair", pair, {0: 2, 2: 0}.get(ctx.worker))
        peers = [(peer, 0.25) for peer in range(3) if peer != ctx.worker]
        await mix_neighbours(ctx, round_, "ring", mixed, peers)
        await push_shares(ctx, round_, "push", mass, [(0, 1), (2, 1)])
        return [pair, mixed, mass]

    results = run_workers(3, work).results
    x, y = values_of(0), values_of(1)
    assert torch.equal(results[0][0], x)
    torch.testing.assert_close(results[0][1], x + 0.25 * (y - x))
    torch.testing.assert_close(results[1][1], y + 0.25 * (x - y))
    torch.testing.assert_close(results[1][2], y + 0.5 * x)


@damages
def test_buffers_news_and_predictions_do_without_a_wrong_payload(
    monkeypatch: pytest.MonkeyPatch, damage: Damage
) -> None:
    make_faulty(monkeypatch, damage)

    async def work(ctx: Context, round_: Round) -> tuple[list[int], list[Row], float]:
        members = round_.members.workers
        ctx.replica.counters = torch.full((3,), ctx.worker)  # the model has none of its own
        await synchronise_buffers(ctx, round_, members)
        await mix_buffers(ctx, round_, [(peer, 0.25) for peer in members if peer != ctx.worker])
        news = News([], ctx.num_workers)
        news.note(ctx.worker, Row(1, float(ctx.worker)))
        peers = [peer for peer in members if peer != ctx.worker]
        news.send(ctx, round_, "news", peers)
        await news.take(ctx, round_, "news", peers)
        if ctx.worker != 1:
            await news.swap(ctx, round_, "swap", 2 - ctx.worker)
        distance = await group_js_distance(ctx, round_, members)
        return ctx.replica.counters.tolist(), [news.row(w) for w in members], distance

    results = run_workers(3, work, task=TinyMLP()).results
    for worker in (0, 1):
        counters, rows, distance = results[worker]
        assert counters == [1, 1, 1]
        assert [row.round_index for row in rows] == [1, 1, -1]
        assert distance == float("inf")  # unknown, although these two have the same model


@pytest.mark.parametrize(
    "head", [b"\xff", b"7", b"[]", b'{"tensors": []}'], ids=["bytes", "number", "list", "part"]
)
def test_a_state_that_begins_with_no_header_is_refused(head: bytes) -> None:
    async def work(ctx: Context, round_: Round) -> None:
        tag = Tag("join", 0)
        if ctx.worker == 0:
            ctx.send(1, tag, torch.tensor(list(head), dtype=torch.uint8), traffic=CONTROL)
        else:
            with pytest.raises(PayloadCorrupt, match="worker 0 has sent no header"):
                await accept(ctx, 0, tag, MethodState(), "donor")

    run_workers(2, work)


@pytest.mark.extended
@pytest.mark.parametrize(
    "wrong",
    [{"state": {"rounds_completed": 11}}, {"state": {"more": 1}}, {"steps_completed": "7"}],
    ids=["round", "fields", "steps"],
)
def test_a_joiner_takes_another_donor_if_the_header_is_wrong(
    monkeypatch: pytest.MonkeyPatch, wrong: dict[str, Any]
) -> None:
    pack = SimWorker._pack

    async def spoilt(worker: SimWorker, state: MethodState) -> Donation:
        donation = await pack(worker, state)
        return replace(donation, header=donation.header | (wrong if worker.peer_id == 0 else {}))

    monkeypatch.setattr(SimWorker, "_pack", spoilt)
    result = simulate(
        method=DiLoCo(inner_steps=2), task=TinyMLP(), workers=3, rounds=12,
        timing=Timing(step_time=1), measure=Measure(every=0),
        faults=Faults(crashes=[CrashAt(worker=2, start=1, return_after=1)]),
    )  # fmt: skip
    assert [event["donor"] for event in result.history if event["kind"] == "joined"] == [1]
    assert all(torch.equal(result.parameters[0], row) for row in result.parameters)


# ------------------------------------------------------------------------------------------ methods


def run(method: Method) -> SimulationResult:
    return simulate(method=method, task=TinyMLP(), workers=3, rounds=4, measure=Measure(every=0))


@pytest.mark.extended
@damages
def test_diloco_repeats_what_a_wrong_payload_has_spoilt(
    monkeypatch: pytest.MonkeyPatch, damage: Damage
) -> None:
    undisturbed = run(DiLoCo(inner_steps=2))
    make_faulty(monkeypatch, damage, first_attempt_of(1))
    assert torch.equal(run(DiLoCo(inner_steps=2)).parameters, undisturbed.parameters)


@pytest.mark.extended
@pytest.mark.matrix
@damages
@pytest.mark.parametrize("codec", ["none", "int8"])
@pytest.mark.parametrize("kind", [AsyncDiLoCo, DecoupledDiLoCo])
def test_a_damaged_letter_is_a_lost_one(
    monkeypatch: pytest.MonkeyPatch, damage: Damage, kind: type[Method], codec: str
) -> None:
    """Every third letter of a worker and of the syncer, and some with another note."""
    dispatch, posted = WorkerContext.dispatch_letter, dict.fromkeys(range(4), 0)

    def damaging(ctx: WorkerContext, letter: Outgoing) -> None:
        posted[ctx.worker] += 1
        if ctx.worker >= FAULTY and posted[ctx.worker] % 3 == 0:
            letter = replace(letter, payload=damage(letter.payload), traffic=CONTROL)
        elif ctx.worker >= FAULTY and posted[ctx.worker] % 7 == 0:
            letter = replace(letter, note=(*(letter.note or ()), 1))
        dispatch(ctx, letter)

    monkeypatch.setattr(WorkerContext, "dispatch_letter", damaging)
    result = run(kind(inner_steps=4, codec=codec))
    assert result.summary["records"]["damaged_letters"]["count"] > 0
    assert bool(torch.isfinite(result.parameters).all())
    assert result.summary["lost"] == []


@pytest.mark.extended
@pytest.mark.parametrize(
    ("kind", "number", "due_steps"),
    [("fragment", -1, None), ("fragment", -1, 2), ("pull", -1, None), ("pull", 99, 2)],
)
def test_a_letter_with_an_impossible_number_ends_nobody(
    monkeypatch: pytest.MonkeyPatch, kind: str, number: int, due_steps: int | None
) -> None:
    """Tokens below zero ended the syncer, and a fragment that does not exist the learner."""
    dispatch = WorkerContext.dispatch_letter

    def damaging(ctx: WorkerContext, letter: Outgoing) -> None:
        if letter.tag.kind == kind and FAULTY in (ctx.worker, letter.dst) and letter.note:
            letter = replace(letter, note=(*letter.note[:-1], number))
        dispatch(ctx, letter)

    monkeypatch.setattr(WorkerContext, "dispatch_letter", damaging)
    summary = run(DecoupledDiLoCo(inner_steps=4, due_steps=due_steps)).summary
    assert summary["records"]["damaged_letters"]["count"] > 0
    assert summary["records"]["merged_tokens"]["count"] > 0 and summary["lost"] == []


def test_a_pull_of_no_fragment_counts_as_damaged(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without `due_steps` the fragment's number is in the letter's address, not in its note."""
    post = WorkerContext.post

    def misaddressed(ctx: WorkerContext, dst: int, kind: str, *more: Any, **options: Any) -> None:
        if (dst, kind) == (FAULTY, "pull"):
            options["part"] += 99
        post(ctx, dst, kind, *more, **options)

    monkeypatch.setattr(WorkerContext, "post", misaddressed)
    summary = run(DecoupledDiLoCo(inner_steps=4)).summary
    assert summary["records"]["damaged_letters"]["count"] > 0
    assert summary["records"]["merged_tokens"]["count"] > 0 and summary["lost"] == []
