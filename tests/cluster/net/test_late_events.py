"""gRPC's events for an event loop that has closed."""

import logging
import subprocess
import sys

import pytest

from gossamer.cluster.net.channels import _is_worth_logging

PROGRAM = """
import asyncio, logging, os, socket

errors = []
logging.getLogger("asyncio").addFilter(lambda record: errors.append(record) or True)

from gossamer.cluster.net.channels import open_channel

silent = socket.create_server(("127.0.0.1", 0))
address = f"127.0.0.1:{silent.getsockname()[1]}"

async def call():
    channel = open_channel(address, "peer", None, 60.0, largest_bytes=100)
    pending = channel.unary_unary("/service/method")(b"", wait_for_ready=True)
    await asyncio.sleep(0)
    return channel, pending

async def go_on(earlier):
    kept = await call()
    earlier._cython_call.cancel("its loop has closed")
    while not errors:
        await asyncio.sleep(0.01)
    asyncio.get_running_loop().call_soon(first.call_soon, print)
    await asyncio.sleep(0)
    os._exit(0)

first = asyncio.new_event_loop()
channel, pending = first.run_until_complete(call())
first.close()
asyncio.run(go_on(pending))
"""


@pytest.mark.processes
def test_only_the_programs_own_use_of_a_closed_loop_prints_a_traceback() -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=200, check=True
    )
    assert "PollerCompletionQueue" not in done.stderr
    assert "Exception in callback BaseEventLoop.call_soon" in done.stderr


def test_other_errors_of_grpcs_poller_are_logged() -> None:
    error = RuntimeError("a real fault")
    text = "Exception in callback PollerCompletionQueue._handle_events()"
    record = logging.makeLogRecord({"msg": text, "exc_info": (RuntimeError, error, None)})
    assert _is_worth_logging(record)
