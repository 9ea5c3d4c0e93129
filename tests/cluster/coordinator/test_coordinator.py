"""The coordinator over real sockets on this machine; its clock is moved by hand where time counts.

Nothing here sleeps to guess: every wait is for an event, within a bound.
"""

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Callable, Coroutine
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc.aio
import pytest

from gossamer.cluster.coordinator import client as control
from gossamer.cluster.coordinator.client import SERVICE, Client, JoinRefused
from gossamer.cluster.coordinator.hosted_run import REVISIONS_PER_START
from gossamer.cluster.coordinator.server import Coordinator, serve
from gossamer.cluster.job import Job
from gossamer.cluster.net import certs
from gossamer.cluster.net.certs import Credentials
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.process.worker import WorkerProcess
from gossamer.comm.all_reduce.segments import EQUAL_WORK
from gossamer.errors import CheckpointError, ConfigError, OutOfSync, RunFailed
from gossamer.methods import GASLoC
from gossamer.runtime.membership.persistence import begun
from gossamer.runtime.membership.protocol import (
    PROTOCOL,
    Refusal,
    Saving,
    StatusRequest,
    View,
    decode,
    encode,
)
from gossamer.runtime.membership.records import Offer
from gossamer.runtime.membership.spec import RunSpec, SharedSettings
from gossamer.runtime.membership.views import view_of
from gossamer.runtime.message_base import Message
from gossamer.runtime.performance.costs import ModelSize, RoundSums
from gossamer.training.engine import Engine
from harnesses.coordinators import RECIPE, ManualClock, Worker, running, settings
from harnesses.programs import make_job, warm_up

BOUND_S = 200.0


def run[T](test: Coroutine[Any, Any, T]) -> T:
    return asyncio.run(asyncio.wait_for(test, BOUND_S))


@contextlib.asynccontextmanager
async def workers(address: str, number: int, **given: Any) -> AsyncIterator[list[Worker]]:
    """Some that have joined and see the run begin."""
    fleet = [Worker(address) for _ in range(number)]
    try:
        for index, worker in enumerate(fleet):
            await worker.join(worker=index, **given)
        for worker in fleet:
            await worker.sees(lambda view: view.phase == "running")
        yield fleet
    finally:
        for worker in fleet:
            await worker.die()


def is_lost(worker: int) -> Callable[[View], bool]:
    return lambda view: view.log.member_log.is_gone(worker)


async def test_three_join_and_begin_together(tmp_path: Path) -> None:
    async with running(tmp_path) as (coordinator, address):
        fleet = [Worker(address) for _ in range(3)]
        replies = [await worker.join() for worker in fleet]
        assert [reply.worker for reply in replies] == [0, 1, 2]
        assert [len(reply.view.peers) for reply in replies] == [1, 2, 3]
        for index, worker in enumerate(fleet):
            view = await worker.sees(lambda view: view.phase == "running")
            entry = view.entry(index)
            assert entry is not None and (entry.start, entry.round) == ("seed", 0)
            assert view.log.member_log.planned(0).workers == (0, 1, 2)
            assert view.log.member_log.planned(0).epoch == 0
        assert await fleet[0].report(0, 0, loss=2.5, utilization=0.5, bytes_sent=7)
        status = await fleet[1].client.status()
        assert (status.phase, status.round, status.members) == ("running", 0, (0, 1, 2))
        first = status.workers[0]
        assert (first.loss, first.utilization, first.bytes_sent) == (2.5, 0.5, 7)
        assert [worker.phase for worker in status.workers] == ["running"] * 3
        for worker in fleet:
            assert await worker.client.leave("finished", "all rounds done")
            await worker.die()
        await coordinator.ended.wait()


@pytest.mark.parametrize(("changed_in", "num_lines"), [(20, 2), (49, 1)])
async def test_a_new_checkpoint_interval_is_told_only_if_the_run_gets_to_it(
    changed_in: int, num_lines: int, tmp_path: Path, notices: Any
) -> None:
    async with running(tmp_path, workers=1) as (coordinator, address), workers(address, 1) as fleet:
        (worker,) = fleet
        intervals = set()
        for index in range(50):
            save_s = 10.0 if index < changed_in else 100.0
            worker.client.saving = Saving(is_large=True, round_s=60.0, save_s=save_s)
            assert await worker.report(index, index)
            intervals.add(coordinator.membership.checkpoints.every)
    assert len(intervals) == 2
    assert len(notices.texts("checkpoint_interval")) == num_lines


async def test_the_first_checkpoint_interval_is_told_even_in_the_last_round(
    tmp_path: Path, notices: Any
) -> None:
    async with (
        running(tmp_path, workers=1, rounds=2) as (_, address),
        workers(address, 1) as (worker,),
    ):
        worker.client.saving = Saving(round_s=60.0)
        assert await worker.report(1, 1)
    (line,) = notices.texts("checkpoint_interval")
    assert line.startswith("checkpoints are saved every round")


