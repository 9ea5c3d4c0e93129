"""Averages that all adopt: a worker that hands out or holds other bits than the rest is found."""

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor

from gossamer.comm.all_reduce.agreement import who_differs
from gossamer.comm.checks import checksum
from gossamer.comm.collectives import all_reduce_until_complete
from gossamer.comm.context import Context, Round, Tag
from gossamer.errors import PayloadCorrupt
from gossamer.methods import DiLoCo
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.simulate import simulate
from harnesses.damage import DAMAGES, damaging
from harnesses.simulated_workers import run_workers
from harnesses.toy_tasks import TinyMLP

CONTRIBUTIONS, RESULTS, VOTES = 0, 1, 2  # phases of an all-reduce
Spoil = Callable[[int, Tag], float]  # receiver, tag: what is added to the payload


def make_faulty(patch: pytest.MonkeyPatch, faulty: int, phase: int, spoil: Spoil) -> None:
    """Let worker `faulty` send other values than it should, all of them finite."""
    send = WorkerContext.send

    def spoiling(ctx: WorkerContext, dst: int, tag: Tag, payload: Tensor, *rest):  # type: ignore[no-untyped-def]
        if ctx.worker == faulty and tag.phase == phase and (error := spoil(dst, tag)):
            if payload.is_floating_point():
                payload = payload + error
            else:
                payload = torch.ones_like(payload)
        return send(ctx, dst, tag, payload, *rest)

    patch.setattr(WorkerContext, "send", spoiling)


def values_of(worker: int) -> Tensor:
    return torch.randn(5000, generator=torch.Generator().manual_seed(worker))


async def average(ctx: Context, round_: Round) -> Tensor:
    mine = values_of(ctx.worker)
    await all_reduce_until_complete(ctx, round_, "x", mine)
    return mine


def test_a_mean_that_differs_between_receivers_once_is_averaged_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    undisturbed = run_workers(3, average)
    assert undisturbed.recorded("retries") == 0
    make_faulty(monkeypatch, 2, RESULTS, lambda dst, tag: 1e-3 * (dst == 0 and tag.attempt == 0))
    outcome = run_workers(3, average)
    for worker in range(3):
        assert torch.equal(outcome.results[worker], undisturbed.results[worker])
    assert outcome.recorded("differing_results") == outcome.recorded("retries") == 3


@pytest.mark.parametrize(
    ("spoil", "left_out"),
    [
        (lambda dst, tag: 1e-3 * (dst + 1), 2),  # to each receiver another one
        (lambda dst, tag: 1e-3, 2),  # not what it holds itself
        (lambda dst, tag: 1e-3 * (dst == 0), 0),  # it, or the link, or the receiver's memory
    ],
    ids=["all receivers", "all alike", "one receiver"],
)
def test_who_differs_again_and_again_is_named_and_left_out(
    monkeypatch: pytest.MonkeyPatch, spoil: Spoil, left_out: int
) -> None:
    make_faulty(monkeypatch, 2, RESULTS, spoil)
    outcome = run_workers(4, average)
    rest = [worker for worker in range(4) if worker != left_out]
    assert [(lost["worker"], lost["cause"]) for lost in outcome.lost] == [(left_out, "faulty")]
    assert f"those that differ are: {left_out}." in outcome.lost[0]["reason"]
    assert list(outcome.results) == rest
    if 2 not in rest:
        exact = torch.stack([values_of(worker) for worker in rest]).mean(0)
        torch.testing.assert_close(outcome.results[rest[0]], exact)
    for worker in rest:
        assert torch.equal(outcome.results[worker], outcome.results[rest[0]])
    assert outcome.records[rest[0]]["differing_results"] == (3, 3)


