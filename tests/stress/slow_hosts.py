"""An unedited Trainer fine-tunes on three slow-linked hosts, one of which reboots.

    python tests/stress/slow_hosts.py    # as root, with openssh-server and rsync

It has a new head without a seed, evaluations, and `load_best_model_at_end`. Its validation data
favour a model from the middle of the run. All sites must end with that model, and with the score
that was recorded for it. No link may carry as many bytes as the model has in fp32 during the start,
the reboot or the end. Merges count too, but the model's way to the laptop does not.
"""

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from safetensors.torch import load_file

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

MBIT = 4
WIDTH = 1024
MODEL_BYTES = 4 * 4 * WIDTH * WIDTH
STEPS = 240
REBOOTED = "gpu2"
TRAIN = f"""
import json, os, pathlib, sys, time, torch, transformers

root, host = pathlib.Path(sys.argv[1]), os.environ["MY_HOST"]
torch.seed()  # so that no default makes the heads equal
data = torch.Generator().manual_seed(0)
features = torch.randn(16, {WIDTH}, generator=data) / 4

def rows(count, factor):
    causes = torch.randn(count, 16, generator=data)
    return [dict(x=x, labels=factor * y) for x, y in zip(causes @ features, causes[:, :4])]

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        pretrained = (torch.randn({WIDTH}, {WIDTH}, generator=data) / 32 for _ in range(4))
        self.body = torch.nn.ParameterList(pretrained)
        self.head = torch.nn.Linear({WIDTH}, 4)

    def forward(self, x, labels):
        for weight in self.body:
            x = x @ weight
        if self.training:
            with open(root / f"steps-{{host}}", "a") as steps:
                steps.write(".")
            time.sleep(2 if (root / "loading").exists() else 0.15)
        return dict(loss=(self.head(x) - labels).square().mean())

arguments = transformers.TrainingArguments(
    "out", per_device_train_batch_size=8, gradient_accumulation_steps=3, num_train_epochs=1,
    learning_rate=1.5e-6, optim="adamw_torch_fused", eval_strategy="steps", eval_steps=30,
    save_steps=30, save_total_limit=1, save_only_model=True, load_best_model_at_end=True,
    per_device_eval_batch_size=128, report_to=[], disable_tqdm=True, use_cpu=True,
)
model = Model()
trainer = transformers.Trainer(model, arguments, None, rows({24 * STEPS}, 1.0), rows(128, 0.5))
(root / "loading").unlink(missing_ok=True)
trainer.train()
losses = [entry["eval_loss"] for entry in trainer.state.log_history if "eval_loss" in entry]
result = dict(losses=losses, best=trainer.state.best_metric, loss=trainer.evaluate()["eval_loss"])
result["sums"] = {{name: p.double().sum().item() for name, p in model.named_parameters()}}
(root / f"result-{{host}}").write_text(json.dumps(result))
while not (root / "counted").exists():
    time.sleep(0.1)
"""


class Phases:
    """The most bytes that each host's link has carried in one direction, in each phase of a run."""

    def __init__(self, hosts: SshHosts, launcher: Command) -> None:
        self._hosts = hosts
        self._launcher = launcher
        self._counts = [[0, 0] for _ in NAMES]
        self._time_s = time.monotonic()
        self.models: dict[str, list[float]] = {}

    def wait(self, name: str, is_over: Callable[[], bool]) -> None:
        """Wait for a phase's end, and print its time and bytes."""
        launcher = self._launcher
        wait_until(
            is_over, launcher.log.read_text, running=[launcher.process], timeout_s=PATIENCE_S
        )
        counts = [self._count(index) for index in range(len(NAMES))]
        self.models[name] = [
            max(now[0] - then[0], now[1] - then[1]) / MODEL_BYTES
            for now, then in zip(counts, self._counts, strict=True)
        ]
        each = ", ".join(f"{share:.2f}" for share in self.models[name])
        print(
            f"{name}: {time.monotonic() - self._time_s:.0f} s; fp32 models by link: {each}",
            flush=True,
        )
        self._counts = counts
        self._time_s = time.monotonic()

    def _count(self, index: int) -> list[int]:
        files = [f"/sys/class/net/eth0/statistics/{way}_bytes" for way in ("tx", "rx")]
        printed = subprocess.check_output([*self._hosts.network.inside(index), "cat", *files])
        return [int(number) for number in printed.split()]


