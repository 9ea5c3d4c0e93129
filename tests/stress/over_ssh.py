"""`launch --hosts` fine-tunes a pretrained model, and survives failures.

    python tests/stress/over_ssh.py [SCENARIO ...]    # as root, with openssh-server, rsync, tcsh

The three hosts are those of `harnesses/ssh_hosts.py`. Each scenario checks the model that arrives
on the laptop, and that no process is left. If a check fails, the hosts' files are kept.
`rented` downloads wheels, and needs this version of Python in /usr/local/bin or /usr/bin.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from datetime import datetime
from itertools import pairwise
from pathlib import Path

from safetensors.torch import load_file
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from gossamer.launch.ssh.supplies import own_wheel

sys.path.insert(0, str(Path(__file__).parents[1]))
from harnesses.polling import wait_until
from harnesses.ssh_hosts import (
    ACTIVATE,
    FIRST_ADDRESS,
    NAMES,
    PATIENCE_S,
    TENANT,
    Command,
    SshHosts,
    installed_for,
    missing,
    put,
    python_with,
    ssh_hosts,
)

MODEL = "google/bert_uncased_L-2_H-128_A-2"
TRAIN = """
import os, sys, time
from transformers import AutoModelForSequenceClassification, AutoTokenizer
from transformers import Trainer, TrainingArguments

WORDS = ["good", "bad"]
model = AutoModelForSequenceClassification.from_pretrained("base")
tokenizer = AutoTokenizer.from_pretrained("base")
model.register_forward_hook(lambda *_: time.sleep(0.7 * os.path.exists(sys.argv[1])))
numbers = range(int(sys.argv[2]))
rows = [{**tokenizer(f"film {n} is {WORDS[n % 2]}"), "label": n % 2} for n in numbers]
arguments = TrainingArguments(
    "output", learning_rate=3e-4, num_train_epochs=1, per_device_train_batch_size=4,
    disable_tqdm=True, report_to=[], use_cpu=True,
)
trainer = Trainer(model, arguments, train_dataset=rows, processing_class=tokenizer)
trainer.train()
trainer.save_model()
"""
LOOP = """
import os, sys, time, torch, gossamer as gm

model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with gm.join(model=model, optimizer=optimizer) as run:
    print("begins at round", run.rounds_completed, "with", model.weight.item())
    while not run.over:
        assert not os.path.exists(os.path.expanduser("~/broken")), "a broken GPU"
        time.sleep(0.1 if os.path.exists(sys.argv[1]) else 0.005)
        optimizer.zero_grad()
        loss = (model.weight - 5).square().sum()
        loss.backward()
        optimizer.step()
        run.step(loss)
"""
BUSY_LINK = """
import time, torch, gossamer as gm

model = torch.nn.Linear(2000, 2000)
optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
for parameter in model.parameters():
    parameter.grad = torch.randn_like(parameter)
with gm.join(model=model, optimizer=optimizer) as run:
    while not run.over:
        time.sleep(0.05)
        optimizer.step()
        run.step(torch.ones(()))
"""
UNSEEDED = """
import time, torch, gossamer as gm

torch.seed()
model = torch.nn.Linear(1500, 1500)
with gm.join(model=model) as run:
    while run.step(torch.ones(())):
        time.sleep(0.3)
"""
LINKS = {"tunnel_speed": {"mbit": 200, "round_trip_s": 0.1}, "slow_tunnel": {"mbit": 1}}
LAUNCH = ("launch", "--hosts", ",".join(NAMES), *ACTIVATE)


def trainer(hosts: SshHosts, examples: int) -> list[str]:
    """Put the script and the pretrained model into the working folder; return the command's end."""
    for kind in (AutoModelForSequenceClassification, AutoTokenizer):
        kind.from_pretrained(MODEL).save_pretrained(hosts.work / "base")
    (hosts.work / "train.py").write_text(TRAIN)
    return ["--attach", "--", "python", "train.py", str(hosts.root / "slow"), str(examples)]


def slow_loop(hosts: SshHosts) -> list[str]:
    (hosts.work / "train.py").write_text(LOOP)
    (hosts.root / "slow").touch()
    return ["--out=run", "--rounds=100", "--", "python", "train.py", str(hosts.root / "slow")]


