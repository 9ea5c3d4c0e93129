"""The end of a run with the default method: last merges at a stop, and a site that is late."""

import asyncio
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

import gossamer as gm
from gossamer.cli.control import stop
from gossamer.cluster.process.ending.ending import Ending
from gossamer.cluster.process.ending.late_sites import waiting_in
from gossamer.cluster.process.saving import shutdown
from gossamer.cluster.process.syncers.user_syncer import UserSyncerProcess
from gossamer.core.files.checkpoint_folders import complete
from gossamer.decoupled.default.message_size import MessageSizes
from gossamer.errors import Interrupted, TooLate
from gossamer.notices import notify_once
from gossamer.report.exporting import export_run
from harnesses.joining import with_syncers
from harnesses.launching import PATIENCE_S
from harnesses.polling import wait_for, wait_until

pytestmark = pytest.mark.extended

# Worker 1 gets a round further than worker 0, and both go on when they have the signal.
# They notice it late, as on a busy machine.
PROGRAM = """
import time, torch, gossamer as gm
model = torch.nn.Linear(2, 1, bias=False)
with gm.join(model=model, checkpoint_every=50) as run:
    end_within = run._process.end_within
    run._process.end_within = lambda _, stop: run.network._loop.call_later(2, end_within, 600, stop)
    while run.step(0.0):
        model.weight.data += 1 + run.worker
        if run.steps_completed == 5 + 4 * run.worker:
            print("waits for the signal", flush=True)
            while not run._process._saves_and_ends:
                time.sleep(0.01)
            time.sleep(2 * run.worker)
"""


def newest(folder: Path) -> dict[str, torch.Tensor]:
    saved = complete(folder)
    return load_file(saved[max(saved)] / "worker.safetensors")


@pytest.mark.usefixtures("warm_python")
def test_the_syncer_outlives_its_learners_and_its_model_is_exported(tmp_path: Path) -> None:
    (tmp_path / "loop.py").write_text(PROGRAM)
    command = [sys.executable, "-m", "gossamer", "launch", "--workers", "2", "--rounds", "99"]
    command += [
        "--method",
        "decoupled_diloco:inner_steps=4",
        "--out",
        "run",
        "--",
        "python",
        "loop.py",
    ]
    with (tmp_path / "log").open("w") as file:
        launcher = subprocess.Popen(command, cwd=tmp_path, stderr=file, stdout=file)
    try:
        wait_for(
            tmp_path / "log",
            lambda text: (
                text.count("waits for the signal") == 2
                and any(tmp_path.glob("run/syncer-*/merge-*"))
            ),
            launcher,
        )
        launcher.send_signal(signal.SIGTERM)
        assert launcher.wait(PATIENCE_S) == 130
    finally:
        launcher.kill()
    assert not any(newest(tmp_path / f"run/worker-00{w}")["state.tokens"].any() for w in (0, 1))
    merge = max(tmp_path.glob("run/syncer-*/merge-*/syncer.safetensors"))
    assert list(export_run(tmp_path / "run", tmp_path / "out").selection.paths) == [0, 1]
    exported = load_file(tmp_path / "out/model.safetensors")["weight"]
    (point,) = (own for name, own in load_file(merge).items() if name.endswith("point"))
    assert torch.equal(exported.flatten(), point)


def test_a_learner_saves_in_time_although_its_syncer_is_silent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gm.DecoupledDiLoCo, "run_syncer", lambda *_: asyncio.Event().wait())
    monkeypatch.setattr(shutdown, "MERGE_SHARE", 0.02)
    method, model = gm.DecoupledDiLoCo(inner_steps=2), torch.nn.Linear(2, 1)
    with (
        pytest.raises(Interrupted, match="gracefully"),
        with_syncers(tmp_path, method, 1, 99) as (address, _),
        gm.join(address, model=model, folder=tmp_path, checkpoint_every=50) as run,
    ):
        while run.step(0.0):
            if run.steps_completed == 3:  # it would wait for the deadline, 20 s
                run.network.call(run._process.end_within, 20.0, lambda: run.network.stop(None))
    assert newest(tmp_path / "worker-000")["state.steps"].tolist() == [4]


