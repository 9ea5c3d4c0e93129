"""Pastes the printed commands into a shell that has only the wheel, and logs what they do.

    python tests/stress/pasted_commands.py --out /tmp/pasted      # an hour; as root, for addresses
    python tests/stress/pasted_commands.py --out /tmp/pasted --only laptop

It builds the wheel, installs it in a new virtual environment outside the clone, and works in new
folders there. Commands that take longer than `--at-most` are stopped by Ctrl-C, as somebody who is
only curious would. What is printed somewhere and not pasted is listed at the end.
"""

import argparse
import ctypes
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
ADDRESSES = (
    "10.0.0.1",
    "10.0.0.2",
    "10.0.0.5",
    "10.0.0.9",
)  # of the documentation, in a network of their own
CLONE_NEWNET = 0x40000000
AT_MOST_S = 60.0
DOWNLOAD = """
from transformers import AutoModelForCausalLM, AutoTokenizer
for kind in (AutoModelForCausalLM, AutoTokenizer):
    kind.from_pretrained("distilbert/distilgpt2")
"""
GOOD = (0, 130, -signal.SIGINT)  # done, or stopped by Ctrl-C

# A line each. "&": in the background until the scene ends. "$ ": for the shell. "5s ": stop then.
SCENES = {
    "laptop": """
        init first
        300s train first.toml --out runs/first
        report runs/first --out first.html
        sample runs/first
        compare first.toml --method diloco --method GlobalM1 --set network.bandwidth=1Mbit/s
        train first.toml --set 'faults.crashes=[{worker=1, start="10s", return_after="15s"}]' \
--out runs/crash
        report runs/crash --out crash.html
        launch first.toml --out runs/real &
        300s $ until ls runs/real/worker-000/round-000002; do sleep 1; done
        stop runs/real
        300s launch --resume runs/real
        300s replay runs/real
        init wave --kind own-model
        train wave.toml
        init my --kind own-model
        train my.toml
        init my-model --kind own-model
    """,
    "site files": """
        init pair
        prepare pair.toml --workers 2 --coordinator 127.0.0.1:7700 --out trial
        start trial/coordinator.json &
        start trial/site-0.json pair.toml &
        $ sleep 20
        status trial/coordinator.json
        300s start trial/site-1.json pair.toml
    """,
    "two machines": """
        init pair
        $ sed -i 's/workers = 4/workers = 2/; s/rounds = 10/rounds = 200/' pair.toml
        coordinator pair.toml --listen 127.0.0.1:7700 &
        worker pair.toml --join 127.0.0.1:7700 &
        worker pair.toml --join 127.0.0.1:7700 &
        $ sleep 20
        status 127.0.0.1:7700
        stop 127.0.0.1:7700
        certs --out certs --workers 2
        coordinator pair.toml --listen 10.0.0.1:7700 --certs certs &
        worker pair.toml --join 10.0.0.1:7700 --index 0 --certs certs --listen 10.0.0.1:7701 &
        worker pair.toml --join 10.0.0.1:7700 --index 1 --certs certs --listen 10.0.0.2:7701 &
        $ sleep 20
        status 10.0.0.1:7700 --certs certs --json
        20s watch 10.0.0.1:7700 --certs certs
        stop 10.0.0.1:7700 --certs certs
    """,
    "scavenging": """
        init my
        $ sed -i 's/name = "diloco"/name = "decoupled_diloco"/; s/rounds = 10/rounds = 500/' my.toml
        certs --out certs --workers 4 --syncers 1
        coordinator my.toml --listen 10.0.0.1:7700 --certs certs --store run.sqlite &
        syncer my.toml --join 10.0.0.1:7700 --certs certs --listen 10.0.0.9:7701 --out runs/mine &
        worker my.toml --join 10.0.0.1:7700 --index 0 --certs certs --listen 10.0.0.1:7701 &
        worker my.toml --join 10.0.0.1:7700 --index 1 --certs certs --listen 10.0.0.2:7701 &
        worker my.toml --join 10.0.0.1:7700 --index 2 --certs certs --listen 10.0.0.1:7702 &
        worker my.toml --join 10.0.0.1:7700 --index 3 --certs certs --listen 10.0.0.2:7702 &
        certs --out certs --workers 8 --syncers 1 --extend
        certs --out certs --workers 12 --extend
        worker my.toml --join 10.0.0.1:7700 --index 5 --certs certs --listen 10.0.0.5:7701 &
        60s $ sleep 40
        drain 10.0.0.1:7700 5 --certs certs
        drain 10.0.0.1:7700 3 --certs certs
        stop 10.0.0.1:7700 --certs certs
    """,
    "begin again": """
        init my
        certs --out certs --workers 4 --syncers 1
        5s coordinator my.toml --listen 10.0.0.1:7700 --certs certs --store run.sqlite --begin-again
        5s coordinator cluster --listen 10.0.0.1:7700 --certs certs
        coordinator cluster --begin-again &
        $ sleep 5
        20s worker cluster --join 127.0.0.1:7700
        stop 127.0.0.1:7700
        $ sed -i 's/name = "diloco"/name = "decoupled_diloco"/' my.toml
        10s worker my.toml --join 127.0.0.1:7700
        10s syncer my.toml --join 10.0.0.1:7700 --certs certs --listen 10.0.0.9:7701
        5s worker cluster --join 10.0.0.1:7700 --index 0 --certs certs --listen 10.0.0.2:7701
    """,
    "probe": """
        certs --out certs --workers 4
        $ for i in 1 2 3; do mkdir -p site/$i/certs; cp certs/{ca,*-$i*}.pem site/$i/certs; done
        probe --workers 4 --listen 10.0.0.1:7700 --certs certs &
        $ cd site/2 && gossamer probe --join 10.0.0.1:7700 --listen 10.0.0.2:7702 --certs certs &
        $ cd site/3 && gossamer probe --join 10.0.0.1:7700 --listen 10.0.0.9:7703 --certs certs &
        $ cd site/1 && gossamer probe --join 10.0.0.1:7700 --listen 10.0.0.2:7701 --certs certs
        probe --workers 3 --listen 10.0.0.1:7700 --certs certs &
        $ cd site/2 && gossamer probe --join 10.0.0.1:7700 --listen 10.0.0.2:7702 --certs certs &
        $ cd site/1 && gossamer probe --join 10.0.0.1:7700 --listen 10.0.0.2:7701 --certs certs
        $ cat links.toml
    """,
    "look": """
        methods
        methods GlobalM1
        methods gasloc
        methods diloco
        methods --json
        recipes
        recipes --reference
        recipes digits
        recipes cluster
        doctor
        doctor --json
        --version
        $ HOME=$PWD gossamer --install-completion && ls -a
        reproduce
        topology ring --workers 8
        topology ring --workers 32
        topology random_pairs --workers 16 --round 3 --json
        topology small_world --workers 20 --set degree=4 --set rewiring=0.3 --plot sw.svg
        $ echo "0 1" > graph.txt
        topology edges --workers 2 --edges graph.txt --weights laplacian --alpha 0.25
    """,
    "demo": """
        900s demo
        report runs/demo-1
        report runs/demo-1 --pdf demo.pdf
        sample runs/demo-1/diloco
        sample runs/demo-1/gasloc --prompt "KING HENRY. " --length 300 --temperature 0.6
        sensitivity runs/demo-1/GlobalM1LocalM2
        sensitivity demo-short --set method.name=GlobalM1 --rounds 3 --out subset.toml
        demo --set network.bandwidth=1Gbit/s --out runs/slow-links
        compare demo --method diloco --method GlobalM1 --set run.batched=true
        compare demo-short --method factored_gossip:mix2=pair,mix2_subset=embedding+head
        plan time demo --set network.bandwidth=1Gbit/s --method diloco
    """,
    "train": """
        $ until grep -qs train_loss runs/small/metrics.jsonl; do sleep 0.1; done; \
pkill -INT -f 'out runs/smal[l]' &
        train digits --set train.workers=4 --set method.inner_steps=50 --out runs/small
        train --resume runs/small
        train --resume runs/small --set train.rounds=40
        200s train digits --out runs/digits
        train --resume runs/digits --set train.rounds=20
        200s train digits --set method.name=gasloc --out runs/gasloc
        200s train digits --set method.name=diloco --out runs/diloco
        report runs/diloco runs/gasloc --out both.html
        report runs/diloco runs/gasloc --pdf figure.pdf
        $ for copy in diloco-1 diloco-2 my; do cp -r runs/diloco runs/$copy; done
        report runs/diloco-1 runs/diloco-2 --out both.html
        report runs/my --out my.html
        report runs/my --trace my.json
        10s watch runs/my
        10s watch runs/my --port 8000
        10s watch runs/diloco-1
        train shakespeare --out runs/shakespeare
        $ rm -r runs/shakespeare
        400s train shakespeare --set train.rounds=1 --out runs/shakespeare
        sample runs/shakespeare
        train llama --out runs/llama
        $ rm -r runs/llama
        400s train llama --set train.rounds=1 --out runs/llama
        report runs/llama
        sample runs/llama --prompt "ROMEO."
        train fashion
        train cluster --set run.world=sim --set run.threads=1
        init own-method
        init my-run --kind images
        certs --out certs-1 --workers 8
        certs --out certs-2 --workers 8 --syncers 1
        certs --out certs --workers 8
        certs --out certs --workers 8 --extend
        $ rm -r certs
        certs --out certs --workers 8 --syncers 1
        train digits
        train digits --set run.track=wandb
        train digits --set run.track=tensorboard+trackio
        train shakespeare
        launch cluster
        init
        train text
    """,
    "compare": """
        compare digits --method diloco --method GlobalM1 --seeds 5
        compare --resume runs/compare-1
        compare digits --sweep method.inner_steps=20,50,100 --jobs 4
        compare digits --sweep method.inner_steps=20,50,100 --seeds 5 --jobs 4
        compare digits --tune train.learning_rate=1e-3..1e-1 --seeds 5
        compare digits --tune train.learning_rate=1e-3..1e-1 --tries 8 --seeds 5
        compare digits --method diloco --method gasloc --set faults.crash_rate=20 \
--set faults.mean_downtime=10s
        compare digits --method diloco --method local_mixvr-stable --seeds 5
        compare digits --method diloco --method local_sgd --method GlobalM1 --seeds 3 \
--set train.rounds=4 --set measure.every=4
        compare digits --method local_mixvr --method local_sgd
        compare digits --method local_mixvr-stable --method local_sgd --method local_momentum
        compare fashion --method local_mixvr --method local_sgd
        compare paper-text --set train.learning_rate=2.3e-3 --seeds 3 --method diloco \
--method GlobalM1LocalM2 --method GlobalM1LocalM2-subset:mix2_subset=embedding+head \
--method LocalM1M2 --method GlobalM1
    """,
    "cluster": """
        $ until ls runs/cluster/worker-000/round-000002; do sleep 1; done 2>/dev/null; \
kill -9 $(grep -om1 'process [0-9]*' runs/cluster/metrics.jsonl | cut -c9-); \
until ls runs/cluster/worker-000/round-000012; do sleep 0.5; done 2>/dev/null; \
gossamer stop runs/cluster &
        200s launch cluster --out runs/cluster
        200s launch --resume runs/cluster
        replay runs/cluster
        replay runs/cluster --until 10 --out runs/after-ten
        replay runs/cluster --set train.learning_rate=2e-3
        replay runs/cluster --without 1
        $ gossamer recipes cluster > my.toml
        replay runs/cluster my.toml
        launch --resume runs/cluster --rounds 40
        5s launch --resume runs/cluster --workers 6
        launch --resume runs/cluster --workers 6 --rounds 400 &
        60s $ sleep 30
        status runs/cluster
        drain runs/cluster 3
        stop runs/cluster
        report runs/cluster
        launch cluster --workers 2 --set train.rounds=5 --out runs/real
        launch shakespeare
        launch llama
        launch llama --out runs/llama-cluster
        launch my.toml --on ray --out runs/placed
    """,
    "own programs": """
        init examples
        train digits --set method.name=examples/own_method.py:Towards
        launch digits --set method.name=examples/own_method.py:Towards
        compare digits --method examples/own_method.py:Towards --method diloco
        compare digits --method examples/own_method.py:Towards:length=0.5 --method local_sgd
        launch --method diloco:inner_steps=50 --workers 2 -- python examples/own_loop.py
        $ rm -rf runs/mine
        launch --method diloco:inner_steps=50 --workers 2 --out runs/mine -- \
python examples/own_loop.py
        $ rm -rf runs/mine
        30s launch --method diloco:inner_steps=50 --workers 2 --rounds 300 --out runs/mine -- \
python examples/own_loop.py
        400s launch --resume runs/mine
        $ cp examples/own_loop.py train.py
        launch --method diloco:inner_steps=50 --workers 2 -- python train.py
        5s coordinator --method diloco:inner_steps=50 --workers 2
    """,
    "own loop": """
        init examples
        coordinator --method diloco:inner_steps=50 --workers 2 --listen 127.0.0.1:7700 &
        $ python examples/own_loop.py 127.0.0.1:7700 &
        200s $ python examples/own_loop.py 127.0.0.1:7700
    """,
    "llama loop": """
        init examples
        coordinator --method diloco:inner_steps=20 --workers 2 --listen 127.0.0.1:7700 &
        $ python examples/llama_loop.py 127.0.0.1:7700 runs/llama &
        900s $ python examples/llama_loop.py 127.0.0.1:7700 runs/llama
        $ python examples/llama_write.py runs/llama "ROMEO:"
        report runs/llama
    """,
    "real models": """
        $ awk '/^```python/{p=1;next} /^```/{if(p)exit} p' $DOCS/how-to/real-models.md > train.py
        $ awk '/^```diff/{p=1;next} /^```/{if(p)exit} p' $DOCS/how-to/real-models.md > sites.diff
        200s $ torchrun --standalone --nproc-per-node 2 train.py
        $ patch train.py sites.diff
        prepare --workers 2 \
--coordinator 127.0.0.1:7700 --out pair
        start pair/coordinator.json &
        start pair/site-0.json -- torchrun --standalone --nproc-per-node 2 train.py &
        900s start pair/site-1.json -- torchrun --standalone --nproc-per-node 2 train.py
        launch --on ray --cpus 2 --method diloco:inner_steps=50 --workers 3 -- \
torchrun --standalone --nproc-per-node 2 train.py
    """,
    "pretrained": """
        $ awk '/^## Start from/{s=1} s&&/^```toml/{p=1;next} /^```/{if(p)exit} p' \
$DOCS/how-to/language-models.md > my.toml
        train my.toml --out runs/gpt2
        900s train my.toml --set train.rounds=2 --set method.inner_steps=4 --out runs/short
        sample runs/short --prompt "KING HENRY. " --length 100
        report runs/short
        launch my.toml --out runs/gpt2-cluster
    """,
    "plan": """
        plan --parameters 8B --steps 1000 --step-time 4s --hosts 4 --gpus 8 --link 1Gbit/s
        plan --parameters 7B --site 8xH100 --site 8xA100 --link 1Gbit/s --tokens 140B
        $ awk '/^```toml/{p=1;next} /^```/{if(p)exit} p' $DOCS/how-to/plan.md > plan.toml
        plan --file plan.toml
        plan --file plan.toml --sweep network.bandwidth=50Mbit/s..10Gbit/s
        plan rounds --samples 60k --workers 4
        plan rounds --samples 1.28M --workers 8
        plan rounds --samples 15T --workers 64 --json
        plan time shakespeare
        150s plan goodput
        plan goodput --chips 1.2M --learners 8
        150s plan bandwidth
        plan bandwidth --json
    """,
    "reproduce": """
        reproduce decoupled-diloco
        reproduce gasloc/graphs
        reproduce local-mixvr/rounds
        reproduce factored-gossip/utilisation
        reproduce factored-gossip/failures
        reproduce factored-gossip/order
        reproduce gasloc/many-steps
        reproduce gasloc/many-steps --results losses.jsonl
        reproduce gasloc/many-steps --results losses.jsonl --show
        reproduce gasloc/one-step
        reproduce local-mixvr/images
        reproduce gasloc/many-steps --recipe llama --set train.device=cuda
    """,
}


