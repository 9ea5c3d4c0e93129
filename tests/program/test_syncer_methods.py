"""Methods with syncers around a user's own loop; the syncers get the model from a learner."""

import json
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn

import gossamer as gm
from gossamer.cluster.net.certs import issue
from gossamer.cluster.process.ending import final_exchanges
from gossamer.cluster.process.syncers.syncer_model import check_room
from gossamer.errors import ConfigError, PayloadCorrupt
from gossamer.methods import Method
from gossamer.runtime.transfer import syncer_start
from gossamer.runtime.transfer.syncer_start import decode_layout, encode_layout
from gossamer.training.layout import ParameterLayout, Slot
from harnesses.joining import PATIENCE_S, with_syncers
from harnesses.polling import wait_until
from harnesses.tiers import scheduled

Hook = Callable[[Any], object]


def learner(
    address: str,
    method: Method,
    worker: int | None,
    samples: int = 1,
    hook: Hook = id,
    **options: Any,
) -> tuple[Tensor, dict[str, Any]]:
    """Lower all weights by `samples` in each step; worker 0's are 100 at first, others' are not."""
    model = nn.Linear(2, 1)
    for parameter in model.parameters():
        nn.init.constant_(parameter, 100.0 if worker == 0 else -5.0)
    with gm.join(address, method=method, model=model, worker=worker, **options) as run:
        while not run.over:
            hook(run)
            for parameter in model.parameters():
                parameter.data -= samples
            run.step(0.0, num_samples=samples)
    return nn.utils.parameters_to_vector(model.parameters()).detach(), run.summary


@pytest.mark.extended
@pytest.mark.parametrize(
    ("syncers", "more", "has_tls"),
    [
        (1, {}, False),
        (2, {"codec": "int8", "codec_down": "fp32"}, True),
        *scheduled((2, {"codec": "int8", "syncers_divide": "learners"}, False)),
    ],
    ids=["one", "fragments-int8-tls", "learners-int8"],
)
def test_merges_start_from_the_first_learner_and_go_by_the_given_samples(
    tmp_path: Path, syncers: int, more: dict[str, Any], has_tls: bool
) -> None:
    method = gm.DecoupledDiLoCo(
        inner_steps=2,
        fragments=syncers,
        syncers=syncers,
        quorum=2,
        due_steps=0,
        merge="average",
        outer_learning_rate=1.0,
        outer_momentum=0.0,
        **more,
    )
    certificates = tmp_path / "certs" if has_tls else None
    if certificates is not None:
        issue(certificates, 2, num_syncers=syncers)
    with (
        with_syncers(tmp_path, method, 2, 3, certificates) as (address, processes),
        ThreadPoolExecutor(2) as threads,
    ):
        work = partial(learner, address, method, certificates=certificates)
        ends = [threads.submit(work, w, 1 + w) for w in range(2)]
        (first, _), (second, _) = (end.result(PATIENCE_S) for end in ends)
    assert torch.equal(first, second)
    merged_step = (1 * 1 + 4 * 2) / (1 + 4)  # the weights are tokens^2 / steps
    # Of two fragments one is merged a step before the end, and that step is averaged plainly.
    expected = {100 - 6 * merged_step, 100 - 5 * merged_step - 1.5}
    assert sorted({*first.tolist()}) == pytest.approx(
        sorted(expected)[:syncers], abs=0.05 if more else None
    )
    records = [process.summary["records"]["merged_tokens"] for process in processes]
    merged = sum(record["count"] * record["mean"] for record in records)
    assert merged == pytest.approx((1 + 2) * (6 if syncers == 1 else 6 + 5))


