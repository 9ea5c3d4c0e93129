"""An unedited Trainer's `save_steps` bounds what is lost if all processes end in a long round."""

import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from gossamer.core.files.checkpoint_folders import is_locked
from harnesses import lost_hosts
from harnesses.launching import PATIENCE_S
from harnesses.polling import wait_until
from harnesses.ssh_hosts import ACTIVATE, Command, missing, put, ssh_hosts
from harnesses.warm_python import COLD

pytestmark = [pytest.mark.extended, pytest.mark.processes]

SITES = 2
EXAMPLES = 160
SAVE_STEPS = 5
STEPS_BEFORE = 3 * SAVE_STEPS + 4  # of a site, in the round of the outage
LOST_MAX = SITES * (SAVE_STEPS + 3)  # a pause takes a moment, and sites are a step or two apart
TRAINER = f"""
import os, pathlib, sys, time, torch, transformers

root, slow_from = pathlib.Path(sys.argv[1]), int(sys.argv[2])

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.marks = torch.nn.Parameter(torch.zeros({EXAMPLES}, 320))  # as in `lost_hosts`

    def forward(self, example):
        with open(root / f"seen-{{os.getpid()}}", "a") as seen:
            print(example.item(), file=seen)
        is_slow = trainer.state.global_step >= slow_from and not (root / "resumed").exists()
        time.sleep(1.1 if is_slow else 0.05)
        return dict(loss=self.marks[example, -1].sum() + 1)

arguments = transformers.TrainingArguments(
    "out", per_device_train_batch_size=1, num_train_epochs=1, save_steps={SAVE_STEPS},
    optim="sgd", learning_rate=0.01, lr_scheduler_type="constant", report_to=[],
    disable_tqdm=True, use_cpu=True,
)
rows = [dict(example=number) for number in range({EXAMPLES})]
trainer = transformers.Trainer(Model(), arguments, None, rows)
trainer.train()
"""


def seen_in(root: Path) -> list[str]:
    return [word for path in root.glob("seen-*") for word in path.read_text().split()]


def words_of(root: Path, inner_steps: int, slow_from: int = 0) -> list[str]:
    method = f"--method=recommended:inner_steps={inner_steps}"
    return [method, "--attach", "--out=run", "--", COLD, "train.py", str(root), str(slow_from)]


def train_until(root: Path, launcher: Command, steps: int) -> None:
    wait_until(
        lambda: len(seen_in(root)) >= SITES * steps,
        launcher.log.read_text,
        running=[launcher.process],
        timeout_s=PATIENCE_S,
        pause_max_s=0.05,
    )


def check_resume(root: Path, work: Path, gossamer: Callable[..., Command]) -> None:
    (root / "resumed").touch()
    output = gossamer("launch", "--resume=run").output()
    assert lost_hosts.examples_in(work / "run/model") == EXAMPLES, output
    assert len(seen_in(root)) - EXAMPLES <= LOST_MAX, output
    assert "its checkpoint" in output


def kill_with_children(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        family = [psutil.Process(process.pid)]
        family += family[0].children(recursive=True)
        for number in signal.SIGSTOP, signal.SIGKILL:  # so that none sees another end
            for member in family:
                with suppress(psutil.NoSuchProcess):
                    member.send_signal(number)
        process.wait()


@pytest.fixture
def gossamer(tmp_path: Path) -> Iterator[Callable[..., Command]]:
    """Starts commands in `tmp_path`."""
    started: list[subprocess.Popen[bytes]] = []

    def start(*words: str) -> Command:
        log = tmp_path / f"command-{len(started)}.log"
        with log.open("wb") as file:
            process = subprocess.Popen(
                [COLD, "-m", "gossamer", *words],
                cwd=tmp_path,
                env=os.environ | {"OMP_NUM_THREADS": "1"},
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
            )
        started.append(process)
        return Command(process, log)

    yield start
    for process in started:
        kill_with_children(process)


@pytest.mark.parametrize(
    ("options", "inner_steps", "begin"),
    [
        pytest.param([], 80, 0, id="only_round"),
        pytest.param(["--rounds=1"], 80, 0, id="given_round", marks=pytest.mark.scheduled),
        pytest.param([], 40, 0, id="first_round", marks=pytest.mark.scheduled),
        pytest.param([], 40, 40, id="last_round", marks=pytest.mark.scheduled),
    ],
)
def test_a_killed_run_resumes_from_near_the_trainers_last_save(
    tmp_path: Path,
    gossamer: Callable[..., Command],
    options: list[str],
    inner_steps: int,
    begin: int,
) -> None:
    put(tmp_path, {"train.py": TRAINER})
    words = words_of(tmp_path, inner_steps, begin)
    launcher = gossamer("launch", f"--workers={SITES}", *options, *words)
    train_until(tmp_path, launcher, begin + STEPS_BEFORE)
    kill_with_children(launcher.process)
    wait_until(lambda: not any(map(is_locked, tmp_path.glob("run/*-0*"))))
    check_resume(tmp_path, tmp_path, gossamer)


@pytest.mark.skipif(bool(missing()), reason=str(missing()))
@pytest.mark.scheduled
def test_a_second_ctrl_c_over_ssh_loses_no_more(tmp_path: Path) -> None:
    with ssh_hosts(tmp_path) as hosts:
        lost_hosts.check_namespace(hosts)
        put(hosts.work, {"train.py": TRAINER})
        addresses = ",".join(lost_hosts.address_of(hosts, name) for name in hosts.names[:SITES])
        words = [f"--hosts={addresses}", *ACTIVATE, *words_of(tmp_path, 80)]
        launcher = hosts.gossamer("launch", *words)
        train_until(tmp_path, launcher, STEPS_BEFORE)
        launcher.process.send_signal(signal.SIGINT)
        launcher.wait_for("a second Ctrl-C")
        launcher.process.send_signal(signal.SIGINT)
        launcher.output(130)
        assert len(seen_in(tmp_path)) < EXAMPLES / 2
        check_resume(tmp_path, hosts.work, hosts.gossamer)
