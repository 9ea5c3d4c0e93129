"""Runs on disks that are small, or that something else fills.

    python tests/stress/small_disks.py                # as root, with openssh-server and rsync
    python tests/stress/small_disks.py filled --seeds 0-9

small    An unedited Trainer on three hosts, each with 32 bytes of disk for each parameter. One
         reboots. All end with the same trained model, which is also the laptop's.
tiny     The same with 3 bytes: the launch exits with 2 before any step.
turns    A loop on two hosts with 7 bytes, so that one checkpoint or the model fits. From the first
         checkpoint on, some host always has one or the model. Ctrl-C and a resume lose nothing.
filled   Two sites and their coordinator share a disk, which is filled at a random moment; with odd
         seeds again and again. The run ends with its model, or does so when it is resumed with
         room. No program sees an exception of a checkpoint, and nothing is restarted.
stopped  The same disk is filled, and Ctrl-C follows. No traceback is printed, and the run resumes.
killed   That disk has no room for the workers' optimizer states. All processes are killed, and
         the run resumes from the weights.
"""

import argparse
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import torch
from safetensors.torch import load_file

from gossamer.core.files.checkpoint_folders import is_locked

sys.path.insert(0, str(Path(__file__).parents[1]))
from harnesses import warm_python
from harnesses.lost_hosts import address_of, check_namespace
from harnesses.polling import wait_until
from harnesses.ssh_hosts import (
    ACTIVATE,
    NAMES,
    PATIENCE_S,
    Command,
    SshHosts,
    missing,
    put,
    ssh_hosts,
)

WIDTH = 1024
LAYERS = 6  # with fewer, 3 bytes for each parameter would not even hold a node's logs
PARAMETERS = LAYERS * WIDTH * WIDTH
STEPS = 120
REBOOTED = "gpu2"
TRAINER = f"""
import json, os, pathlib, sys, time, torch, transformers

root, host = pathlib.Path(sys.argv[1]), os.environ["MY_HOST"]
torch.manual_seed(0)
features = torch.randn(16, {WIDTH}) / 4

def rows(count):
    causes = torch.randn(count, 16)
    return [dict(x=x, labels=y) for x, y in zip(causes @ features, causes[:, :4])]

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        weights = (torch.randn({WIDTH}, {WIDTH}) / 32 for _ in range({LAYERS}))
        self.body = torch.nn.ParameterList(weights)

    def forward(self, x, labels):
        for weight in self.body:
            x = x @ weight
        if self.training:
            with open(root / f"steps-{{host}}", "a") as steps:
                steps.write(".")
            time.sleep(3 if (root / "loading").exists() else 0.15)
        return dict(loss=(x[:, :4] - labels).square().mean())

arguments = transformers.TrainingArguments(
    "out", per_device_train_batch_size=8, gradient_accumulation_steps=3, num_train_epochs=1,
    learning_rate=2e-5, optim="adamw_torch_fused", per_device_eval_batch_size=128, report_to=[],
    disable_tqdm=True, use_cpu=True,
)
model = Model()
trainer = transformers.Trainer(model, arguments, None, rows({24 * STEPS}), rows(128))
(root / "loading").unlink(missing_ok=True)
trainer.train()
trainer.save_model()
result = dict(loss=trainer.evaluate()["eval_loss"])
result["sums"] = {{name: p.double().sum().item() for name, p in model.named_parameters()}}
(root / f"result-{{host}}").write_text(json.dumps(result))
"""