@dataclass
class Shell:
    """A terminal in which the installed program is used.

    Args:
        folder: to work in.
        environment: with the program in its PATH.
        at_most_s: after which a command gets Ctrl-C, unless its line gives a time.
    """

    folder: Path
    environment: dict[str, str]
    at_most_s: float

    def __post_init__(self) -> None:
        self.ended: list[tuple[int, float, str]] = []  # exit status, seconds, command
        self._behind: list[tuple[str, subprocess.Popen[bytes], float]] = []

    def paste(self, line: str) -> None:
        """Do what a line of a scene says."""
        at_most_s, (first, _, rest) = self.at_most_s, line.partition(" ")
        if first[:-1].isdigit() and first.endswith("s"):
            at_most_s, line = float(first[:-1]), rest
        words = line.removeprefix("$ ") if line.startswith("$ ") else f"exec gossamer {line}"
        began_s, is_behind = time.monotonic(), words.endswith("&")
        shown = words.removeprefix("exec ")
        print(f"\n$ {shown}", flush=True)
        process = subprocess.Popen(
            ["bash", "-c", words.removesuffix("&")],
            cwd=self.folder, env=self.environment, stdin=subprocess.DEVNULL,
            stdout=sys.stdout.fileno(), stderr=subprocess.STDOUT, start_new_session=True,
        )  # fmt: skip
        if is_behind:
            self._behind.append((shown, process, began_s))
        else:
            self._end(shown, process, began_s, at_most_s)

    def _end(
        self, shown: str, process: subprocess.Popen[bytes], began_s: float, at_most_s: float
    ) -> None:
        try:
            process.wait(max(0.0, began_s + at_most_s - time.monotonic()))
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGINT)
            process.wait()
        took_s = time.monotonic() - began_s
        print(f"[{process.returncode}, {took_s:.0f} s]", flush=True)
        self.ended.append((process.returncode, took_s, shown))

    def close(self) -> None:
        """End what is in the background."""
        for shown, process, began_s in reversed(self._behind):
            self._end(shown, process, began_s, 0.0)
        self._behind.clear()


