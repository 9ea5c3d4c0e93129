"""A Ray cluster of three nodes on this machine, which keeps to loopback."""

import contextlib
import os
import secrets
import select
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

needs_ray = pytest.mark.skipif(
    sys.version_info >= (3, 15), reason="Ray has no build for Python 3.15"
)

HOSTS = ("127.0.0.1", "127.0.0.2", "127.0.0.3")
ROOM = (2, 2, 3)  # CPUs and (imagined) GPUs: enough for three processes without the last node
RUN = "run_remotely"  # what Ray calls a process that has a run of a comparison

# Dead nodes are found within a second, in place of 15; a slow one has as much time as ever.
QUICK = {"health_check_initial_delay_ms": 100, "health_check_period_ms": 200}


@contextmanager
def three_nodes(room: Sequence[int] = ROOM) -> Iterator[dict[str, str]]:
    """Start the nodes, in processes of their own; yields the environment of those who use them.

    Nothing of them stays.

    Args:
        room: CPUs and GPUs of each.
    """
    with tempfile.TemporaryDirectory(prefix="ray") as folder:  # its sockets need a short path
        variables = {
            **os.environ,
            "RAY_AUTH_TOKEN": secrets.token_hex(16),
            "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # which is what keeps Ray to loopback
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_worker_niceness": "0",  # or tasks hardly run on a busy machine
            "RAY_TMPDIR": folder,
            "HOME": folder,
        }
        (Path(folder) / "ray").mkdir()  # Ray writes the address there, and does not make it
        variables.pop("CUDA_VISIBLE_DEVICES", None)  # which says that there are none
        command = [sys.executable, __file__, folder, *map(str, room)]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, env=variables, text=True) as nodes:
            assert nodes.stdin is not None and nodes.stdout is not None
            address = nodes.stdout.readline().strip()
            assert address, "Ray has not started"
            yield {**variables, "RAY_ADDRESS": address, "RAY_AUTH_MODE": "token"}
            nodes.stdin.close()
            assert nodes.wait(60) == 0
        found = subprocess.run(["pgrep", "-f", folder], capture_output=True, text=True, check=False)
        assert found.stdout == ""


def kill_node(host: str, address: str) -> int:
    """Kill a node of the cluster at `address`; returns how many runs of a sweep it had."""
    processes = {}
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it has ended since
            parent = int((path / "stat").read_text().rpartition(")")[2].split()[1])
            processes[int(path.name)] = (
                parent,
                (path / "cmdline").read_bytes().decode(errors="replace"),
            )
    (node,) = (
        number
        for number, (_, command) in processes.items()
        if f"--node_ip_address={host}\0" in command and f"--gcs-address={address}\0" in command
        if command.partition("\0")[0].endswith("/raylet")
    )
    runs = [c for parent, c in processes.values() if parent == node and RUN in c]
    os.kill(node, signal.SIGKILL)
    return len(runs)


def main(folder: str, room: Sequence[int]) -> None:
    """Run the nodes until stdin ends."""
    from ray.cluster_utils import Cluster

    from gossamer.launch.processes.ray_backend import without_cloud_requests

    nodes = [
        {"node_ip_address": host, "num_cpus": n, "num_gpus": n, "object_store_memory": 80 * 2**20}
        for host, n in zip(HOSTS, room, strict=True)
    ]
    head = {**nodes[0], "include_dashboard": False, "temp_dir": folder, "_system_config": QUICK}
    with without_cloud_requests():
        cluster = Cluster(initialize_head=True, head_node_args=head)
    for node in nodes[1:]:
        cluster.add_node(**node)
    sys.stdout.write(f"{cluster.address}\n")
    sys.stdout.flush()
    while not select.select([0], [], [], 0.1)[0]:
        cluster.remaining_processes_alive()  # buries who was killed, or it would seem to live
    cluster.shutdown()


if __name__ == "__main__":
    main(sys.argv[1], [int(number) for number in sys.argv[2:]])
