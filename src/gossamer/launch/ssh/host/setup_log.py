"""The commands that make an environment: their log, their progress and their failures."""

import subprocess
import time
from pathlib import Path

from gossamer.launch.ssh.host import agent

PROGRESS_S = 15.0
_LAST_LINES = 8
_TAIL_BYTES = 20_000
_SHOWN_MAX = 120  # characters of a line


class SetupLog:
    """Runs commands in a folder with these variables, and writes their output to `path`."""

    def __init__(self, path: Path, folder: Path, variables: dict[str, str]) -> None:
        self.path = path
        self.folder = folder
        self.variables = variables
        self._began_s = time.monotonic()
        path.unlink(missing_ok=True)

    def run(self, step: str, *words: str) -> None:
        """Run a command, and tell the launcher its last line now and then. Raises `OSError`."""
        with self.path.open("ab") as output:
            start = output.tell()
            process = subprocess.Popen(
                words,
                cwd=self.folder,
                env=self.variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        while process.poll() is None:
            try:
                process.wait(PROGRESS_S)
            except subprocess.TimeoutExpired:
                last = "".join(self._lines_from(start)[-1:])[:_SHOWN_MAX]
                agent.tell(time.monotonic() - self._began_s, last)
        if process.returncode != 0:
            problem = f"{step} has failed with exit code {process.returncode}"
            end = " | ".join(self._lines_from(start)[-_LAST_LINES:])
            raise OSError(f"{problem}; the end of {self.path}: {end}")

    def note(self, text: str) -> None:
        """Add a line."""
        with self.path.open("a") as output:
            print(text, file=output)

    def _lines_from(self, start: int) -> list[str]:
        with self.path.open("rb") as file:
            file.seek(max(start, self.path.stat().st_size - _TAIL_BYTES))
            lines = file.read().decode(errors="replace").splitlines()
        return [line.strip() for line in lines if line.strip()]