def labels(folder: Path) -> list[int]:
    model = AutoModelForSequenceClassification.from_pretrained(folder)
    texts = AutoTokenizer.from_pretrained(folder)(["it is good", "it is bad"], return_tensors="pt")
    return model(**texts).logits.argmax(1).tolist()


def saved_round(hosts: SshHosts, name: str) -> int:
    found = (hosts.root / name).glob("gossamer-runs/*/*/site-*/run/worker-*/round-??????")
    return max((int(path.name[-6:]) for path in found), default=0)


def trains_on(hosts: SshHosts, name: str, *launchers: Command) -> None:
    """Wait until a host has saved a further round."""
    before, running = saved_round(hosts, name), [each.process for each in launchers]
    wait_until(
        lambda: saved_round(hosts, name) > before,
        name,
        running=running,
        timeout_s=PATIENCE_S,
        pause_max_s=1,
    )


def ctrl_c(launcher: Command) -> str:
    os.killpg(launcher.process.pid, signal.SIGINT)
    return launcher.output(130)


def two_experiments(hosts: SshHosts) -> None:
    """After an edit the same command trains a second model, and sends no weights again."""
    words = [*LAUNCH, *trainer(hosts, 1200)]
    print(output := hosts.gossamer(*words).output())
    assert sum(not re.search(r" [|·] |wait", line) for line in output.splitlines()) <= 24
    (hosts.work / "train.py").write_text(TRAIN.replace('"good", "bad"', '"bad", "good"'))
    counter = ("cat", "/sys/class/net/br0/statistics/tx_bytes")
    before = int(hosts.run(*counter).output())
    hosts.gossamer(*words).output()
    assert int(hosts.run(*counter).output()) - before < 10**7  # the model has 17 MB
    for run, expected in (("my-work-1", [0, 1]), ("my-work-2", [1, 0])):
        assert labels(hosts.work / "runs" / run / "model") == expected
        assert labels(hosts.work / "runs" / run / "files/output") == expected


def failures(hosts: SshHosts) -> None:
    """An unreachable host, a killed launcher, two reboots, and Ctrl-C."""
    words = [*LAUNCH, "--out=run", *trainer(hosts, 5400)]
    hosts.network.cut(1)
    output = hosts.gossamer(*words).output(2)
    assert "gpu2: no SSH connection" in output, output
    hosts.wait_until_idle()
    hosts.network.restore(1)

    (hosts.root / "slow").touch()
    trains_on(hosts, "gpu2", hosts.gossamer(*words))
    hosts.power_off("laptop")
    trains_on(hosts, "gpu2")
    launcher = hosts.gossamer("launch", "--resume=run")
    launcher.wait_for("round")
    saved = {}
    for name in ("gpu2", "gpu1"):
        saved[name] = saved_round(hosts, name)
        hosts.power_off(name)
        launcher.wait_for(f"{name}: no SSH connection")
        hosts.boot(name)
        launcher.wait_for(f"{name}: was killed or has rebooted")
        trains_on(hosts, name, launcher)
    print(ctrl_c(launcher))
    hosts.wait_until_idle()
    stopped_at = min(saved_round(hosts, name) for name in NAMES)

    (hosts.root / "slow").unlink()
    (hosts.work / "train.py").write_text(TRAIN + "print('the new code')")
    output = hosts.gossamer("launch", "--resume=run").output()
    print(output)
    logs = [log.read_text() for log in hosts.work.glob("run/site-*/console.log")]
    assert sum("the new code" in log for log in logs) == len(NAMES)
    assert labels(hosts.work / "run/model") == [0, 1]
    for index, name in enumerate(NAMES):
        lines = (hosts.work / f"run/worker-00{index}/metrics.jsonl").read_text().splitlines()
        events = list(map(json.loads, lines))
        kept = [event for event in events if event["kind"] in ("start", "round")]
        pairs = (pair for pair in pairwise(kept) if pair[0]["kind"] == "start")
        firsts = [then["round"] for _, then in pairs if then["kind"] == "round"]  # of each process
        print(f"{name}: began with the rounds {firsts}; saved {saved}, and at Ctrl-C {stopped_at}")
        assert firsts[-1] > stopped_at > 2
        assert name not in saved or firsts[1] > saved[name]