async def test_a_straggler_is_named_once_and_every_site_hears_of_it(tmp_path: Path) -> None:
    size = ModelSize(numel=1, num_bytes=4.0)
    async with (
        running(tmp_path, method=GASLoC()) as (coordinator, address),
        workers(address, 3) as fleet,
    ):
        rounds = 0
        while not all(worker.client.answer.advice for worker in fleet):
            rounds += 1
            for worker, train_s in zip(fleet, (5.0, 10.0, 5.0), strict=True):
                times = {"train_s": rounds * train_s, "blocked_s": rounds * (10 - train_s)}
                await worker.report(0, 0, sums=RoundSums(rounds=rounds, **times), size=size)
        (line,) = coordinator.status().advice
        assert "worker 1" in line and "by_speed" in line
        assert {worker.client.answer.advice for worker in fleet} == {(line,)}


async def test_a_death_is_pushed_at_once(tmp_path: Path) -> None:
    """The clock stands still: no lease has a part in it."""

    clock = ManualClock()
    async with running(tmp_path, clock=clock) as (_, address), workers(address, 3) as fleet:
        for worker in fleet:
            await worker.report(4, 4)
        await fleet[1].die()
        for worker in (fleet[0], fleet[2]):
            view = await worker.sees(is_lost(1))
            assert view.log.member_log.present(4).workers == (0, 2)
            assert view.log.member_log.planned(5).workers == (0, 1, 2)
            assert view.log.member_log.planned(6).workers == (0, 2)
            assert view.losses[-1].cause == "crash"


async def test_a_hung_worker_with_a_live_connection_is_out_after_the_deadline(
    tmp_path: Path,
) -> None:
    """Its event loop answers and reports; its training does nothing."""

    clock = ManualClock()
    async with running(tmp_path, clock=clock) as (_, address), workers(address, 3) as fleet:
        for _ in range(8):
            await clock.advance(0.9)
            await fleet[0].report(0, 0)
            await fleet[1].report(0, 0)
            await fleet[2].report(0, 0, advance=0)
        assert not any(is_lost(2)(worker.views[-1]) for worker in fleet)
        await clock.advance(2.0)
        view = await fleet[0].sees(is_lost(2))
        assert (view.losses[-1].cause, view.losses[-1].worker) == ("hang", 2)
        assert "evicted: no progress for 8 s" in str(await fleet[2].is_told_to_go())
        with pytest.raises(OutOfSync, match="no progress"):
            await fleet[2].report(0, 0)


async def test_a_coordinator_that_hears_nobody_gives_nobody_up(tmp_path: Path) -> None:
    clock = ManualClock()
    async with running(tmp_path, clock=clock) as (_, address), workers(address, 3) as fleet:
        await clock.advance(60.0)
        for worker in fleet:
            assert await worker.report(9, 9)
        await clock.advance(3.0)
        status = await fleet[0].client.status()
        assert [worker.phase for worker in status.workers] == ["running"] * 3


async def test_workers_attach_again_to_a_restarted_coordinator(tmp_path: Path) -> None:
    first = Coordinator(settings(tmp_path))
    address = await first.start()
    async with workers(address, 3) as fleet:
        await fleet[0].report(3, 3)
        run_id = fleet[0].views[-1].run_id
        await first.close(0.1)
        assert not await fleet[0].report(7, 7)  # quietly: it trains on
        await fleet[2].die()
        revision = fleet[0].views[-1].revision
        async with running(tmp_path, clock=(clock := ManualClock()), listen=address) as (
            second, _,
        ):  # fmt: skip
            for worker in fleet[:2]:
                view = await worker.sees(lambda view: view.revision > revision)
                assert view.run_id == run_id
                # Worker 2 is not heard of yet, so nothing is decided.
                assert view.log.member_log.planned(9).workers == (0, 1, 2)
            await clock.advance(4.0)
            view = await fleet[1].sees(is_lost(2))
            assert second.membership.log.newest_started == 7  # told when it attached
            assert view.log.member_log.planned(8).workers == (0, 1, 2)
            assert view.log.member_log.planned(9).workers == (0, 1)
            again = Worker(address)
            reply = await again.join()
            assert (reply.worker, reply.incarnation) == (2, 2)
            view = await again.sees(lambda view: view.entry(2).start == "donor")
            assert view.entry(2).round == 9 and view.entry(2).donor in (0, 1)
            await again.die()


async def test_a_new_coordinator_takes_over_the_newest_that_any_worker_knows(
    tmp_path: Path,
) -> None:
    """Worker 0 has missed a view: what it tells first is not the last word."""

    first = Coordinator(settings(tmp_path))
    address = await first.start()
    async with workers(address, 3) as fleet:
        run_id = fleet[0].views[-1].run_id
        behind = fleet[0].views[-1]
        await fleet[1].report(3, 3)
        await fleet[2].die()
        await fleet[0].sees(is_lost(2))
        newest = await fleet[1].sees(is_lost(2))
        await first.close(0.1)
        fleet[0].client._view = behind  # as if the newer ones had not come any more
        await fleet[1].stop_watching()
        async with running(tmp_path / "elsewhere", listen=address) as (second, _):
            view = await fleet[0].sees(lambda view: view.revision >= 2 * REVISIONS_PER_START)
            assert view.run_id == run_id and view.log.member_log.planned(9).workers == (0, 1, 2)
            fleet[1].watch()
            for worker in fleet[:2]:
                view = await worker.sees(lambda view: view.revision >= 3 * REVISIONS_PER_START)
                assert view.log.member_log.planned(9) == newest.log.member_log.planned(9)
            assert second.membership.seats[2].phase == "lost"
            assert await fleet[0].report(4, 4) and await fleet[1].report(4, 4)
            again = Worker(address)
            assert (await again.join()).incarnation == 2
            await again.sees(lambda view: view.entry(2).start == "donor")
            await again.die()


