"""One scenario, started in three ways: a worker dies and returns; stop; resume; finish."""

import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import gossamer as gm
from gossamer.events import ENDINGS, KINDS
from gossamer.report.reading.records import DEAD, JOINING
from gossamer.report.run_folder import RunFolder
from harnesses.launching import PATIENCE_S
from harnesses.polling import wait_until
from harnesses.recipes import RECIPE

WAYS = ("recipe", "program", "hand")
ROUNDS, STEPS, BATCH = 40, 4, 8
LOOP = f"""
import os, pathlib, sys, time, torch
import gossamer as gm

if os.environ["GOSSAMER_WORKER"] == "1":  # a machine whose clock is an hour ahead
    time.time = lambda right=time.time: right() + 3600
    pathlib.Path("pid").write_text(str(os.getpid()))
kind = gm.DiLoCo if sys.argv[1] == "diloco" else gm.DecoupledDiLoCo
model = torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(4)))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
with gm.join(method=kind(inner_steps={STEPS}), model=model, optimizer=optimizer) as run:
    torch.manual_seed(run.worker)
    while not run.over:
        if not pathlib.Path("resumed").exists():  # ever slower, so that it cannot finish first
            time.sleep(0.0001 * run.steps_completed**2)
        optimizer.zero_grad()
        loss = (model(torch.randn({BATCH}, 4)) - 1).square().mean()
        loss.backward()
        optimizer.step()
        with open("steps", "a") as steps:
            steps.write(".")
        run.step(loss, num_samples={BATCH})
"""


class Scenario:
    """The scenario with two workers, in an empty folder."""

    def __init__(self, home: Path, way: str, method: str) -> None:
        self.home, self.way, self.method = home, way, method
        self.folder = home / "run"
        self.rounds = ROUNDS
        self._processes: list[subprocess.Popen[bytes]] = []
        with socket.create_server(("127.0.0.1", 0)) as free:
            self._address = f"127.0.0.1:{free.getsockname()[1]}"
        (home / "loop.py").write_text(LOOP)
        recipe = RECIPE.replace('"diloco"', f'"{method}"').replace("every = 1", "every = 1000")
        (home / "r.toml").write_text(recipe.replace("rounds = 3", "rounds = 10000"))

    def play(self) -> None:
        try:
            self._begin(resumes=False)
            self._until(lambda: len(self._events(1, "round")) >= 2)
            self._kill_worker()
            self._until(self._is_back)
            self._gossamer("stop", self._address if self.way == "hand" else "run")
            self._wait()
            (stopped,) = gm.load(self.folder).runs
            assert stopped.state.startswith("stopped after round"), stopped.state
            (self.home / "resumed").touch()
            self._begin(resumes=True)
            assert not any(self._wait()), (self.home / "log").read_text()
        finally:
            for process in self._processes:
                process.kill()
                process.wait()

    def check(self) -> None:
        (run,) = gm.load(self.folder).runs
        assert run.state == "finished", run.state
        assert [event["round"] for event in run.of("round")] == [*range(1, self.rounds + 1)]
        times = [event["time_s"] for event in run.of("round")]
        assert times == sorted(times) and times[-1] < 3600
        dead = [span for span in run.spans() if span.activity == DEAD]
        assert [span.worker for span in dead] == [1], dead
        worked = [s for s in run.spans() if s.worker == 1 and s.activity not in (DEAD, JOINING)]
        assert worked[0].start_s < dead[0].start_s < dead[0].end_s < worked[-1].end_s
        journals = [RunFolder(path.parent).events() for path in self.folder.glob("*/metrics.jsonl")]
        assert len(journals) == (2 if self.method == "diloco" else 3)
        for events in journals:
            assert {event["kind"] for event in events} <= KINDS.keys()
            endings = [event["kind"] for event in events if event["kind"] in ENDINGS]
            assert endings == ["stopped", "end"], endings
        sent = sum(sum(events[-1]["totals"]["bytes_by_kind"].values()) for events in journals)
        assert run.row["bytes_sent_total"] == sent, (run.row["bytes_sent_total"], sent)
        if self.way != "recipe":  # a kill takes the count of its round, and of one not yet saved
            uncounted = (self.home / "steps").stat().st_size - run.row["samples"] / BATCH
            assert 0 <= uncounted <= 2 * STEPS, uncounted
        if self.way == "hand" and self.method != "diloco":
            assert len(re.findall(r"stopped: .* sent", (self.home / "log").read_text())) == 1
        if self.way != "hand":
            summary = json.loads((self.folder / "summary.json").read_text())
            assert all(summary[k] == run.row[k] for k in ("bytes_sent_total", "samples", "rounds"))

    def _begin(self, *, resumes: bool) -> None:
        run = "--method", f"{self.method}:inner_steps={STEPS}", "--workers=2", f"--rounds={ROUNDS}"
        if self.way == "hand":
            self._gossamer("coordinator", *run, "--listen", self._address, "--store", "run.sqlite")
            if self.method != "diloco":
                self._gossamer("syncer", *run, "--join", self._address, "--out", "run")
            self._worker(0)
            self._worker(1)
        elif resumes and self.way == "recipe":
            self.rounds = max(self._events(w, "round")[-1]["round"] for w in range(2)) + 3
            self._gossamer("launch", "--resume", "run", "--set", f"train.rounds={self.rounds}")
        elif resumes:
            self._gossamer("launch", "--resume", "run")
        elif self.way == "recipe":
            self._gossamer("launch", "r.toml", "--out", "run")
        else:
            self._gossamer(
                "launch", *run, "--out", "run", "--", sys.executable, "loop.py", self.method
            )

    def _kill_worker(self) -> None:
        if self.way == "hand":
            self._processes[-1].kill()
            self._processes.pop().wait()
            self._worker(1)
            return
        if (own := self.home / "pid").exists():  # the death of its parent would let it shut down
            os.kill(int(own.read_text()), signal.SIGKILL)
            return
        (started,) = [e for e in RunFolder(self.folder).events("started") if e["worker"] == 1]
        (pid,) = re.findall(r"process (\d+)", started["place"])
        os.kill(int(pid), signal.SIGKILL)

    def _is_back(self) -> bool:
        kinds = [event["kind"] for event in self._events(1)]
        return kinds.count("start") == 2 and "activity" in kinds[kinds.index("start", 1) :]

    def _events(self, worker: int, kind: str | None = None) -> list[dict[str, Any]]:
        return RunFolder(self.folder / f"worker-{worker:03}").events(kind)

    def _worker(self, index: int) -> None:
        where = {"GOSSAMER_COORDINATOR": self._address, "GOSSAMER_FOLDER": str(self.folder)}
        self._python("loop.py", self.method, GOSSAMER_WORKER=str(index), **where)

    def _gossamer(self, *words: str) -> None:
        self._python("-m", "gossamer", *words)

    def _python(self, *words: str, **variables: str) -> None:
        with (self.home / "log").open("ab") as log:
            command, env = [sys.executable, *words], os.environ | variables
            process = subprocess.Popen(command, cwd=self.home, env=env, stdout=log, stderr=log)
        self._processes.append(process)

    def _until(self, condition: Callable[[], bool]) -> None:
        wait_until(condition, (self.home / "log").read_text, running=self._processes)

    def _wait(self) -> list[int]:
        codes = [process.wait(PATIENCE_S) for process in self._processes]
        self._processes.clear()
        return codes