def printed_commands() -> set[str]:
    """Return all commands that the documentation, help texts and recipes print."""
    sys.path.insert(0, str(ROOT / "tests"))
    from harnesses.written_commands import COMMANDS

    lines = {line for _, line in COMMANDS if len(shlex.split(line)) > 1}
    return {line for line in lines if not re.search(r"\b(DIR|RUN)$", line)}  # of the reader


def installed(folder: Path) -> dict[str, str]:
    """Build and install the wheel, if it is not there; return an environment that finds it."""
    venv = folder / "venv"
    pip = [str(venv / "bin/pip"), "install", "-q", "-c", str(ROOT / "constraints.txt")]
    if not venv.exists():
        for command in (
            [sys.executable, "-m", "pip", "wheel", "-q", "--no-deps", "-w", str(folder), str(ROOT)],
            [sys.executable, "-m", "venv", str(venv)],
        ):
            subprocess.run(command, check=True)
        (wheel,) = folder.glob("gossamer-*.whl")
        subprocess.run(
            [*pip, f"{wheel}[cluster,plot,tune,ray,hf,wandb,tensorboard,trackio]"], check=True
        )
    kept = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    return {
        **kept,
        "PATH": f"{venv / 'bin'}:/usr/bin:/bin",
        "COLUMNS": "120",
        "DOCS": str(ROOT / "docs"),
    }