def test_a_new_coordinator_takes_over_the_run_whose_checkpoints_are_brought(tmp_path: Path) -> None:
    """Everything was killed, and the coordinator's file and worker 0's folder are gone."""
    former = "7" * 32

    async def scenario() -> None:
        async with running(tmp_path) as (_, address):
            fleet = [Worker(address) for _ in range(3)]
            await fleet[0].join(worker=0)
            for index in (1, 2):
                reply = await fleet[index].join(
                    worker=index, run_id=former, checkpoint_rounds=[8, 12]
                )
                assert reply.view.run_id == former
                told = any("for a new run name another folder" in w for w in reply.warnings)
                assert told == (index == 1)  # who comes first decides
            while not await other_run(fleet[0]):
                await asyncio.sleep(0.01)
            again = Worker(address)  # the same process, as it joins the run that there is
            await again.join(worker=0)
            view = await again.sees(lambda view: view.entry(0).start == "donor")
            assert [(e.start, e.round) for e in view.entries[1:]] == [("checkpoint", 12)] * 2
            await is_turned_away(address, "3" * 32)
            for worker in (*fleet, again):
                await worker.die()
        async with running(tmp_path / "new", begin_again=True) as (_, address):
            await is_turned_away(address, former)

    async def is_turned_away(address: str, run_id: str) -> None:
        stranger = Worker(address)
        with pytest.raises(JoinRefused, match=f"belongs to run {run_id}"):
            await stranger.join(run_id=run_id, checkpoint_rounds=[40])
        await stranger.die()

    async def other_run(worker: Worker) -> str:
        await worker.report(-1, 0)
        return worker.client._other_run

    run(scenario())


async def test_those_who_train_keep_their_run_where_another_brings_its_checkpoints_first(
    tmp_path: Path,
) -> None:
    first = Coordinator(settings(tmp_path))
    address = await first.start()
    async with workers(address, 3) as fleet:
        run_id = fleet[0].views[-1].run_id
        for worker in fleet:
            await worker.report(12, 12)
            await worker.stop_watching()
        await first.close(0.1)
        await fleet[2].die()
        async with running(tmp_path / "elsewhere", listen=address):
            back = Worker(address)
            await back.join(worker=2, run_id=run_id, checkpoint_rounds=[11, 12])
            assert not await fleet[0].report(12, 12)  # which may come first, and is no end
            for worker in fleet[:2]:
                worker.watch()
            assert isinstance(await back.is_told_to_go(), OutOfSync)
            again = Worker(address)
            await again.join(worker=2, run_id=run_id, checkpoint_rounds=[11, 12])
            view = await again.sees(lambda view: view.entry(2).start == "donor")
            assert view.entry(2).round == 14
            assert await fleet[0].report(13, 13) and await fleet[1].report(13, 13)
            for worker in (back, again):
                await worker.die()


async def test_a_process_of_a_lost_run_is_not_taken_for_the_one_that_has_its_place(
    tmp_path: Path,
) -> None:
    """Worker 0 was frozen while its run began again from a copy of its checkpoints."""

    first = Coordinator(settings(tmp_path, workers=1))
    address = await first.start()
    async with workers(address, 1) as (frozen,):
        run_id = frozen.views[-1].run_id
        await frozen.report(12, 12)
        await frozen.stop_watching()
        await first.close(0.1)
        async with running(tmp_path / "new", listen=address, workers=1) as (second, _):
            back = Worker(address)
            await back.join(worker=0, run_id=run_id, checkpoint_rounds=[11, 12])
            await back.sees(lambda view: view.phase == "running")
            frozen.watch()
            assert isinstance(await frozen.is_told_to_go(), OutOfSync)
            with pytest.raises(OutOfSync):
                await frozen.report(13, 13)
            assert second.membership.seats[0].phase == "running"
            await back.die()


