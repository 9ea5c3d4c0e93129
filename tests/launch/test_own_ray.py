"""The Ray that `--on ray` starts where there is no cluster, in a network that has only loopback."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from harnesses.ray_nodes import needs_ray

ISOLATED = [
    "unshare",
    "--map-root-user",
    "--net",
    "sh",
    "-c",
    'ip link set lo up && exec "$@"',
    "-",
]
# In each Python process: notes the hosts that it would look up or dial, and refuses them.
WATCH = """
import os, socket, sys
def note(event, given):
    if event == "socket.getaddrinfo" or event == "socket.connect" and type(given[1]) is tuple:
        host = given[0] if event == "socket.getaddrinfo" else given[1][0]
        if host not in (None, "", "localhost", "127.0.0.1", "::1", socket.gethostname()):
            with open(os.path.expanduser("~/hosts"), "a") as file:
                print(host, file=file)
            raise ConnectionRefusedError
sys.addaudithook(note)
"""
PROGRAM = """
import os, sys
from gossamer.launch.processes.ray_backend import ray_cluster
def task():
    try:
        sys.audit("socket.getaddrinfo", "watched")
    except ConnectionRefusedError:
        return os.environ["HOME"]
with ray_cluster() as ray:
    home = ray.get(ray.remote(task).remote())
print(home)
"""


@needs_ray
@pytest.mark.extended
@pytest.mark.processes
def test_it_asks_no_other_host_and_keeps_the_users_home(tmp_path: Path) -> None:
    if not shutil.which("unshare") or subprocess.call([*ISOLATED, "true"]):
        pytest.skip("needs a network namespace")
    (tmp_path / "sitecustomize.py").write_text(WATCH)
    with tempfile.TemporaryDirectory(prefix="ray") as short:
        environment = os.environ | {
            "HOME": str(tmp_path),
            "PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path]),
            "RAY_ADDRESS": "local",
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # it listens on loopback
            "RAY_TMPDIR": short,
            "RAY_worker_niceness": "0",
            "no_proxy": "*",  # which would hide the hosts
        }
        command = [*ISOLATED, sys.executable, "-c", PROGRAM]
        printed = subprocess.check_output(command, env=environment, text=True, timeout=600)
    assert (tmp_path / "hosts").read_text().split() == ["watched"]
    assert printed.strip() == str(tmp_path)