def test_of_two_workers_that_never_agree_one_goes_on_and_both_are_named(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for phase in (CONTRIBUTIONS, RESULTS):
        make_faulty(monkeypatch, 1, phase, lambda dst, tag: 1e-3)
    outcome = run_workers(2, average)
    assert list(outcome.results) == [0]
    assert "those that differ are: 0, 1." in outcome.lost[0]["reason"]


def test_a_worker_that_alone_never_has_a_result_is_left_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Its link damages all means, which is no sender's fault. After 1,000 attempts all ended."""
    recv = WorkerContext.recv

    async def damaged(ctx: WorkerContext, src: int, tag: Tag, **options: Any) -> Tensor:
        payload = await recv(ctx, src, tag, **options)
        if ctx.worker == 1 and tag.phase == RESULTS:
            raise PayloadCorrupt("the checksum differs")
        return payload

    monkeypatch.setattr(WorkerContext, "recv", damaged)
    outcome = run_workers(3, average)
    assert list(outcome.results) == [0, 2]
    assert "worker 1 alone votes against the result" in outcome.lost[0]["reason"]


def test_a_worker_whose_vector_has_another_length_is_named_and_left_out() -> None:
    """It complains of all others, as they do of it."""

    async def work(ctx: Context, round_: Round) -> None:
        await all_reduce_until_complete(ctx, round_, "x", torch.ones(30 if ctx.worker else 60))

    outcome = run_workers(3, work)
    assert list(outcome.results) == [1, 2]
    assert "between worker 0 and the others have a wrong shape" in outcome.lost[0]["reason"]


def test_two_workers_that_complain_only_of_each_other_both_leave() -> None:
    """Nobody can tell which is right, and the faulty one must not outlast all others."""

    async def work(ctx: Context, round_: Round) -> None:
        await all_reduce_until_complete(ctx, round_, "x", torch.ones(31 if ctx.worker else 32))

    assert list(run_workers(4, work).results) == [1, 2]


@pytest.mark.parametrize(
    ("attempts", "left"),
    [({0: range(99), 1: range(99)}, [2, 3]), ({1: range(3), 2: range(3, 4)}, [0, 1, 2, 3])],
    ids=["two for good", "each for a while"],
)
def test_each_faulty_sender_answers_for_its_own_messages(
    monkeypatch: pytest.MonkeyPatch, attempts: dict[int, range], left: list[int]
) -> None:
    for worker, spoilt in attempts.items():
        faulty = damaging(worker, DAMAGES["a column"], lambda tag, own=spoilt: tag.attempt in own)
        monkeypatch.setattr(WorkerContext, "dispatch", faulty)
    assert sorted(run_workers(4, average).results) == left


def test_a_vote_that_differs_between_receivers_leaves_no_replica_behind(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Workers 1 and 2 hear equal votes and go on; worker 0 does not, and takes their state."""
    settings = {"workers": 3, "rounds": 6, "measure": Measure(every=0)}
    method = DiLoCo(inner_steps=2)

    def spoil(dst: int, tag: Tag) -> float:
        return float(dst == 0 and tag.round_index == 1 and tag.attempt == 0)

    make_faulty(monkeypatch, 2, VOTES, spoil)
    result = simulate(method=method, task=TinyMLP(), **settings)  # type: ignore[arg-type]
    assert result.summary["records"]["differing_results"]["count"] == 1
    assert result.summary["lost"] == []
    for replica in result.parameters[1:]:
        assert torch.equal(replica, result.parameters[0])


# ---------------------------------------------------------------------------------- pure functions


def test_who_differs_by_digests_of_each_owners_part() -> None:
    """Rows are what workers 3, 5, 7 and 9 hold of the parts of 3, 5, 7 and 9."""
    alike = (10, 20, 30, 40)

    def found(**rows: tuple[int, ...]) -> tuple[int, ...]:
        return who_differs({int(name[1:]): row for name, row in rows.items()})

    assert found(w3=alike, w5=alike, w7=alike, w9=alike) == ()
    assert found(w3=(10, 21, 30, 40), w5=alike, w7=(10, 22, 30, 40), w9=alike) == (5,)  # owner
    assert found(w3=alike, w5=alike, w7=(11, 20, 30, 41), w9=alike) == (7,)  # receiver
    assert found(w3=alike, w5=alike, w7=(10, 21, 30, 40), w9=alike) == (7,)  # one of the two
    no_majority = found(w3=(1, 2, 3, 4), w5=(5, 6, 7, 8), w7=alike, w9=alike)
    assert no_majority == (3, 5, 7, 9)
    assert found(w3=(1,), w5=(1,), w7=(2,)) == (7,)  # a first attempt: one digest
    assert found(w3=(1, 2), w5=(1, 3)) == (3, 5)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.uint8])
@pytest.mark.parametrize("size", [1, 7, 8, 1001])
def test_a_checksum_changes_with_every_bit(dtype: torch.dtype, size: int) -> None:
    raw = torch.randint(0, 256, (size * dtype.itemsize,), dtype=torch.uint8)
    before = checksum(raw.view(dtype))
    assert before == checksum(raw.clone().view(dtype))
    for byte in {0, len(raw) // 2, len(raw) - 1}:
        for bit in range(8):
            raw[byte] ^= 1 << bit
            assert checksum(raw.view(dtype)) != before
            raw[byte] ^= 1 << bit
    assert checksum(torch.empty(size, dtype=dtype, device="meta")) == 0
