"""A run of the real race, from a system's command to the score of its model."""

import json
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from multiprocessing.pool import ThreadPool
from pathlib import Path
from queue import SimpleQueue
from statistics import mean

from core_speed import micro_batch_cpu_s
from program.train import ACCUMULATIONS
from race_figures import costs_of, divided_step_s, times_of
from race_hosts import ENVIRONMENT, RaceHosts, RunFailed, race_hosts
from race_models import score, write_work_folder
from race_runs import (
    ALONE,
    CORES,
    DDP,
    DDP_STEPS,
    DISTURBED,
    GOSSAMER,
    HOSTS,
    KILLS,
    LATENCY_S,
    TORCHFT,
    Result,
    Run,
    Stored,
)
from race_search import beside_one_machine

from gossamer.comm.codec.kernels import LARGE_VALUES, load_kernels
from harnesses.ssh_hosts import ACTIVATE, Command

_GOSSAMER = (sys.executable, "-m", "gossamer")


def _launch_words(hosts: RaceHosts, run: Run) -> list[str]:
    options = [f"--hosts={','.join(hosts.addresses)}", "--attach", *ACTIVATE]
    return [*options, "--", "python", *_program(run)]


def _program(run: Run) -> list[str]:
    return ["train.py", run.job, f"{run.program_epochs:g}", str(run.seed)]


def _kills(run: Run) -> dict[int, float]:
    return KILLS if run.condition == DISTURBED and run.system != DDP else {}


def _planned_s(run: Run, alone: Result) -> float:
    """Return the time that `gossamer plan` gives a run, from the unchanged program's figures."""
    cores = mean(run.cores)  # the short plan takes hosts as equal
    host_step_s = max(alone["divided_step_s"], alone["step_s"] / HOSTS) * CORES / cores
    words = [
        f"--parameters={alone['parameters']}",
        f"--steps={round(run.epochs * alone['steps'])}",
        f"--step-time={alone['step_s']}s",
        f"--divided-step-time={host_step_s}s",
        f"--hosts={HOSTS}",
        f"--cores={cores}",
        f"--link={run.mbit:g}Mbit/s,latency={1000 * LATENCY_S:g}ms",
    ]
    if run.job == "lora":
        words[:1] = ["--parameters=82M", "--lora=16"]
    printed = subprocess.check_output([*_GOSSAMER, "plan", *words, "--json"])
    return round(json.loads(printed)["total_s"], 1)