def lost_connections(hosts: SshHosts) -> None:
    """The laptop is offline while a host fails for good; at Ctrl-C another host is unreachable."""
    words = ["launch", "--hosts=gpu3,gpu2,gpu1", *ACTIVATE, "--restarts=0", *slow_loop(hosts)]
    trains_on(hosts, "gpu2", launcher := hosts.gossamer(*words))
    for index in (1, 2):
        hosts.hide_from_laptop(index)
    launcher.wait_for("The launcher keeps trying", times=3)
    (hosts.root / "gpu2/broken").touch()
    wait_until(lambda: list(hosts.root.glob("gpu2/gossamer-runs/*/*/*/exit")), timeout_s=PATIENCE_S)
    trains_on(hosts, "gpu1", launcher)
    hosts.show_to_laptop(1)  # the coordinator's host follows later
    launcher.wait_for("gpu2 | error: ")
    trains_on(hosts, "gpu1", launcher)
    hosts.show_to_laptop(2)
    launcher.wait_for("connected again", times=3)
    launcher.wait_for("warning: gpu2: worker")
    trains_on(hosts, "gpu1", launcher)

    saved = {name: saved_round(hosts, name) for name in NAMES}
    hosts.power_off("gpu1")
    print(output := ctrl_c(launcher))
    assert "the run was stopped, except on gpu1" in output
    hosts.wait_until_idle()
    hosts.boot("gpu1")
    for name in ("gpu2/broken", "slow"):
        (hosts.root / name).unlink()
    output = hosts.gossamer("launch", "--resume=run", "--verbose").output()  # each host's lines
    for name in NAMES:
        ((begun, weight),) = re.findall(rf"{name} \| begins at round (\d+) with (\S+)", output)
        assert int(begun) >= saved[name] > 0 and float(weight) > 1, output
    assert abs(load_file(hosts.work / "run/model/model.safetensors")["weight"] - 5) < 0.1


def commands(hosts: SshHosts) -> None:
    """The other commands work through SSH alone, and the run ends while no launcher is there."""
    launcher = hosts.gossamer(*LAUNCH, "--restarts=0", *slow_loop(hosts))
    trains_on(hosts, "gpu2", launcher)
    assert "gpu3" in hosts.gossamer("status", "run").output()
    assert "stop run" in hosts.gossamer("launch", "--resume=run", "--rounds=200").output(2)
    hosts.gossamer("export", "run", "--out=early").output()
    assert load_file(hosts.work / "early/model.safetensors")["weight"] > 0.5
    page = hosts.gossamer("watch", "run", "--port=8000")
    page.wait_for("Ctrl-C")
    get = "import sys, urllib.request as u; opener = u.build_opener(u.ProxyHandler({}))\n"
    get += "print(opener.open(sys.argv[1]).read())"
    url = re.findall(r"http://\S+", page.log.read_text())[0]
    assert "gpu3" in hosts.run(sys.executable, "-c", get, url).output()
    page.process.kill()
    hosts.gossamer("drain", "run", "gpu3").output()
    (hosts.root / "gpu2/broken").touch()
    launcher.wait_for("warning: gpu2: ")
    # A drained site's command ends after its syncer, and so later than its worker.
    wait_until(lambda: "train.py" not in str(hosts.processes("gpu3")), timeout_s=120)
    trains_on(hosts, "gpu1", launcher)
    hosts.gossamer("stop", "run").output()
    print(launcher.output(130))
    hosts.gossamer("export", "run", "--out=stopped").output()

    (hosts.root / "gpu2/broken").unlink()
    trains_on(hosts, "gpu2", hosts.gossamer("launch", "--resume=run"))
    hosts.power_off("laptop")
    (hosts.root / "slow").unlink()
    hosts.wait_until_idle()
    assert "has finished" in hosts.gossamer("status", "run").output()
    hosts.gossamer("launch", "--resume=run").output()
    for name in NAMES:
        hosts.power_off(name)
    hosts.gossamer("export", "run").output()
    for folder in ("stopped", "run/model", "run/export"):
        assert abs(load_file(hosts.work / folder / "model.safetensors")["weight"] - 5) < 0.5