def test_a_syncer_that_is_signalled_as_it_starts_does_the_last_merge(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_signalled, first_state = threading.Event(), UserSyncerProcess._first_state

    async def signalled_meanwhile(syncer, **options):
        await asyncio.to_thread(is_signalled.wait, PATIENCE_S)
        stopped = asyncio.Event()
        syncer.end_within(600.0, stopped.set)
        assert not stopped.is_set()
        return await first_state(syncer, **options)

    monkeypatch.setattr(UserSyncerProcess, "_first_state", signalled_meanwhile)
    monkeypatch.setattr("gossamer.cluster.process.syncers.syncer._NOTICE_S", PATIENCE_S)
    method, model = gm.DecoupledDiLoCo(inner_steps=2), torch.nn.Linear(2, 1)
    with (
        pytest.raises(Interrupted, match="gracefully"),
        with_syncers(tmp_path, method, 1, 99) as (address, _),
        gm.join(address, model=model, folder=tmp_path, checkpoint_every=50) as run,
    ):
        while run.step(0.0):
            if run.steps_completed == 3:
                run.network.call(run._process.end_within, 600.0, lambda: run.network.stop(None))
                is_signalled.set()
    assert newest(tmp_path / "worker-000")["state.steps"].tolist() == [0]


@pytest.mark.parametrize("by_signal", [False, True])
def test_a_stopped_run_exports_what_partial_merges_have_not_sent(
    by_signal: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, notices
) -> None:
    monkeypatch.setattr(MessageSizes, "_dense_s", lambda *_: 1e4)
    notify_once.cache_clear()
    slope = torch.randn(800, 800, generator=torch.Generator().manual_seed(0))
    model = torch.nn.ParameterDict({"weight": torch.zeros_like(slope)})
    method = gm.build_method("recommended", {"inner_steps": 10, "merge_every": "auto"})
    steps, is_stopping = 0, False
    with (
        pytest.raises(Interrupted, match="gracefully"),
        with_syncers(tmp_path, method, 1, 30) as (address, _),
        gm.join(address, model=model, folder=tmp_path, checkpoint_every=30) as run,
    ):
        while True:
            model.weight.data += slope
            steps += 1
            run.step(0.0)
            time.sleep(steps / 1000)  # so that the run outlasts a syncer's slow start
            if not is_stopping and run._process.shutdown._last_merge_s:
                is_stopping = True
                if by_signal:
                    run.network.call(run._process.end_within, 600.0, lambda: run.network.stop(None))
                else:
                    stop(address)

    def share_in(weights: torch.Tensor) -> float:
        # Unlike a product of vectors, this sum does not depend on a mapped file's alignment.
        return float((weights.view_as(slope) * slope).sum() / slope.square().sum() / steps)

    export_run(tmp_path, tmp_path / "out")
    exported = share_in(load_file(tmp_path / "out/model.safetensors")["weight"])
    merged = share_in(newest(tmp_path / "worker-000")["state.anchor"])
    assert 0.85 < exported < 1.5
    assert (merged < exported) == by_signal
    assert bool(notices.texts("last_merge_skipped")) == by_signal
    assert bool(notices.texts("long_last_merge")) != by_signal


def test_a_stop_cuts_a_long_round_short_and_a_resume_trains_the_rest(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, notices
) -> None:
    monkeypatch.setattr(shutdown, "LONG_ROUND_S", 0.0)
    method = gm.DecoupledDiLoCo(inner_steps=100, codec="none", codec_down="none")
    seen: list[int] = []

    def train(*, stops: bool) -> torch.Tensor:
        model = torch.nn.ParameterDict({"marks": torch.zeros(300)})
        optimizer = torch.optim.SGD(model.parameters(), 0.0)
        with (
            with_syncers(tmp_path, method, 1, None) as (address, _),
            gm.join(address, model=model, optimizer=optimizer, folder=tmp_path) as run,
        ):
            loader = run.prepare(torch.utils.data.DataLoader(range(300)))
            for _ in run.epochs(1):
                for (example,) in loader:
                    optimizer.step()
                    model["marks"].data[example] += 1
                    seen.append(int(example))
                    if stops and len(seen) == 4:
                        stop(address)
                        wait_until(lambda: notices.texts("stop_duration"))
                    time.sleep(0.3 if stops else 0.0)  # the method hears of each such step
                    run.step(0.0)
        return model["marks"].detach()

    with pytest.raises(Interrupted, match="gracefully"):
        train(stops=True)
    assert len(seen) < 25
    assert "stops after its current step" in notices.texts("stop_duration")[0]
    assert newest(tmp_path / "worker-000")["state.anchor"].count_nonzero() == len(seen)
    assert train(stops=False).all()
    assert sorted(seen) == list(range(300))


@pytest.mark.parametrize("lacks", ["little", "many updates", "an EMA"])
def test_a_site_that_is_restarted_after_the_last_step_gets_the_model_or_its_place(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lacks: str
) -> None:
    is_done, average = threading.Event(), Ending._agree

    async def when_it_is_back(final, *args, **options):
        is_done.set()
        while not waiting_in(final.member.view()):
            await asyncio.sleep(0.01)
        await average(final, *args, **options)

    def train(index: int, *, fails: bool = False) -> dict[str, torch.Tensor]:
        model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, total_iters=12)
        large = torch.nn.Linear(400, 400)
        large.decay = 0.9  # the run refuses an EMA whose decay it cannot adjust
        ema = {"ema": large} if lacks == "an EMA" else {}
        run = gm.join(
            address, model=model, optimizer=optimizer, scheduler=scheduler, worker=index, **ema
        )
        loader = run.prepare(torch.utils.data.DataLoader(data, batch_size=4))
        for _ in run.epochs(2):
            if fails:
                run.finish(RuntimeError("its machine is gone"))
                break
            for batch in loader:
                optimizer.zero_grad()
                (loss := model(batch).sub(1).square().mean()).backward()
                optimizer.step()
                scheduler.step()
                run.step(loss)
        return model.state_dict()

    monkeypatch.setattr(Ending, "_agree", when_it_is_back)
    data = torch.randn(48, 2)
    codec = "none" if lacks == "little" else "int8"  # only compressed updates have a log
    method = gm.DecoupledDiLoCo(inner_steps=4, codec=codec, codec_down=codec)
    with ThreadPoolExecutor(1) as thread, with_syncers(tmp_path, method, 2, None) as (address, _):
        other = thread.submit(train, 0)
        train(1, fails=True)
        assert is_done.wait(PATIENCE_S)
        if lacks == "little":
            torch.testing.assert_close(train(1), other.result(PATIENCE_S), rtol=0, atol=0)
            return
        small_share = 0.0 if lacks == "many updates" else 1000.0
        monkeypatch.setattr("gossamer.cluster.process.ending.late_sites._SMALL_SHARE", small_share)
        monkeypatch.setattr("gossamer.cluster.process.ending.late_sites._WAIT_S", 0.0)
        with pytest.raises(TooLate, match=r"worker-000/model .* model/ in the run's folder"):
            train(1)
        assert other.result(PATIENCE_S)["1.num_batches_tracked"] > 0
