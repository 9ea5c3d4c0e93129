"""The `gossamer start` commands of a run, as real processes."""

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from harnesses.polling import wait_for
from harnesses.ports import reserve_address
from harnesses.processes import PATIENCE_S


class Machines:
    """Commands in the background, by their site file."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self.address = reserve_address()
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, file: str, *words: str) -> None:
        command = [sys.executable, "-m", "gossamer", "start", file, *words]
        with Path(f"{file}.log").open("w") as log:
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.processes[file] = self._stack.enter_context(process)
        self._stack.callback(process.kill)

    def await_line(self, file: str, text: str) -> None:
        wait_for(Path(f"{file}.log"), lambda log: text in log, self.processes[file])

    def end(self, file: str, code: int) -> str:
        found = self.processes[file].wait(PATIENCE_S)
        log = Path(f"{file}.log").read_text()
        assert found == code, log
        return log