def own_network() -> None:
    """Move this process to a network namespace that has the documentation's addresses."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET):
        sys.exit(f"no network of its own: {os.strerror(ctypes.get_errno())}; needs root")
    for command in ("link set lo up", *(f"addr add {a}/32 dev lo" for a in ADDRESSES)):
        subprocess.run(["ip", *command.split()], check=True)


def main() -> None:
    """The command line."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--out", type=Path, required=True, help="folder for all of it")
    parser.add_argument("--only", action="append", choices=SCENES, help="a scene; again for more")
    parser.add_argument("--at-most", type=float, default=AT_MOST_S, help="seconds for a command")
    given = parser.parse_args()
    signal.signal(signal.SIGINT, signal.default_int_handler)  # what is begun by `&` ignores it
    given.out.mkdir(parents=True, exist_ok=True)
    environment = installed(given.out)
    if "pretrained" in (given.only or SCENES):  # the scenes have no network
        subprocess.run(["python", "-c", DOWNLOAD], env=environment, check=True)
    environment |= {"HF_HUB_OFFLINE": "1", "WANDB_MODE": "offline"}
    own_network()
    ended = []
    for name in given.only or SCENES:
        print(f"\n=== {name}", flush=True)
        shell = Shell(given.out / name, environment, given.at_most)
        shutil.rmtree(shell.folder, ignore_errors=True)
        shell.folder.mkdir()
        lines = [line.strip() for line in SCENES[name].split("\n") if line.strip()]
        for line in lines:
            shell.paste(line)
        shell.close()
        ended += shell.ended
    pasted = " ".join(SCENES.values())
    left = sorted(line for line in printed_commands() if " ".join(line.split()) not in pasted)
    print("\nstatus seconds command")
    for status, took_s, shown in ended:
        print(f"{status:6} {took_s:7.0f} {shown}")
    failed = [shown for status, _, shown in ended if status not in GOOD]
    print(f"\n{len(failed)} failed", *failed, sep="\n  ")
    print(f"\n{len(left)} not pasted, such as those for other machines", *left, sep="\n  ")
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