def test_workers_go_on_without_a_coordinator_that_holds_another_run(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """It was begun anew by others, or has another configuration: neither ends who trains."""

    async def scenario(**given: Any) -> None:
        first = Coordinator(settings(tmp_path / f"first-{next(iter(given))}"))
        address = await first.start()
        async with workers(address, 3) as fleet:
            await first.close(0.1)
            elsewhere = tmp_path / f"other-{next(iter(given))}"
            async with running(elsewhere, listen=address, **given) as (second, _):
                while not fleet[0].client._other_run:
                    await asyncio.sleep(0.01)
                assert not await fleet[0].report(7, 7)
                assert all(worker.ending is None for worker in fleet)
                assert not any(seat.alive for seat in second.membership.seats)
                with pytest.raises(RunFailed, match="run"):  # whoever waits can join that one
                    fleet[0].client.check_reach()

    run(scenario(run_id="5" * 32))
    caplog.clear()
    run(scenario(configuration={**RECIPE, "seed": 1}))
    assert any("seed" in record.getMessage() for record in caplog.records)


async def test_all_are_told_what_a_run_without_checkpoints_waits_for(tmp_path: Path) -> None:
    told: list[tuple[str, dict[str, Any]]] = []
    clock = ManualClock()
    lost = settings(tmp_path, run_id="5" * 32)
    coordinator = Coordinator(lost, clock=clock, listener=lambda *event: told.append(event))
    address = await coordinator.start()
    fleet = [Worker(address) for _ in range(3)]
    for worker in fleet:
        await worker.join()
    for worker in fleet:
        await worker.sees(lambda view: "--begin-again" in view.note)
    await clock.advance(8.0)
    (note,) = [fields["message"] for kind, fields in told if kind == "waiting"]
    assert "none of workers 0, 1, 2 has a checkpoint" in note and "--begin-again" in note
    for worker in fleet:
        await worker.die()
    await coordinator.close(0.1)


@pytest.mark.extended
async def test_a_worker_says_what_it_waits_for_and_takes_part_when_the_run_begins_again(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    options = {"method": "diloco", "hyperparameters": {"inner_steps": 4}, "workers": 1, "rounds": 2}
    job = make_job(options, lambda point, round_index: None)
    warm_up()
    about = {"configuration": job.configuration, "workers": 1, "rounds": 2, "deadline": 2.0}

    async with running(tmp_path, run_id="5" * 32, **about) as (_, address):
        process = WorkerProcess(job, ProcessLink(address), folder=tmp_path / "{run}")
        taking_part = asyncio.create_task(process.run())
        while not any("this worker waits: " in r.getMessage() for r in caplog.records):
            assert not taking_part.done()
            await asyncio.sleep(0.01)
    async with running(tmp_path, begin_again=True, listen=address, **about) as (again, _):
        summary = await taking_part
        assert summary["run_id"] == again.membership.run_id != "5" * 32
        assert summary["rounds_completed"] == 2
    assert "--begin-again" in caplog.text


def test_a_run_that_begins_again_is_not_the_one_that_somebody_trains_in(tmp_path: Path) -> None:
    async def scenario() -> None:
        first = Coordinator(settings(tmp_path))
        address = await first.start()
        async with workers(address, 3) as fleet:
            await first.close(0.1)
            async with running(tmp_path, listen=address, begin_again=True) as (second, _):
                while not await is_refused(fleet[0]):
                    await asyncio.sleep(0.01)
                assert second.membership.run_id != fleet[0].views[-1].run_id
            async with running(tmp_path, listen=address) as (third, _):  # and stays so
                assert third.membership.run_id == second.membership.run_id
                assert await is_refused(fleet[0])

    async def is_refused(worker: Worker) -> bool:
        await worker.report(0, 0)
        return worker.client._other_run != ""

    run(scenario())


async def test_a_full_disk_ends_the_coordinator_and_is_no_reason_to_stop_training(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fails(*_: Any, **__: Any) -> None:
        raise CheckpointError("run.sqlite cannot be written: the disk is full")

    async with running(tmp_path) as (it, address), workers(address, 3) as fleet:
        monkeypatch.setattr(it.store, "save", fails)
        assert it.failed is not None
        await fleet[0].stop_watching()
        fleet[0].position = (3, 3)  # news, to be stored
        fleet[0].watch()
        with pytest.raises(CheckpointError):
            await it.failed
        while fleet[0].client.connected:
            await asyncio.sleep(0.01)
        assert fleet[0].ending is None
    (told,) = [text for text in caplog.messages if "out of reach" in text]
    assert "unavailable: run.sqlite cannot be written" in told


async def test_a_place_is_kept_until_its_process_has_joined(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first process reads its checkpoints for long, while the second asks for a place."""
    options = {"method": "diloco", "hyperparameters": {"inner_steps": 4}, "workers": 2, "rounds": 1}
    job = make_job(options, lambda point, round_index: None)
    about = {"configuration": job.configuration, "workers": 2, "rounds": 1}
    read, reads = threading.Event(), threading.Event()

    def offer() -> Offer:
        reads.set()
        read.wait(BOUND_S)
        return Offer()

    async with running(tmp_path, **about) as (_, address):
        processes = [WorkerProcess(job, ProcessLink(address)) for _ in range(2)]
        monkeypatch.setattr(processes[0], "_offer", offer)
        first = asyncio.create_task(processes[0].run())
        await asyncio.to_thread(reads.wait)
        second = asyncio.create_task(processes[1].run())
        try:
            while not hasattr(processes[1], "peer_id"):
                await asyncio.sleep(0.01)
            assert [process.peer_id for process in processes] == [0, 1]
        finally:
            read.set()
        await asyncio.gather(first, second)


def test_a_worker_warns_of_broken_links_to_those_who_take_part_alone() -> None:
    """Worker 1 is lost, and nothing gets to its machine any more."""
    told: list[str] = []
    options = {"method": "diloco", "hyperparameters": {"inner_steps": 4}, "workers": 3}
    job = make_job(options, lambda point, round_index: None)
    process = WorkerProcess(
        job, ProcessLink("127.0.0.1:9"), events=lambda kind, fields: told.append(fields["message"])
    )
    membership = begun(
        RunSpec(num_workers=3, num_rounds=9, settings=SharedSettings(deadline_s=9.0)),
        "5" * 32,
        now_s=0.0,
    )
    membership.seats[1].phase = "lost"
    process.peer_id, process._view = 0, view_of(membership)
    process._transport = SimpleNamespace(unreached=(1, 2))  # type: ignore[assignment]
    answer = SimpleNamespace(expiry="")
    process._client = SimpleNamespace(connected=False, answer=answer)  # type: ignore[assignment]
    with process.notices.entered():
        process._warn_of_cut_off()
        process._warn_of_cut_off()
    (message,) = told
    assert " cannot reach worker 2: " in message
    assert message.endswith("if the run has ended, stop it")


def test_a_joiner_that_begins_with_its_donors_outer_gradient_is_no_cause_for_a_warning() -> None:
    """Streaming DiLoCo sends a fragment before the round's first step."""
    told: list[str] = []
    options = {"method": "streaming_diloco", "hyperparameters": {"inner_steps": 4}, "workers": 2}
    job = make_job(options, lambda point, round_index: None)
    process = WorkerProcess(job, ProcessLink("127.0.0.1:9"), events=lambda k, _: told.append(k))
    for count, warnings in ((1, 0), (1, 0), (2, 0), (3, 1), (4, 1)):  # at each boundary
        process.progress.records[EQUAL_WORK] = (count, float(count))
        with process.notices.entered():
            process._equal_work.pass_boundary()
        assert len(told) == warnings


async def test_another_configuration_is_refused_with_the_difference_named(tmp_path: Path) -> None:
    async with running(tmp_path) as (_, address):
        worker = Worker(address)
        other = {"seed": 0, "method": {"name": "diloco", "inner_steps": 20}}
        with pytest.raises(JoinRefused, match=r"method\.inner_steps was 10 and is now 20"):
            await worker.join(configuration=other)
        assert worker.client.calls["Join"] == 1  # and no second try
        await worker.die()


async def test_the_address_must_lead_to_the_worker(tmp_path: Path) -> None:
    async with running(tmp_path) as (_, address):
        worker = Worker(address)
        here = await worker.listen()
        anywhere = here.replace("127.0.0.1", "0.0.0.0")
        with pytest.raises(JoinRefused, match=r"nobody can connect to 0\.0\.0\.0.*--advertise"):
            await worker.client.join(address=anywhere, configuration=RECIPE)
        assert worker._socket is not None
        worker._socket.close()
        await worker._socket.wait_closed()
        wrong = ("0.0.0.0:5000", "[::]:5000", "nowhere", "127.0.0.1:0", "no..host:5000")
        for given in (here, *wrong):
            with pytest.raises(JoinRefused) as caught:
                await worker.client.join(address=given, configuration=RECIPE)
            assert caught.value.code == "address"
        await worker.client.close()


async def test_a_worker_that_was_reached_before_may_come_back_before_its_link_does(
    tmp_path: Path,
) -> None:
    async with running(tmp_path) as (_, address), workers(address, 3) as fleet:
        back, here = fleet[0], fleet[0]._address()
        await back.client.leave("out_of_sync", "its link was down for long")
        assert back._socket is not None
        back._socket.close()
        await back._socket.wait_closed()
        joining = asyncio.create_task(
            back.client.join(address=here, configuration=RECIPE, worker=0)
        )
        while back.client.calls["Join"] < 3:
            await asyncio.sleep(0.01)
        back._socket = await asyncio.start_server(lambda _, w: w.close(), *here.split(":"))
        assert (await joining).worker == 0


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("certificates")
    certs.issue(folder, 2)
    return folder


async def test_certificates_say_who_is_who(tmp_path: Path, folder: Path) -> None:
    coordinator = Credentials.load(folder, "coordinator")
    async with running(tmp_path, credentials=coordinator, listen="0.0.0.0:0") as (_, bound):
        address = bound.replace("0.0.0.0", "127.0.0.1")
        one = Worker(address, Credentials.load(folder, "worker-1"))
        with pytest.raises(JoinRefused, match="not that of worker 0"):
            await one.join(worker=0)
        reply = await one.join()
        assert reply.worker == 1
        assert len(reply.warnings) == 1 and "--listen" in reply.warnings[0]
        zero = Worker(address, Credentials.load(folder, "worker-0"))
        zero.client.me = reply  # it pretends
        with pytest.raises(JoinRefused, match="not that of worker 1"):
            await zero.report(0, 0)
        await zero.die()
        await one.die()


async def test_a_run_is_stopped_by_its_coordinators_certificate_alone(
    tmp_path: Path, folder: Path
) -> None:
    own = Credentials.load(folder, "coordinator")
    async with running(tmp_path, credentials=own, listen="127.0.0.1:0") as (it, address):
        fleet = [Worker(address, Credentials.load(folder, f"worker-{w}")) for w in (0, 1)]
        for worker in fleet:
            await worker.join()
        with pytest.raises(JoinRefused, match="only the coordinator's certificate can stop"):
            await fleet[0].client.drain(None)
        with pytest.raises(JoinRefused, match="not that of worker 1"):
            await fleet[0].client.drain(1)
        assert not it.membership.leaving
        await fleet[0].client.drain(0)
        assert it.membership.leaving == {0}
        operator = Client(address, credentials=own)
        await operator.drain(None)
        assert it.membership.is_stopping
        await operator.close()
        for worker in fleet:
            await worker.die()


async def test_connections_that_cannot_come_about_end_at_once(tmp_path: Path, folder: Path) -> None:
    certs.issue(tmp_path / "other", 1)
    stranger = Credentials.load(tmp_path / "other", "worker-0")
    mine = Credentials.load(folder, "worker-0")
    mixed = Credentials(mine.name, mine.ca, stranger.certificate, stranger.key)
    coordinator = Credentials.load(folder, "coordinator")
    async with running(tmp_path, credentials=coordinator) as (_, secure):
        for credentials, why in [
            (stranger, "not trusted"),  # it does not trust the coordinator
            (mixed, "refuses this certificate"),
            (None, "speaks TLS only"),
        ]:
            client = Client(secure, credentials=credentials)
            with pytest.raises(ConfigError, match=why):
                await client.status()
            assert client.calls["Status"] == 1
            await client.close()
    async with running(tmp_path / "plain") as (_, plain):
        client = Client(plain, credentials=mine)
        with pytest.raises(ConfigError, match="does not speak TLS"):
            await client.status()
        await client.close()


def test_plain_text_stays_on_this_machine(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="without certificates"):
        Coordinator(settings(tmp_path, listen="0.0.0.0:0"))
    with pytest.raises(ConfigError, match="without certificates"):
        Client("10.1.2.3:7000")


async def test_a_proxy_for_the_web_is_left_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Many sites set one for all programs; it leads to no coordinator."""
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:9")

    async with running(tmp_path) as (_, address):
        client = Client(address)
        async with asyncio.timeout(30.0):
            assert (await client.status()).phase == "gathering"
        await client.close()


async def test_an_index_belongs_to_one_process_at_a_time(tmp_path: Path) -> None:
    async with running(tmp_path) as (_, address), workers(address, 3) as fleet:
        second = Worker(address)
        with pytest.raises(JoinRefused, match="worker 1 takes part already"):
            await second.join(worker=1, patience_s=0.2)
        with pytest.raises(JoinRefused, match="all 3 indices for a worker are taken"):
            await second.join(patience_s=0.0)
        joining = asyncio.create_task(second.join(worker=1))
        await fleet[1].die()
        reply = await joining
        assert reply.incarnation == 2
        view = await second.sees(lambda view: view.entry(1).start == "donor")
        assert view.entry(1).donor == 0
        await second.client.reassign(1, view.entry(1).attempt, "its link is down")
        view = await second.sees(lambda view: view.entry(1).attempt == 2)
        assert view.entry(1).donor == 2
        await second.die()


async def test_a_replaced_process_is_told(tmp_path: Path) -> None:
    """A partition of one worker: it comes back after its place was taken."""

    async with running(tmp_path) as (coordinator, address), workers(address, 3) as fleet:
        coordinator.membership.seats[2].attached = False  # as after a cut
        second = Worker(address)
        await second.join(worker=2)
        assert "took over" in str(await fleet[2].is_told_to_go())
        with pytest.raises(OutOfSync):
            await fleet[2].report(0, 0)
        await second.die()


async def test_who_left_follows_the_run_no_more_until_it_is_back(tmp_path: Path) -> None:
    """A coordinator that forgets the leaving would take it for the holder of its former place."""

    async with running(tmp_path) as (_, address), workers(address, 3) as fleet:
        client = fleet[2].client
        assert await client.leave("out_of_sync", "left behind")
        await fleet[2].is_told_to_go()
        fleet[2].watch()  # as a process does all the time
        called = client.calls.copy()
        assert not await fleet[2].report(0, 0)
        assert client.calls == called
        assert (await fleet[2].join(worker=2)).incarnation == 2
        await fleet[2].sees(lambda view: view.entry(2).incarnation == 2)
        assert await fleet[2].report(0, 0)


async def test_a_whole_run_goes_on_from_its_checkpoints(tmp_path: Path) -> None:
    async with running(tmp_path) as (_, address), workers(address, 3) as fleet:
        for worker in fleet:
            await worker.report(12, 12)
        run_id = fleet[0].views[-1].run_id
        for worker in fleet:
            await worker.client.leave("stopped", "Ctrl-C")
    async with running(tmp_path) as (_, address):
        fleet = [Worker(address) for _ in range(3)]
        await fleet[0].join(run_id=run_id, checkpoint_rounds=[8, 12])
        await fleet[1].join(run_id=run_id, checkpoint_rounds=[8, 12])
        await fleet[2].join()
        view = await fleet[0].sees(lambda view: view.phase == "running")
        assert [(view.entry(w).start, view.entry(w).round) for w in (0, 1)] == [
            ("checkpoint", 12)
        ] * 2
        view = await fleet[2].sees(lambda view: view.entry(2).start == "donor")
        assert view.entry(2).round == 13
        assert view.log.member_log.planned(12).workers == (0, 1)
        for worker in fleet:
            await worker.die()


async def test_a_round_costs_no_push_and_an_error_is_told_to_all(tmp_path: Path) -> None:
    async with running(tmp_path) as (_, address), workers(address, 3) as fleet:
        settled = fleet[0].views[-1].revision
        for index in range(10):
            for worker in fleet:
                await worker.report(index, index)
        assert fleet[0].client.calls["Report"] == 10
        await fleet[2].client.leave("error", "RuntimeError: out of memory")
        view = await fleet[0].sees(lambda view: view.losses)
        assert (view.losses[0].cause, view.losses[0].reason) == (
            "error", "RuntimeError: out of memory",
        )  # fmt: skip
        revisions = [v.revision for v in fleet[0].views if v.revision >= settled]
        assert revisions == [settled, view.revision]


async def test_nonsense_is_refused_and_harms_nobody(tmp_path: Path) -> None:
    async with running(tmp_path) as (_, address), workers(address, 3) as fleet:
        async with grpc.aio.insecure_channel(address) as channel:
            foreign = of_another_version(StatusRequest())
            for method in ("Join", "Report", "Reassign", "Leave", "Status", "Watch"):
                for data in (b"", b"\x00" * 99, b"[" * 100_000, b"{}", b"1" * 9999, foreign):
                    if method == "Watch":
                        stream = channel.unary_stream(f"/{SERVICE}/Watch")(data)
                        answers = [answer async for answer in stream]
                    else:
                        answers = [await channel.unary_unary(f"/{SERVICE}/{method}")(data)]
                    (refusal,) = [decode(answer, Refusal) for answer in answers]
                    code = "protocol" if data is foreign else "malformed"
                    assert (refusal.code, refusal.permanent) == (code, True)
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await channel.unary_unary(f"/{SERVICE}/Status")(b" " * (2 << 20))
            assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        assert await fleet[0].report(1, 1)


def of_another_version(message: Message) -> bytes:
    """What the release before would have sent."""
    own, former = f'"protocol":{PROTOCOL}'.encode(), f'"protocol":{PROTOCOL - 1}'.encode()
    data = encode(message)
    assert own in data
    return data.replace(own, former)


async def test_a_worker_of_another_version_is_refused_and_both_sides_say_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(control, "encode", of_another_version)
    said = (
        "gossamer 0.11 cannot work with gossamer 0.12; "
        "install the same version of gossamer on all machines"
    )

    async with running(tmp_path) as (_, address):
        client = Client(address)
        try:
            with pytest.raises(JoinRefused) as caught:
                await client.status()
        finally:
            await client.close()
    assert str(caught.value) == said
    assert isinstance(caught.value, ConfigError)  # exit code 2
    (line,) = [record.getMessage() for record in caplog.records]
    assert line.startswith("a process at ipv4:127.0.0.1:") and line.endswith(f"is refused: {said}")


async def test_two_coordinators_do_not_share_a_store_or_a_port(tmp_path: Path) -> None:
    async with running(tmp_path) as (_, address):
        with pytest.raises(ConfigError, match="in use by another coordinator"):
            Coordinator(settings(tmp_path))
        second = Coordinator(settings(tmp_path / "second", listen=address))
        with pytest.raises(ConfigError, match="cannot listen"):
            await second.start()
        await second.close()
    with pytest.raises(ConfigError, match=r"configuration: seed was 0 and is now 1"):
        Coordinator(settings(tmp_path, configuration={**RECIPE, "seed": 1}))


async def test_fewer_workers_must_not_leave_the_newest_state_behind(tmp_path: Path) -> None:
    async with running(tmp_path, workers=3) as (first, address):
        for index, newest in enumerate((4, 9, 10)):
            worker, run_id = Worker(address), first.membership.run_id
            await worker.join(worker=index, run_id=run_id, checkpoint_rounds=[newest])
            await worker.client.leave("stopped", "by its user", timeout_s=BOUND_S)
            await worker.die()
    with pytest.raises(ConfigError, match="round 9 with worker 1, which 1 workers would leave"):
        Coordinator(settings(tmp_path, workers=1))
    async with running(tmp_path, workers=2):  # one round may be lost, as by any stop
        pass


async def test_a_state_that_the_run_has_gone_on_without_does_not_count_for_that(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, workers=2, min_workers=1, start_timeout=0) as (first, address):
        for index, newest in ((1, 10), (0, 8)):
            worker, run_id = Worker(address), first.membership.run_id
            await worker.join(worker=index, run_id=run_id, checkpoint_rounds=[newest])
            await worker.sees(lambda view: view.phase == "running")
            await worker.client.leave("stopped", "by its user", timeout_s=BOUND_S)
            await worker.die()
    async with running(tmp_path, workers=1):
        pass


async def test_a_run_that_has_ended_goes_on_with_more_rounds_and_workers(tmp_path: Path) -> None:
    about = {"workers": 1, "rounds": 12}
    async with running(tmp_path, **about) as (first, address), workers(address, 1) as (only,):
        run_id = first.membership.run_id
        await first.close(0.1)
        with pytest.raises(ConfigError, match=r"rounds was 12 .* has not been stopped"):
            Coordinator(settings(tmp_path, workers=1, rounds=20))
        async with running(tmp_path, listen=address, **about) as (second, _):
            assert await only.client.leave("finished", "all rounds done", timeout_s=BOUND_S)
            await second.ended.wait()
    status = await serve(settings(tmp_path, **about), linger_s=0.0)  # started again by mistake
    assert status.phase == "ended"
    async with running(tmp_path, workers=2, rounds=20) as (_, address):
        fleet = [Worker(address) for _ in range(2)]
        await fleet[0].join(worker=0, run_id=run_id, checkpoint_rounds=[11, 12])
        await fleet[1].join(worker=1)
        view = await fleet[1].sees(lambda view: len(view.entries) == 2 and view.phase == "running")
        assert [(entry.start, entry.donor) for entry in view.entries] == [
            ("checkpoint", None), ("donor", 0),
        ]  # fmt: skip
        for worker in fleet:
            await worker.die()


async def test_serve_ends_when_it_is_told_to_and_with_the_run(tmp_path: Path) -> None:
    stop = asyncio.Event()
    status = await serve(settings(tmp_path), stop=stop, on_start=lambda _: stop.set())
    assert status.phase == "gathering"
    addresses: asyncio.Queue[str] = asyncio.Queue()
    events: list[str] = []
    serving = asyncio.create_task(
        serve(
            settings(tmp_path / "one", workers=1),
            on_start=addresses.put_nowait,
            listener=lambda kind, _: events.append(kind),
            linger_s=0.1,
        )
    )
    async with workers(await addresses.get(), 1) as fleet:
        await fleet[0].report(49, 50)
        await fleet[0].client.leave("finished", "all rounds done")
        assert (await serving).phase == "ended"
    assert events == ["entry", "entry"]


async def test_strangers_who_say_nothing_keep_nobody_out(tmp_path: Path) -> None:
    async with running(tmp_path) as (_, address), workers(address, 3) as fleet:
        host, port = address.split(":")
        silent = [await asyncio.open_connection(host, int(port)) for _ in range(200)]
        for worker in fleet:
            assert await worker.report(1, 1)
        await fleet[2].die()
        await fleet[0].sees(is_lost(2))
        for _, writer in silent:
            writer.close()
            with contextlib.suppress(ConnectionError):
                await writer.wait_closed()


async def test_a_worker_builds_its_model_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """To build it again is for those who begin again; it takes time, and memory."""
    options = {"method": "diloco", "hyperparameters": {"inner_steps": 2}, "workers": 1, "rounds": 1}
    job = make_job(options, lambda point, round_index: None)
    build, built = Job.build_engine, list[Job]()

    def build_and_count(self: Job) -> Engine:
        built.append(self)
        return build(self)

    monkeypatch.setattr(Job, "build_engine", build_and_count)
    about = {"configuration": job.configuration, "workers": 1, "rounds": 1}

    async with running(tmp_path, **about) as (_, address):
        await WorkerProcess(job, ProcessLink(address), folder=tmp_path / "run").run()
    assert built == [job]


async def test_a_worker_is_told_that_its_folder_decides_which_run_goes_on(tmp_path: Path) -> None:
    """Whoever wanted a new run has named the folder of an old one."""
    options = {"method": "diloco", "hyperparameters": {"inner_steps": 2}, "workers": 1, "rounds": 1}
    job = make_job(options, lambda point, round_index: None)
    about, told = {"configuration": job.configuration, "workers": 1, "rounds": 1}, list[str]()

    for coordinator in ("old", "new"):
        async with running(tmp_path / coordinator, **about) as (_, address):
            await WorkerProcess(
                job, ProcessLink(address), folder=tmp_path / "run",
                events=lambda kind, fields: told.append(fields.get("message", "")),
            ).run()  # fmt: skip
    assert any("for a new run name another folder" in message for message in told), told


async def test_a_signal_to_coordinator_and_workers_leaves_a_stopped_run(tmp_path: Path) -> None:
    stop, address = asyncio.Event(), asyncio.Future[str]()
    options = {"stop": stop, "on_start": address.set_result, "linger_s": BOUND_S}
    first = settings(tmp_path, workers=1, rounds=12)
    serving = asyncio.create_task(serve(first, awaits_leaving=True, **options))
    async with workers(await address, 1) as (only,):
        stop.set()
        await asyncio.sleep(0.2)
        assert await only.client.leave("stopped", "by its user", timeout_s=BOUND_S)
        await serving
    async with running(tmp_path, workers=1, rounds=20):
        pass