def other_hosts(hosts: SshHosts) -> None:
    """A run loses its first host for good, and later moves to hosts that have none of its files."""
    launcher = hosts.gossamer(*LAUNCH, *slow_loop(hosts))
    trains_on(hosts, "gpu2", launcher)
    for name in ("laptop", "gpu1"):
        hosts.power_off(name)
    for names in ("gpu2", "gpu3,localhost"):
        saved, first = saved_round(hosts, "gpu2"), names.split(",")[0]
        launcher = hosts.gossamer("launch", "--resume=run", f"--hosts={names}")
        launcher.wait_for(" | begins at round")
        trains_on(hosts, first, launcher)
        if names == "gpu2":
            output = ctrl_c(launcher)
        else:
            (hosts.root / "slow").unlink()
            output = launcher.output()
        print(output)
        for begun, weight in re.findall(r"\| begins at round (\d+) with (\S+)", output):
            assert int(begun) >= saved and float(weight) > 1
    assert abs(load_file(hosts.work / "run/model/model.safetensors")["weight"] - 5) < 0.1


def bad_starts(hosts: SshHosts) -> None:
    """A wrong address, a used port, an early Ctrl-C, and a program that fails on one host."""
    words = slow_loop(hosts)
    output = hosts.gossamer(*LAUNCH, "--coordinator=10.78.0.2", *words).output(2)
    assert "gpu3: cannot reach gpu1 at 10.78.0.2:7700" in output, output
    output = hosts.gossamer(*LAUNCH, f"--coordinator={FIRST_ADDRESS}:2222", *words).output(2)
    assert "gpu1: port 2222 is not free" in output, output
    (hosts.work / "train.py").write_text(
        "import os\nif os.environ['MY_HOST'] == 'gpu2': typo" + LOOP
    )
    launcher = hosts.gossamer(*LAUNCH, *words)
    launcher.wait_for("Ctrl-C stops it")
    print(ctrl_c(launcher))
    hosts.wait_until_idle()
    print(output := hosts.gossamer("launch", "--resume=run").output(3))
    assert re.search("error: gpu2: .*NameError", output)


def recipe(hosts: SshHosts) -> None:
    """A recipe with its own text trains on hosts that share a home, one of them named twice."""
    hosts.power_off("gpu2")
    hosts.boot("gpu2", home="gpu3")
    shutil.copy(Path(__file__).parents[2] / "ARCHITECTURE.md", hosts.work / "text.txt")
    shutil.copy(next(Path(__file__).parents[2].glob("src/**/cluster.toml")), hosts.work / "my.toml")
    words = ["my.toml", "--hosts=gpu2,gpu3,gpu3", "--set=task.data=text.txt", "--out=run"]
    print(hosts.gossamer("launch", *words, "--rounds=2", *ACTIVATE).output())
    print(hosts.gossamer("launch", "--resume=run", "--rounds=3").output())
    shutil.rmtree(hosts.root / "gpu3/gossamer-runs")
    exported = json.loads(hosts.gossamer("export", "run", "--json").output())
    assert (exported["round"], exported["workers"]) == (3, [0, 1, 2])
    files = [hosts.work / "run" / name / "model.safetensors" for name in ("model", "export")]
    assert files[0].read_bytes() == files[1].read_bytes()


def side_by_side(hosts: SshHosts) -> None:
    """Two runs share a host that has tcsh and forbids forwarding; each keeps its own code."""
    hosts.power_off("gpu2")
    hosts.boot("gpu2", 'ForceCommand=tcsh -c "$SSH_ORIGINAL_COMMAND"', "AllowTcpForwarding=no")
    words = ["launch", "--hosts=gpu2", "--method=local_sgd:inner_steps=30", *ACTIVATE]
    words += slow_loop(hosts)[1:]
    first = hosts.gossamer(*words)
    first.wait_for("Ctrl-C stops it")
    (hosts.work / "train.py").write_text(LOOP.replace("- 5", "- 7"))
    second = hosts.gossamer(*words)
    second.wait_for("begins at round")
    assert "my-work-2" in hosts.gossamer("status", "runs/my-work-2").output()
    (hosts.root / "slow").unlink()
    for launcher, run, target in ((first, "my-work-1", 5), (second, "my-work-2", 7)):
        print(launcher.output())
        model = load_file(hosts.work / "runs" / run / "model/model.safetensors")
        assert abs(model["weight"] - target) < 0.1
    assert "has finished" in hosts.gossamer("launch", "--resume=runs/my-work-1").output(2)


