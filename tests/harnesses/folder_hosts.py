"""Hosts that are folders, behind a stand-in for ssh, with `idle_node.py` as their Gossamer.

The launcher, its agents and rsync are real. A host answers while its folder exists, and has no
file `hidden`.
"""

import sys
from contextlib import suppress
from pathlib import Path

import psutil

from gossamer import __version__
from gossamer.core.files.checkpoint_folders import seal
from gossamer.core.files.run_files import round_name
from gossamer.launch.ssh.host import folders
from harnesses.polling import wait_until
from harnesses.ssh_hosts import put

_SSH = """#!/bin/sh
case $1 in -TG) echo hostname 127.0.0.1; exit;; esac
while [ "$1" != -- ]; do shift; done
cd "{root}/$2" 2>/dev/null && [ ! -e hidden ] || {{ echo Connection timed out; exit 255; }}
HOME=$PWD PYTHONPATH={root}/packages exec bash -c "$3"
"""


class FolderHosts:
    """The hosts a, b, c and d in `root`. The launcher needs `root / "bin"` on its PATH."""

    def __init__(self, root: Path) -> None:
        self.root = root
        for name in "abcd":
            (root / name).mkdir()
        put(root, {"bin/ssh": _SSH.format(root=root)})
        put(root, {"bin/python3": f'#!/bin/sh\nexec {Path(sys.executable).resolve()} -S "$@"'})
        for program in root.glob("bin/*"):
            program.chmod(0o755)
        package = root / "packages/gossamer"
        put(package, {"__init__.py": f"__version__ = {__version__!r}"})
        (package / "__main__.py").symlink_to(Path(__file__).with_name("idle_node.py"))

    def run_on(self, host: str) -> Path:
        """Return the folder of the one run on a host."""
        (run,) = self.root.glob(f"{host}/gossamer-runs/*/run-*")
        return run

    def running(self) -> set[str]:
        """Return the nodes that are up, as HOST/NODE."""
        marks = self.root.glob("*/gossamer-runs/**/up")
        up = (mark.parent for mark in marks if _is_up(mark))
        return {f"{node.relative_to(self.root).parts[0]}/{node.name}" for node in up}

    def wait_for(self, nodes: str) -> None:
        """Wait until exactly these nodes are up."""
        wait_until(lambda: self.running() == set(nodes.split()), lambda: str(self.running()))

    def hide(self, host: str) -> None:
        """Break the launcher's logins to a host, whose nodes run on."""
        (self.root / host / "hidden").touch()
        self._kill(self.root / host, below=False)

    def show(self, host: str) -> None:
        (self.root / host / "hidden").unlink()

    def power_off(self, host: str) -> None:
        self.hide(host)
        self._kill(self.root / host, below=True)

    def close(self) -> None:
        self._kill(self.root, below=True)

    def _kill(self, folder: Path, *, below: bool) -> None:
        for process in psutil.process_iter(["cwd"]):
            cwd = Path(process.info["cwd"] or "/")
            if cwd == folder or (below and cwd.is_relative_to(folder)):
                with suppress(psutil.NoSuchProcess):
                    process.kill()


def put_checkpoint(worker: Path, rounds: int) -> Path:
    """Write a sealed checkpoint without real weights, of the run "id"; return its folder."""
    checkpoint = worker / round_name(rounds)
    put(checkpoint, {"worker.safetensors": "weights"})
    seal(checkpoint, {"schema_version": 1, "run_id": "id"})
    return checkpoint


def _is_up(mark: Path) -> bool:
    """Return whether a node runs, and has left this mark since its last start."""
    keepers = [path.read_text() for path in mark.parent.glob("*.pid")]
    return folders.is_running(mark.parent) and mark.read_text() in keepers
