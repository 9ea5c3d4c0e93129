"""A data loader's process and the gRPC objects that it inherits."""

import subprocess
import sys

import pytest

PROGRAM = """
import asyncio, gc, os, signal, sys, weakref
import gossamer, grpc

async def leave_garbage():
    async with grpc.aio.insecure_channel("127.0.0.1:0") as channel:
        channel.cycle = channel
    return weakref.ref(channel)

gc.disable()
channel = asyncio.run(leave_garbage())
if os.fork() == 0:
    signal.alarm(60)
    gc.collect()
    os._exit(channel() is None)
sys.exit(os.wait()[1] != 0)
"""


@pytest.mark.processes
def test_a_fork_does_not_collect_a_closed_channel() -> None:
    assert subprocess.run([sys.executable, "-c", PROGRAM], check=False).returncode == 0
