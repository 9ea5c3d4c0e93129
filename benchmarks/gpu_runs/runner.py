"""Runs one of `programs/` alone or as sites, and collects what it leaves behind."""

import json
import os
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from gpu_runs.watch import Observers, Usage, watch

PROGRAMS = Path(__file__).resolve().with_name("programs")
LOG_SUFFIXES = (".txt", ".json", ".jsonl")
Record = dict[str, Any]


@dataclass(frozen=True)
class Job:
    """A program, and how it is started.

    Args:
        program: the file in `programs/`, and its arguments.
        sites: 0 runs it without a launcher.
        options: further ones of `gossamer launch`.
        rate: the bandwidth to which Gossamer limits each site, each way.
    """

    program: Sequence[str]
    sites: int = 0
    options: Sequence[str] = ()
    rate: str | None = None
    restarts: int = 0


@dataclass(frozen=True)
class Run:
    """A job that has ended.

    Args:
        folder: the working folder, with the launcher's in `run/`.
        began_s, ended_s: by the wall clock, as the programs' marks.
        exit_code: None if the run was killed at its time limit.
    """

    job: Job
    folder: Path
    began_s: float
    ended_s: float
    exit_code: int | None
    usage: Usage

    def records(self, pattern: str) -> list[Record]:
        """Return the whole lines of the JSON Lines files that match a pattern."""
        texts = [path.read_text("utf-8") for path in sorted(self.folder.glob(pattern))]
        return [json.loads(line) for text in texts for line in text.split("\n")[:-1]]

    def marks(self, kind: str, site: int = 0) -> list[Record]:
        """Return a site's marks of one kind; a program alone is site 0."""
        return [mark for mark in self.records(f"marks-{site}.jsonl") if mark["kind"] == kind]

    def output(self) -> str:
        """Return the logs of all processes, and then the console."""
        paths = [*sorted(self.folder.glob("run/**/log*.txt")), self.folder / "console.txt"]
        return "\n".join(path.read_text("utf-8", errors="replace") for path in paths)

    def failure(self) -> str | None:
        """Return how the run has failed, with the end of its console; None if it has not."""
        if self.exit_code == 0:
            return None
        how = "killed at its time limit" if self.exit_code is None else f"exit {self.exit_code}"
        console = (self.folder / "console.txt").read_text("utf-8", errors="replace")
        last_lines = console.partition("Fatal Python error")[0].splitlines()[-8:]
        return "\n    ".join([how, *(line[:200] for line in last_lines)])


@dataclass(frozen=True)
class Runner:
    """What all runs share; the fields are options of `gpu.py`."""

    device: str
    limit_s: float
    settings: Sequence[str]
    out: Path | None
    observer: str | None

    @contextmanager
    def run(self, name: str, job: Job) -> Iterator[Run]:
        """Run a job to its end. Its folder lasts for the block, and its logs stay in `out`."""
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a run over its limit is aborted
        kept = None if self.out is None else self.out / name
        if kept is not None:
            shutil.rmtree(kept, ignore_errors=True)
            kept.mkdir(parents=True)
        with tempfile.TemporaryDirectory(prefix="gossamer-gpu-") as temporary:
            folder, began_s = Path(temporary), time.time()
            with (
                (folder / "console.txt").open("wb") as console,
                Observers(self.observer, kept) as observers,
            ):
                process = subprocess.Popen(
                    self._command(job),
                    cwd=folder,
                    env=self._environment(job),
                    stdin=subprocess.DEVNULL,
                    stdout=console,
                    stderr=console,
                )
                exit_code, usage = watch(process, self.limit_s, observers)
                ended_s = time.time()
            if kept is not None:
                _copy_logs(folder, kept)
            yield Run(job, folder, began_s, ended_s, exit_code, usage)

    def keep(self, name: str, result: Record) -> None:
        """Write a result to `out`, if there is one."""
        if self.out is not None:
            (self.out / f"{name}.json").write_text(json.dumps(result, indent=1), "utf-8")

    def _command(self, job: Job) -> list[str]:
        file, *arguments = job.program
        program = [sys.executable, str(PROGRAMS / file), *arguments, f"--device={self.device}"]
        if not job.sites:
            return program
        launch = [sys.executable, "-m", "gossamer", "launch", "--out=run", *job.options]
        launch += [f"--workers={job.sites}", f"--restarts={job.restarts}"]
        return [*launch, *(f"--set={setting}" for setting in self.settings), "--", *program]

    def _environment(self, job: Job) -> dict[str, str]:
        # With several GPUs in sight, a Trainer would use all, and have a larger batch.
        first_gpu = os.environ.get("CUDA_VISIBLE_DEVICES", "0").split(",")[0]
        return {
            **os.environ,
            **({} if job.rate is None else {"GOSSAMER_RATE": job.rate}),
            "CUDA_VISIBLE_DEVICES": first_gpu if self.device == "cuda" else "",
            "HF_HUB_OFFLINE": "1",
            "PYTHONFAULTHANDLER": "1",
            "PYTHONUNBUFFERED": "1",
        }


def _copy_logs(source: Path, target: Path) -> None:
    for path in source.rglob("*"):
        if path.suffix in LOG_SUFFIXES and path.stem not in ("state", "tape"):
            copy = target / path.relative_to(source)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(path, copy)