@pytest.mark.extended
def test_a_syncer_gets_and_saves_only_its_own_fragments(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(syncer_start, "PIECE_VALUES", 5)
    method = gm.DecoupledDiLoCo(inner_steps=4, fragments=4, syncers=2, due_steps=0, waits=True)
    model = nn.Sequential(nn.Linear(3, 4), nn.Linear(4, 2))
    start = nn.utils.parameters_to_vector(model.parameters()).detach().clone()
    with (
        with_syncers(tmp_path, method, 1, 2) as (address, _),
        gm.join(address, method=method, model=model) as run,
    ):
        while run.step(0.0, num_samples=1):  # without training, merges return the first values
            pass
    assert torch.equal(nn.utils.parameters_to_vector(model.parameters()), start)
    assert run.summary["records"]["pending_tokens"]["mean"] == 0 + 1 + 2 + 3  # all were merged
    for index, tensors in enumerate([("0.weight", "0.bias"), ("1.weight", "1.bias")]):
        saved = load_file(max(tmp_path.glob(f"syncer-00{index}/merge-*/syncer.safetensors")))
        own = torch.cat([model.get_parameter(name).flatten() for name in tensors])
        assert torch.equal(saved["point"], own) and saved["momentum"].shape == own.shape


def test_a_model_that_does_not_fit_into_a_syncer_is_refused() -> None:
    """70 billion parameters in 70 tensors, of which nothing is allocated."""
    size = 10**9
    slots = (Slot(f"w{i}", (size,), i * size, torch.float32, decay=True) for i in range(70))
    layout = ParameterLayout(tuple(slots))
    method = gm.DecoupledDiLoCo(fragments=70, syncers=10)
    further_answers, reused_blocks = 7 * 4 * size // 2, 640 * 10**6
    need = (2 * 7 + 4 + 2) * 4 * size + further_answers + reused_blocks
    check_room(method, layout, 3, 2, need + 10**6)
    with pytest.raises(ConfigError, match=r"^syncer 3 needs at least 95.* for 7.*70.*d diloco:"):
        check_room(method, layout, 3, 2, need - 1)


@pytest.mark.extended
def test_learners_hear_from_the_coordinator_that_the_others_are_done(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So that on a broken link they begin the average, whose failure the coordinator resolves."""
    monkeypatch.setattr(final_exchanges.DoneLearners, "announce", lambda *_: None)
    method = gm.AsyncDiLoCo(inner_steps=2)
    with with_syncers(tmp_path, method, 2, 1) as (address, _), ThreadPoolExecutor(2) as threads:
        ends = [threads.submit(learner, address, method, w, 1 + w) for w in range(2)]
        (first, _), (second, _) = (end.result(PATIENCE_S) for end in ends)
    assert torch.equal(first, second)


@pytest.mark.extended
def test_a_fast_learner_waits_for_a_slow_one_whose_rounds_are_still_merged(tmp_path: Path) -> None:
    method = gm.AsyncDiLoCo(
        inner_steps=2, local_steps="equal", outer_learning_rate=1.0, outer_momentum=0.0, delay=1
    )
    runs: list[Any] = []

    def wait_for_the_fast(run: Any) -> None:
        wait_until(lambda: runs and runs[0]._process.progress.rounds_completed == 3)

    with with_syncers(tmp_path, method, 2, 3) as (address, _), ThreadPoolExecutor(2) as threads:
        fast = threads.submit(learner, address, method, 0, 1, runs.append)
        slow = threads.submit(learner, address, method, 1, 2, wait_for_the_fast)
        for end in (fast, slow):  # the fast one has 6 steps of 1, the slow one also 6 of 2
            assert end.result(PATIENCE_S)[0].tolist() == [(94 + 82) / 2] * 3


@pytest.mark.extended
def test_the_syncer_hears_that_a_learner_is_done_and_a_newcomer_is_averaged(
    tmp_path: Path,
) -> None:
    method = gm.DecoupledDiLoCo(inner_steps=2, fragments=1, due_steps=0)
    has_joined = threading.Event()
    rounds = 20
    with (
        with_syncers(tmp_path, method, 1, rounds) as (address, (syncer,)),
        ThreadPoolExecutor(2) as pool,
    ):

        def pace(run: Any) -> None:
            if run.steps_completed == 0:
                wait_until(lambda: len(syncer._view.peers) == 3)
            has_joined.wait(1.0)

        def wait_for_the_first(run: Any) -> None:
            has_joined.set()
            wait_until(lambda: syncer._done._incarnations)
            time.sleep(0.005)

        first = pool.submit(learner, address, method, 0, 1, pace)
        wait_until(lambda: syncer._in_method)
        newcomer = pool.submit(learner, address, method, None, 1, wait_for_the_first)
        (one, _), (other, summary) = first.result(PATIENCE_S), newcomer.result(PATIENCE_S)
    assert torch.equal(one, other) and summary["worker"] == 2
    assert summary["failure"] is None


def test_a_budget_of_tokens_needs_each_steps_samples(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossamer.program.site.site_run.SiteRun.tokens", 1e6)
    run = gm.join("127.0.0.1:1", method=gm.DecoupledDiLoCo(), model=nn.Linear(2, 1))
    for given in ({}, {"num_samples": -1}):
        with pytest.raises(ConfigError, match=r"^run.step: decoupled_diloco .*num_samples="):
            run.step(0.0, **given)


def test_steps_without_samples_are_merged(tmp_path: Path) -> None:
    outer: dict[str, Any] = {"outer_learning_rate": 0.5, "outer_momentum": 0.0}
    method = gm.DecoupledDiLoCo(inner_steps=2, due_steps=0, waits=True, **outer)
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    with with_syncers(tmp_path, method, 1, 2) as (address, _):
        run = gm.join(address, method=method, model=model)
        with run:
            while not run.over:
                model.weight.data += 1
                run.step(0.0)
    assert model.weight.item() == pytest.approx(4 * 0.5)


def test_a_layout_is_sent_whole() -> None:
    model = nn.Sequential(nn.Embedding(3, 2), nn.Linear(2, 3)).to(torch.bfloat16)
    model[1].weight = model[0].weight
    layout = ParameterLayout.of(model)
    assert decode_layout(encode_layout(layout)) == layout
    for damaged in (encode_layout(layout)[:-1], encode_layout(ParameterLayout(layout.slots[1:]))):
        with pytest.raises(PayloadCorrupt, match="layout"):
            decode_layout(damaged)


KILLS = """
import os, signal, time
from pathlib import Path
import torch
import gossamer as gm

model = torch.nn.Linear(2, 1)
method = gm.DecoupledDiLoCo(inner_steps=2, fragments=1, due_steps=0)
with gm.join(method=method, model=model) as run:
    while not run.over:
        if run.worker == 1 and run.steps_completed >= 4 and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if run.worker == 1 and Path("killed").exists():
            Path("back").touch()
        for _ in range(200):  # slow until the other is back, or the run would end without it
            time.sleep(0.01)
            if run.worker == 1 or Path("back").exists():
                break
        model.bias.data -= 1 + run.worker
        run.step(0.0, num_samples=3)
"""


@pytest.mark.extended
@pytest.mark.processes
def test_launch_starts_the_syncer_and_a_killed_learner_returns(
    tmp_path: Path, warm_python: Path
) -> None:
    (tmp_path / "loop.py").write_text(KILLS)
    command = [sys.executable, "-m", "gossamer", "launch", "--workers", "2", "--rounds", "20"]
    command += ["--method", "decoupled_diloco:inner_steps=2,fragments=1,due_steps=0"]
    command += ["--out", "run", "--set", "network.deadline=60s", "--restarts", "1"]
    ended = subprocess.run(
        [*command, "--", "python", "loop.py"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
        timeout=PATIENCE_S,
    )
    assert ended.returncode == 0, ended.stderr
    run = tmp_path / "run"
    first, second = (load_file(run / f"worker-00{w}/model/model.safetensors") for w in range(2))
    assert torch.equal(first["bias"], second["bias"])
    summary = json.loads((run / "summary.json").read_text())
    assert (summary["rounds"], [lost["worker"] for lost in summary["lost"]]) == (20, [1])
    assert json.loads((run / "syncer-000/summary.json").read_text())["merges"] > 0