LOOP_STEPS = 90
LOOP = f"""
import pathlib, sys, time, torch, gossamer as gm

model = torch.nn.ParameterDict(dict(weight=torch.zeros({WIDTH}, {WIDTH})))
optimizer = torch.optim.AdamW(model.parameters(), 0.05, (0.5, 0.9), weight_decay=0, fused=True)
run = gm.join(model=model, optimizer=optimizer)
for step in run.steps({LOOP_STEPS}):
    pathlib.Path(sys.argv[1], f"step-{{step}}").touch()
    model["weight"].grad = model["weight"].detach() - 1  # of half the squared distance from 1
    optimizer.step()
    time.sleep(0.05)
    run.step(model["weight"].grad[0, 0].square())
"""
TURNS_ROWS = 8 * WIDTH
LOOP_DISK_BYTES = 400 * WIDTH * WIDTH


@contextmanager
def mounted(folder: Path, size: int) -> Iterator[Path]:
    folder.mkdir(parents=True)
    options = f"size={size},mode=700"
    subprocess.run(["mount", "-t", "tmpfs", "-o", options, "tmpfs", folder], check=True)
    try:
        yield folder
    finally:
        subprocess.run(["umount", "-l", folder], check=True)


# ------------------------------------------------------------------------------------- small disks


@contextmanager
def trainers(root: Path, bytes_per_parameter: int) -> Iterator[tuple[SshHosts, Command]]:
    """Yield three hosts with such disks, and the launcher of their Trainers."""
    with ExitStack() as stack:
        size = bytes_per_parameter * PARAMETERS
        disks = {name: stack.enter_context(mounted(root / "disks" / name, size)) for name in NAMES}
        hosts = stack.enter_context(ssh_hosts(root))
        for name, disk in disks.items():
            (root / name / "gossamer-runs").symlink_to(disk)
        check_namespace(hosts)
        put(hosts.work, {"train.py": TRAINER})
        addresses = ",".join(address_of(hosts, name) for name in NAMES)
        words = ["launch", f"--hosts={addresses}", "--attach", "--out=run", *ACTIVATE]
        python = warm_python.COLD  # a warm one has passed the `sitecustomize` of --attach
        yield hosts, hosts.gossamer(*words, "--", python, "train.py", str(root))