def rented(hosts: SshHosts) -> None:
    """`--setup` works on hosts that have only SSH, Python and PyTorch, without root."""
    own = installed_for(["pip", "torch"])
    needed = installed_for(["transformers", "accelerate", *own_wheel.requirements(["cluster"])])
    pins = [f"{name}=={needed[name].version}" for name in needed.keys() - own.keys()]
    download = [sys.executable, "-m", "pip", "download", "-qq", "--no-deps", *pins]
    subprocess.run([*download, "-d", hosts.root / "index"], check=True)
    index = f"[install]\nno-index = yes\ncompile = no\nfind-links = {hosts.root}/index"
    for name in NAMES:
        put(hosts.root / name, {".pip/pip.conf": index})
    hosts.add_tenant()
    program_name = f"python3.{sys.version_info.minor}"
    of_system = shutil.which(program_name, path="/usr/local/bin:/usr/bin")  # not in root's home
    assert of_system, f"install {program_name} for all users"
    hosts.rent(python_with(hosts.root / "python", own, of_system))
    program = trainer(hosts, 1200)
    (hosts.work / "base").rename(hosts.work / "data")
    script = "import os; assert os.getuid()" + TRAIN.replace('"base"', '"data"')
    put(hosts.work, {"requirements.txt": "transformers\naccelerate", ".gitignore": "data"})
    names = f"{TENANT}@gpu1,{TENANT}@gpu2,{TENANT}@{hosts.network.address(2)}:2222"
    words = ["launch", "--hosts", names, "--tunnel", "--setup", "pip install -r requirements.txt"]
    counter = ("cat", "/sys/class/net/br0/statistics/tx_bytes")
    for number, order in ((1, '"good", "bad"'), (2, '"bad", "good"')):
        put(hosts.work, {"train.py": script.replace('"good", "bad"', order)})
        before = int(hosts.run(*counter).output())
        print(output := hosts.gossamer(*words, "--data", "data", *program).output())
        sent = int(hosts.run(*counter).output()) - before
        setups = output.count("making the environment")
        print(
            f"experiment {number}: {setups} setups, {sent / 1e6:.1f} MB from the laptop", flush=True
        )
        assert (setups, sent < 10**7) == ((3, False) if number == 1 else (0, True))
        assert labels(hosts.work / f"runs/my-work-{number}/model") == [number - 1, 2 - number]
    assert not hosts.authorized_keys("gpu1").read_text()
    print(hosts.gossamer("runs").output(), hosts.gossamer("clean").output())


def growth(hosts: SshHosts) -> None:
    """A host joins by a tunnel; `stop` fetches the model of the run, and of its crash."""
    hosts.rent(Path(sys.executable).parent)
    words = ["launch", "--hosts=gpu2", "--tunnel", *ACTIVATE, *slow_loop(hosts)]
    trains_on(hosts, "gpu2", hosts.gossamer(*words))
    hosts.power_off("laptop")
    (hosts.work / "train.py").write_text("the next experiment")
    launcher = hosts.gossamer("launch", "--resume=run", "--hosts=gpu2,gpu3")
    trains_on(hosts, "gpu3", launcher)
    status = json.loads(hosts.gossamer("status", "run", "--json").output())
    assert {row["name"] for row in status["workers"]} == {"gpu2", "gpu3"}
    hosts.break_tunnel("gpu3")
    launcher.wait_for("the tunnel to the first host is down")
    trains_on(hosts, "gpu3", launcher)
    print(hosts.gossamer("stop", "run").output(), launcher.output(130), flush=True)
    assert "train.py" not in str([hosts.processes(name) for name in NAMES])
    assert not hosts.authorized_keys("gpu2").read_text()
    stopped = load_file(hosts.work / "run/model/model.safetensors")["weight"].item()
    assert abs(stopped - 5) < 1

    (hosts.work / "train.py").write_text(LOOP.replace("- 5", "- 50"))
    launcher = hosts.gossamer("launch", "--resume=run")
    for _ in range(3):
        trains_on(hosts, "gpu3", launcher)
    for name in ("laptop", "gpu2"):
        hosts.power_off(name)
    hosts.boot("gpu2")
    assert "crashed" in hosts.gossamer("runs").output()
    assert "stays" in hosts.gossamer("clean").output()
    assert not hosts.authorized_keys("gpu2").read_text()
    print(hosts.gossamer("stop", "run").output())
    assert load_file(hosts.work / "run/model/model.safetensors")["weight"] > stopped + 5
    assert "removed run" in hosts.gossamer("clean").output()


