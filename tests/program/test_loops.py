"""Hugging Face models in the training loops of the examples: killed, back, saved and reported."""

import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from subprocess import Popen
from threading import Event
from unittest.mock import patch

import pytest
import torch

import gossamer as gm
from gossamer import cli
from gossamer.cluster.model.averaging import read_vectors
from gossamer.methods import build_method
from gossamer.report.run_folder import RunFolder
from harnesses.joining import PATIENCE_S, coordinator
from harnesses.loops import IMPORTED, fork, found_in, run_example, run_trainer, write_text
from harnesses.polling import wait_until
from harnesses.warm_python import also_importing

pytestmark = pytest.mark.extended


@pytest.fixture(scope="module", autouse=True)
def _python_with_trainers() -> Iterator[None]:
    with also_importing(*IMPORTED) as python, patch("sys.executable", python):
        yield


def start_and_kill(
    address: str, folder: Path, ways: Sequence[str], has_donor: Event
) -> list[Popen[bytes]]:
    """Start a worker in each way; kill the second after 2 rounds, and start it again."""
    logs = [folder / f"{place}.txt" for place in range(len(ways))]
    started = [
        fork(run_example, way, address, folder, log=log)
        for way, log in zip(ways, logs, strict=True)
    ]
    wait_until(lambda: len(list(folder.glob("out/*/round-000002"))) == len(ways))
    started[1].kill()
    started[1].wait()
    started[1] = fork(run_example, ways[1], address, folder, log=logs[1])
    assert has_donor.wait(PATIENCE_S)  # or the others might finish without it
    (folder / "go").touch()
    return started


@pytest.mark.standard("ways0")
@pytest.mark.processes
@pytest.mark.parametrize("ways", [("trainer", "trainer"), ("loop", "accelerate", "fabric")])
def test_a_loop_trains_a_model_that_transformers_loads(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    ways: Sequence[str],
) -> None:
    """A worker that is killed comes back. All end with the same model."""
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    method, has_donor = gm.DiLoCo(inner_steps=4), Event()

    def hear(kind: str, fields: dict[str, object]) -> None:
        if kind == "entry" and fields["start"] == "donor" and fields["incarnation"] != 1:
            has_donor.set()

    with coordinator(tmp_path, method, workers=len(ways), rounds=8, listener=hear) as address:
        for process in start_and_kill(address, tmp_path, ways, has_donor):
            process.wait(PATIENCE_S)
    logs = [tmp_path / f"{place}.txt" for place in range(len(ways))]
    assert len({found_in(log, r"^held-out loss (\d\.\d+)$") for log in logs}) == 1
    text = tmp_path / "text.txt"
    fork(write_text, tmp_path / "out/worker-001/model", log=text).wait(PATIENCE_S)
    assert found_in(text, r"^written: (.*)").startswith("[40, 41, ")
    assert cli.run(["report", str(tmp_path / "out")]) == 0
    table = capsys.readouterr().out
    for worker in range(len(ways)):
        assert re.search(rf"worker {worker}, diloco +8 +\d\.\d+ +\d+\.\d% ", table), table
    assert "training" in table and (tmp_path / "out/report.html").is_file()


@pytest.mark.processes
def test_a_trainer_keeps_its_place_while_it_evaluates(tmp_path: Path) -> None:
    """It stops with the run, and its losses are the run's."""
    log, method = tmp_path / "log.txt", gm.DiLoCo(inner_steps=4)
    with coordinator(tmp_path, method, workers=1, rounds=3) as address:
        process = fork(run_trainer, address, tmp_path, False, log=log)
        process.wait(PATIENCE_S)
    told = log.read_text()
    assert process.returncode == 0, told
    announced = re.findall(r"^evaluates (.*)$", told, re.MULTILINE)
    assert announced == ["evaluation", "evaluation", "the Trainer's last evaluation and save"]
    losses = [float(loss) for loss in re.findall(r"^loss (.*)$", told, re.MULTILINE)]
    rounds = RunFolder(tmp_path / "worker-000").events("round")
    assert [event["train_loss"] for event in rounds] == pytest.approx(losses, rel=1e-3)
    assert rounds[-1]["totals"]["samples"] == 12 * 4 * 8  # tokens


@pytest.mark.scheduled
@pytest.mark.processes
def test_trainers_end_gossip_with_the_mean_of_their_models(tmp_path: Path) -> None:
    logs = [tmp_path / f"{place}.txt" for place in range(3)]
    method = build_method("factored_gossip", {"inner_steps": 4})
    with coordinator(tmp_path, method, workers=3, rounds=2) as address:
        started = [
            fork(run_trainer, address, tmp_path, False, False, method.name, log=log) for log in logs
        ]
        for process, log in zip(started, logs, strict=True):
            process.wait(PATIENCE_S)
            assert process.returncode == 0, log.read_text()
    folders = sorted(tmp_path.glob("worker-*"))
    own = torch.stack([read_vectors(f / "round-000002/worker.safetensors")[0] for f in folders])
    assert (own - own.mean(0)).abs().max() > 1e-5
    for folder, log in zip(folders, logs, strict=True):
        final = read_vectors(folder / "final.safetensors")[0]
        assert torch.allclose(final, own.mean(0), rtol=0, atol=5e-7)
        held = float(found_in(log, r"^holds (.*)$"))
        assert held == pytest.approx(final.double().sum().item(), rel=1e-12)


@pytest.mark.processes
def test_a_trainer_that_fails_leaves_the_run(tmp_path: Path) -> None:
    """Its program ends, and another has the place. It does the rest of the run on other batches."""
    log, later, method = tmp_path / "log.txt", tmp_path / "later.txt", gm.DiLoCo(inner_steps=4)
    with coordinator(tmp_path, method, workers=1, rounds=3) as address:
        process = fork(run_trainer, address, tmp_path, True, log=log)
        process.wait(PATIENCE_S)
        assert process.returncode == 1 and "ZeroDivisionError" in log.read_text()
        again = fork(run_trainer, address, tmp_path, False, log=later)
        again.wait(PATIENCE_S)
        assert again.returncode == 0, later.read_text()
    assert found_in(later, r"^ended after (.*)$") == "12 of 12"
    first_batch = r"^reads (.*)$"
    assert found_in(log, first_batch) != found_in(later, first_batch)


@pytest.mark.processes
def test_a_callback_that_is_added_to_a_trainer_sets_its_steps(tmp_path: Path) -> None:
    log = tmp_path / "log.txt"
    method = gm.DiLoCo(inner_steps=4)
    with coordinator(tmp_path, method, workers=1, rounds=3) as address:  # for `run.worker`
        process = fork(run_trainer, address, tmp_path, False, True, log=log)
        process.wait(PATIENCE_S)
    assert process.returncode == 0 and found_in(log, r"^ended after (.*)$") == "12 of 12"