def train(hosts: SshHosts, *, reboots: bool) -> Phases:
    def steps(name: str = "*") -> int:
        return sum(path.stat().st_size for path in hosts.root.glob(f"steps-{name}"))

    def results() -> int:
        return len(list(hosts.root.glob("result-*")))

    check_namespace(hosts)
    put(hosts.work, {"train.py": TRAIN})
    addresses = ",".join(address_of(hosts, name) for name in NAMES)
    words = ["launch", f"--hosts={addresses}", "--attach", "--out=run", *ACTIVATE]
    python = warm_python.COLD  # a warm one has passed the `sitecustomize` of --attach
    launcher = hosts.gossamer(*words, "--", python, "train.py", str(hosts.root))
    phases = Phases(hosts, launcher)
    phases.wait("start", lambda: all(map(steps, NAMES)))
    if reboots:
        phases.wait("first steps", lambda: steps(REBOOTED) > STEPS // 5)
        (hosts.root / "loading").touch()  # the run must outlast the imports, also on a busy machine
        hosts.power_off(REBOOTED)
        before = steps(REBOOTED)
        hosts.boot(REBOOTED)
        phases.wait("reboot", lambda: steps(REBOOTED) > before or results() > 0)
        assert steps(REBOOTED) > before, f"{REBOOTED} has not returned before the run's end"
    phases.wait("steps", lambda: steps() >= len(NAMES) * STEPS or results() > 0)
    phases.wait("end", lambda: results() == len(NAMES))
    for index in range(len(NAMES)):  # the laptop's download is not the subject
        hosts.network.set_rate(index, 1000)
    (hosts.root / "counted").touch()
    launcher.output()
    return phases


def check_model(hosts: SshHosts) -> None:
    results = [json.loads((hosts.root / f"result-{name}").read_text()) for name in NAMES]
    first = results[0]
    curve = ", ".join(f"{loss:.4f}" for loss in first["losses"])
    print(f"held-out losses: {curve}; best {first['best']:.5f}; of the model {first['loss']:.5f}")
    assert first["loss"] < 0.9 * first["losses"][-1], "the best model is not an earlier one"
    assert first["loss"] < 0.25 / 2, "the model has not learnt"  # predicting zeros gives 0.25
    assert abs(first["loss"] / first["best"] - 1) < 0.01, "the model is not the evaluated one"
    assert all(result["sums"] == first["sums"] for result in results), "the sites' models differ"
    for name, weight in load_file(hosts.work / "run/model/model.safetensors").items():
        assert abs(weight.double().sum().item() - first["sums"][name]) < 1e-9, name


def main() -> None:
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("--undisturbed", action="store_true", help="let no host reboot")
    given = parser.parse_args()
    if reason := missing():
        sys.exit(reason)
    root = Path(tempfile.mkdtemp(prefix="slow-hosts-"))
    print(f"in {root}, which is kept after a failure", flush=True)
    with warm_python.also_importing("bokeh.resources") as python:
        sys.executable = python
        with ssh_hosts(root, mbit=MBIT) as hosts:
            phases = train(hosts, reboots=not given.undisturbed)
            check_model(hosts)
    for name in phases.models.keys() & {"start", "reboot", "end"}:
        assert max(phases.models[name]) < 1, f"a link has carried a whole model during the {name}"
    shutil.rmtree(root)


if __name__ == "__main__":
    main()