def merges_per_second(hosts: SshHosts, *options: str) -> float:
    words = ["launch", "--hosts=gpu2,gpu3", "--rounds=9999", "--verbose", *ACTIVATE, *options]
    launcher = hosts.gossamer(*words, "--", "python", "train.py")
    launcher.wait_for("· merge ", times=4)
    lines = re.findall(r"^(\S+ \S+) round .* merge (\d+) done", launcher.log.read_text(), re.M)
    for name in ("laptop", "gpu2", "gpu3"):
        hosts.power_off(name)
    for name in ("gpu2", "gpu3"):
        hosts.boot(name)
    began, first = lines[1]
    ended, last = lines[-1]
    took_s = (datetime.fromisoformat(ended) - datetime.fromisoformat(began)).total_seconds()
    return (int(last) - int(first)) / took_s


def tunnel_speed(hosts: SshHosts) -> None:
    """The default codec merges at least 0.8 times as often by a tunnel as by an open port."""
    (hosts.work / "train.py").write_text(BUSY_LINK)
    uncompressed = ("--set=method.codec=none", "--set=method.codec_down=none")
    ratios = {}
    for name, options in (("uncompressed", uncompressed), ("default", ())):
        by_port = merges_per_second(hosts, *options)
        by_tunnel = merges_per_second(hosts, *options, "--tunnel")
        print(f"{name}: {by_port:.2f} merges/s by the port, {by_tunnel:.2f} by the tunnel")
        ratios[name] = by_tunnel / by_port
    assert ratios["default"] >= 0.8


def slow_tunnel(hosts: SshHosts) -> None:
    """No site is lost while 9 MB of first weights fill a tunnel of 1 Mbit/s."""
    (hosts.work / "train.py").write_text(UNSEEDED)
    hosts.rent(Path(sys.executable).parent)
    words = ["launch", "--hosts=gpu2,gpu3", "--tunnel", "--rounds=9999", "--verbose", *ACTIVATE]
    launcher = hosts.gossamer(*words, "--", "python", "train.py")
    launcher.wait_for("has finished fetching")
    launcher.wait_for("· merge ", times=2)
    output = launcher.log.read_text()
    for name in ("laptop", "gpu2", "gpu3"):
        hosts.power_off(name)
    print(output)
    assert not re.search("lost|evicted|cannot reach|is down|none answers", output)


def main() -> None:
    if reason := missing():
        sys.exit(reason)
    scenarios = [two_experiments, failures, lost_connections, commands, other_hosts]
    scenarios += [bad_starts, recipe, side_by_side, rented, growth, tunnel_speed, slow_tunnel]
    known = {scenario.__name__: scenario for scenario in scenarios}
    for name in sys.argv[1:] or known:
        root, began_s = Path(tempfile.mkdtemp(prefix="over-ssh-")), time.monotonic()
        print(f"{name}: in {root}", flush=True)
        with ssh_hosts(root, **LINKS.get(name, {})) as hosts:
            known[name](hosts)
            hosts.wait_until_idle()
        shutil.rmtree(root)
        print(f"{name}: passed in {time.monotonic() - began_s:.0f} s", flush=True)


if __name__ == "__main__":
    main()