@dataclass(frozen=True)
class Launcher:
    """Makes runs, and stores each as it ends.

    Attributes:
        heats: the race's jobs and links; one machine's runs of several may train side by side.
        banking: the folder with Banking77.
        torchft: the interpreter that has torchft.
        keeps_files: a run's folder stays also after a success.
        plans: the measuring plan comes before each of Gossamer's runs.
    """

    stored: Stored
    heats: Sequence[Run]
    banking: Path
    torchft: str | None = None
    keeps_files: bool = False
    plans: bool = False

    def make(self, run: Run) -> None:
        """Make and store a run; with one machine, also its other ones. Raises `RunFailed`."""
        root = Path(tempfile.mkdtemp(prefix="real-race-"))
        print(f"in {root}: {run}", file=sys.stderr, flush=True)
        launch = {ALONE: self._alone, GOSSAMER: self._gossamer}.get(run.system, self._rival)
        planned = self._plan(root / "plan", run) if self.plans and run.system == GOSSAMER else {}
        with race_hosts(root, run) as hosts:
            jobs = self._jobs_on_link_of(run) if run.system == ALONE else [run.job]
            write_work_folder(jobs, hosts.ssh.work, self.banking)
            data = hosts.ssh.work / "data"
            before_s = micro_batch_cpu_s(run.job, data)
            for made, result in launch(hosts, run):
                if made.system != ALONE:  # whose own steps show the cores' speed
                    result["micro_batch_cpu_s"] = [before_s, micro_batch_cpu_s(run.job, data)]
                if made not in self.stored.results:
                    self.stored.add(made, result | planned)
                outcome = f"{result['seconds']:.0f} s, loss {result['loss']}"
                print(f"{made}: {outcome}", file=sys.stderr, flush=True)
        if not self.keeps_files:
            shutil.rmtree(root)

    def _plan(self, root: Path, run: Run) -> Result:
        """Run the measuring plan on hosts of its own, so that the run's costs lack the plan's."""
        root.mkdir()
        answer = root / "plan.json"
        load_kernels(LARGE_VALUES)
        with race_hosts(root, run) as hosts:
            write_work_folder([run.job], hosts.ssh.work, self.banking)
            words = [*_GOSSAMER, "plan", "--json", "--fine-tuning", *_launch_words(hosts, run)]
            began_s = time.time()
            command = hosts.start("sh", "-c", 'exec "$@" > "$0"', str(answer), *words)
            (ended_s,) = hosts.wait([command], {})
        plan = json.loads(answer.read_text())
        return {
            "measuring_plan_s": round(plan["total_s"], 1),
            "measuring_took_s": round(ended_s - began_s, 1),
            "measuring_plan": {key: value for key, value in plan.items() if key != "command"},
        }

    def _alone(self, hosts: RaceHosts, run: Run) -> Iterator[tuple[Run, Result]]:
        """Make one machine's missing runs on all hosts, which keeps the cores about as busy."""
        runs = beside_one_machine(self.stored, run, self._jobs_on_link_of(run))
        free_hosts: SimpleQueue[int] = SimpleQueue()
        for host in range(HOSTS):
            free_hosts.put(host)

        def train(run: Run) -> Result:
            host = free_hosts.get()
            hosts.clear_marks(host)
            began_s = time.time()
            command = self._start(hosts, host, run, f"model-{runs.index(run)}")
            (ended_s,) = hosts.wait([command], {})
            marks = hosts.marks(host)
            free_hosts.put(host)
            times = times_of([marks], began_s, ended_s)
            if ACCUMULATIONS[run.job] > 1:
                return times | {"divided_step_s": divided_step_s(marks)}
            step_s = times["step_s"]  # whose parts cannot be timed
            return times | {"divided_step_s": step_s / HOSTS, "micro_batch_s": step_s}

        with ThreadPool(HOSTS) as pool:
            times = pool.map(train, runs, chunksize=1)
        for number, made in enumerate(runs):  # only now, as scoring would slow the others
            yield made, times[number] | _score(hosts, made, f"model-{number}")

    def _jobs_on_link_of(self, run: Run) -> list[str]:
        return list(dict.fromkeys(heat.job for heat in self.heats if heat.mbit == run.mbit))

    def _rival(self, hosts: RaceHosts, run: Run) -> Iterator[tuple[Run, Result]]:
        began_s = time.time()
        commands = [self._start(hosts, 0, run, "model-0")]
        commands += [self._start(hosts, host, run) for host in range(1, HOSTS)]
        (ended_s,) = hosts.wait(commands[:1], _kills(run))
        times = times_of([hosts.marks(host) for host in range(HOSTS)], began_s, ended_s)
        yield run, times | _score(hosts, run, "model-0")

    def _gossamer(self, hosts: RaceHosts, run: Run) -> Iterator[tuple[Run, Result]]:
        load_kernels(LARGE_VALUES)  # fills the cache that hosts have from their second run on
        began_s = time.time()
        command = hosts.start(*_GOSSAMER, "launch", "--out=run", *_launch_words(hosts, run))
        (ended_s,) = hosts.wait([command], _kills(run))
        marks = [hosts.marks(host) for host in range(HOSTS)]
        result = times_of(marks, began_s, ended_s) | _score(hosts, run, "run/model")
        result |= costs_of(hosts.shares, marks, result["parameters"])
        verdict = json.loads((hosts.ssh.work / "run/summary.json").read_text())["verdict"]
        alone = self.stored.results.get(run.unchanged)
        result |= {
            "launcher_cpu_s": round(hosts.launcher_share.cpu_s(), 1),
            "sent_bytes": [hosts.ssh.network.sent_bytes(host) for host in range(HOSTS)],
            "plan_s": alone and _planned_s(run, alone),
            "alone_s": verdict and round(verdict["alone_s"], 1),
            "verdict": verdict,
        }
        yield run, result

    def _start(self, hosts: RaceHosts, host: int, run: Run, model: str = "") -> Command:
        """Copy the work folder to a host, train there, and perhaps fetch its `model`."""
        address = hosts.addresses[host]
        work = f"{address}:{hosts.home(host)}/work"
        commands = [
            ["rsync", "-az", "--exclude=model-*", "./", work],
            ["ssh", address, self._script(hosts, host, run)],
        ]
        if model:
            commands.append(["rsync", "-a", f"{work}/out/final/", model])
        return hosts.start("sh", "-c", " && ".join(map(shlex.join, commands)))

    def _script(self, hosts: RaceHosts, host: int, run: Run) -> str:
        """Return the shell's line that trains on a host, and starts again after each kill."""
        settings = {
            "system": run.system,
            "size": run.size,
            "momentum": run.momentum,
            "holds_peak": run.holds_peak,
            "expects_failures": bool(_kills(run)),
            "steps": DDP_STEPS if run.system == DDP else None,
        }
        python = "python"
        variables = ["GLOO_SOCKET_IFNAME=eth0"]
        if run.system == TORCHFT:
            python = str(self.torchft)
            variables += [f"RACE_HOST={host}", f"RACE_ADDRESSES={','.join(hosts.addresses)}"]
        elif run.system != ALONE:
            variables += [f"RANK={host}", f"WORLD_SIZE={HOSTS}", "LOCAL_RANK=0"]
            variables += ["LOCAL_WORLD_SIZE=1", f"MASTER_ADDR={hosts.addresses[0]}"]
        words = [python, "as_rival.py", json.dumps(settings), *_program(run)]
        if run == run.unchanged:
            words = [python, *_program(run)]
        attempts = [shlex.join(["env", *variables, *words])] * (1 + len(_kills(run)))
        preparation = f". ~/{shlex.quote(ENVIRONMENT)} && cd ~/work && rm -rf out"
        return f"{preparation} && ({' || '.join(attempts)})"


def _score(hosts: RaceHosts, run: Run, model: str) -> Result:
    folder = hosts.ssh.work / model
    if not any(folder.glob("*.safetensors")):
        raise RunFailed(f"the command has succeeded, but {folder} has no model")
    return score(run.job, folder, hosts.ssh.work / "data")