def small(root: Path) -> None:
    def steps() -> int:
        return sum(path.stat().st_size for path in root.glob(f"steps-{REBOOTED}"))

    with trainers(root, 32) as (hosts, launcher):
        fullest = dict.fromkeys(NAMES, 0)

        def wait(is_so: Callable[[], bool]) -> None:
            def look() -> bool:
                for name in NAMES:
                    fullest[name] = max(
                        fullest[name], shutil.disk_usage(root / "disks" / name).used
                    )
                return is_so() or launcher.process.poll() is not None

            wait_until(look, launcher.log.read_text, timeout_s=PATIENCE_S, pause_max_s=0.1)

        wait(lambda: steps() > STEPS // 3)
        (root / "loading").touch()  # the run must outlast the imports, also on a busy machine
        hosts.power_off(REBOOTED)
        before = steps()
        hosts.boot(REBOOTED)
        wait(lambda: False)
        output = launcher.output()
        assert steps() > before, f"{REBOOTED} has not returned before the run's end"
        assert "Traceback" not in output and "error: " not in output, output
        results = [json.loads((root / f"result-{name}").read_text()) for name in NAMES]
        first = results[0]
        assert first["loss"] < 0.1, first["loss"]  # predicting zeros gives 1
        assert all(result["sums"] == first["sums"] for result in results), "the models differ"
        weights = load_file(hosts.work / "run/model/model.safetensors")
        assert weights.keys() == first["sums"].keys()
        for name, weight in weights.items():
            assert abs(weight.double().sum().item() - first["sums"][name]) < 1e-9, name
    print(next(line for line in output.splitlines() if "room is reserved" in line))
    used = ", ".join(f"{size / PARAMETERS:.1f}" for size in fullest.values())
    print(f"small: held-out loss {first['loss']:.4f}; most bytes used for each parameter: {used}")


def tiny(root: Path) -> None:
    with trainers(root, 3) as (_, launcher):
        output = launcher.output(2)
    assert not list(root.glob("steps-*")), "a step was trained"
    assert "needs at least" in output and "restarting" not in output, output
    print(f"tiny: {output.splitlines()[-1]}")


def turns(root: Path) -> None:
    names = NAMES[:2]
    with ExitStack() as stack:
        size = 7 * TURNS_ROWS * WIDTH
        disks = [stack.enter_context(mounted(root / "disks" / name, size)) for name in names]
        hosts = stack.enter_context(ssh_hosts(root))
        for name, disk in zip(names, disks, strict=True):
            (root / name / "gossamer-runs").symlink_to(disk)
        check_namespace(hosts)
        program = LOOP.replace(f"zeros({WIDTH},", f"zeros({TURNS_ROWS},")
        slow_write = "model.register_state_dict_pre_hook(lambda *_: time.sleep(1))"
        put(hosts.work, {"train.py": program.replace("run = ", f"{slow_write}\nrun = ")})
        looks: list[int] = []  # how many hosts have a checkpoint or the model

        def watch(launcher: Command, is_over: Callable[[], bool]) -> None:
            while launcher.process.poll() is None and not is_over():
                # Twice, as one host may have saved and the other removed between two glances.
                looks.append(max(sum(map(_has_weights, disks)) for _ in range(2)))
                time.sleep(0.002)

        addresses = ",".join(address_of(hosts, name) for name in names)
        words = ["launch", f"--hosts={addresses}", "--out=run", *ACTIVATE]
        words += ["--method=recommended:inner_steps=10", "--", "python", "train.py", str(root)]
        launcher = hosts.gossamer(*words)
        watch(launcher, lambda: len([*root.glob("step-*")]) > LOOP_STEPS // 2)
        launcher.process.send_signal(signal.SIGINT)
        watch(launcher, lambda: False)
        assert "weights-only checkpoints of the worker" in launcher.output(130)
        for step in root.glob("step-*"):
            step.unlink()
        launcher = hosts.gossamer("launch", "--resume=run")
        watch(launcher, lambda: False)
        assert "goes on without it" not in launcher.output()
        first = min(int(path.name.removeprefix("step-")) for path in root.glob("step-*"))
        assert first >= LOOP_STEPS // 2, f"the run has gone back to step {first}"
        weight = load_file(hosts.work / "run/model/model.safetensors")["weight"]
        assert torch.allclose(weight, torch.ones_like(weight), atol=0.2), weight
    counts = Counter(looks[looks.index(len(names)) :])
    assert counts[1] and not counts[0], counts
    print(f"turns: in {counts.total()} looks, {counts[1]} found one host with weights, 0 none")


def _has_weights(disk: Path) -> bool:
    whole = ("round-??????/worker.safetensors", "model/model.safetensors")
    return any(any(disk.glob(f"*/*/site-?/run/worker-00?/{name}")) for name in whole)


# ------------------------------------------------------------------------------------ filled disks


class LocalRun:
    """Two sites of `LOOP` under `gossamer launch`, whose folder is on a disk of its own."""

    def __init__(self, root: Path, disk: Path) -> None:
        self._root = root
        self._filler = disk / "filler"
        self._out = disk / "run"
        put(root, {"train.py": LOOP})

    def launch(self, *, resumes: bool = False) -> Command:
        log = self._root / ("resumed.log" if resumes else "launched.log")
        program = [sys.executable, "train.py", str(self._root)]
        words = [f"--out={self._out}", "--workers=2", "--", *program]
        if resumes:
            words = [f"--resume={self._out}"]
        with log.open("wb") as file:
            process = subprocess.Popen(
                [sys.executable, "-m", "gossamer", "launch", *words],
                cwd=self._root,
                env=os.environ | {"OMP_NUM_THREADS": "1"},
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
            )
        return Command(process, log)

    def await_step(self, launcher: Command, step: int) -> None:
        def is_reached() -> bool:
            steps = (int(path.name.removeprefix("step-")) for path in self._root.glob("step-*"))
            return max(steps, default=-1) >= step or launcher.process.poll() is not None

        wait_until(is_reached, launcher.log.read_text, timeout_s=PATIENCE_S, pause_max_s=0.02)

    def fill(self) -> None:
        with suppress(OSError), self._filler.open("ab", buffering=0) as file:
            while True:
                file.write(bytes(1 << 20))

    def finish(self, launcher: Command, *, keeps_filling: bool) -> str:
        """Wait for the end, resume the run if it has no model, check that, and say how it went."""
        deadline_s = time.monotonic() + PATIENCE_S
        while launcher.process.poll() is None and time.monotonic() < deadline_s:
            if keeps_filling:
                self.fill()
            time.sleep(0.01)
        code = launcher.process.returncode
        output = launcher.output(code)
        assert "Traceback" not in output and "restarting" not in output, output
        how = "it has ended with its model"
        if code:
            how = f"exit code {code}, and then it has resumed"
            self._filler.unlink(missing_ok=True)
            self.launch(resumes=True).output()
        weight = load_file(self._out / "model/model.safetensors")["weight"]
        assert torch.allclose(weight, torch.ones(WIDTH, WIDTH), atol=0.2), weight
        return how


def filled(root: Path, seed: int) -> None:
    draw = random.Random(seed)
    step = min(draw.randrange(LOOP_STEPS * 5 // 4), LOOP_STEPS - 4)  # a quarter are at the end
    with mounted(root / "disk", LOOP_DISK_BYTES) as disk:
        run = LocalRun(root, disk)
        launcher = run.launch()
        run.await_step(launcher, step)
        time.sleep(draw.random())
        run.fill()
        how = run.finish(launcher, keeps_filling=seed % 2 == 1)
    print(f"filled, seed {seed}, after step {step}: {how}", flush=True)


def stopped(root: Path) -> None:
    with mounted(root / "disk", LOOP_DISK_BYTES) as disk:
        run = LocalRun(root, disk)
        launcher = run.launch()
        run.await_step(launcher, LOOP_STEPS // 2)
        run.fill()
        launcher.process.send_signal(signal.SIGINT)
        print(f"stopped: {run.finish(launcher, keeps_filling=True)}")


def killed(root: Path) -> None:
    with mounted(root / "disk", 60 * WIDTH * WIDTH) as disk:
        run = LocalRun(root, disk)
        launcher = run.launch()
        run.await_step(launcher, LOOP_STEPS * 5 // 6)
        launcher.process.kill()
        assert "weights-only checkpoints of the worker" in launcher.output(-signal.SIGKILL)
        wait_until(lambda: not any(map(is_locked, disk.glob("run/*-0*"))))
        (root / "step-0").unlink()
        run.finish(launcher, keeps_filling=False)
    assert not (root / "step-0").exists(), "the run has begun again"
    print("killed: it has resumed from the weights")


def main() -> None:
    whole = {"small": small, "tiny": tiny, "turns": turns, "stopped": stopped, "killed": killed}
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("scenarios", nargs="*", default=[*whole, "filled"])
    parser.add_argument("--seeds", default="0-9", help="of `filled`, as FIRST-LAST")
    parser.add_argument("--keep", action="store_true", help="keep the logs")
    given = parser.parse_args()
    if reason := missing():
        sys.exit(reason)
    first, _, last = given.seeds.partition("-")
    root = Path(tempfile.mkdtemp(prefix="small-disks-"))
    print(f"in {root}, which is kept after a failure", flush=True)
    with warm_python.also_importing("bokeh.resources") as python:
        sys.executable = python
        for name in given.scenarios:
            if name in whole:
                whole[name](root / name)
            else:
                for seed in range(int(first), int(last or first) + 1):
                    filled(root / f"filled-{seed}", seed)
    if not given.keep:
        shutil.rmtree(root)


if __name__ == "__main__":
    main()
