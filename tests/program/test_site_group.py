"""The gloo groups of a site: failures to connect name the variable to set; exits are clean."""

import logging
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch.distributed as dist

from gossamer.errors import RunFailed
from gossamer.program.loop_exit import keeping_process_group
from gossamer.program.ranks import process_group
from gossamer.program.ranks.process_group import GroupSite
from gossamer.program.ranks.site import Site


@pytest.fixture
def group(monkeypatch: pytest.MonkeyPatch) -> Iterator[dist.ProcessGroup]:
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield dist.group.WORLD
    dist.destroy_process_group()


def test_a_failure_names_the_variable(
    group: dist.ProcessGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "missing0")
    with pytest.raises(RunFailed, match=r"set GLOO_SOCKET_IFNAME .* it is 'missing0' here$"):
        GroupSite(group)


def test_runs_that_end_in_any_order_leave_a_group_destroyable(monkeypatch) -> None:
    destroyed = []
    monkeypatch.setattr(dist, "destroy_process_group", destroyed.append)
    runs = [keeping_process_group() for _ in range(2)]
    for run in runs:
        run.__enter__()
    for run in runs:
        run.__exit__(None, None, None)
    dist.destroy_process_group()
    assert destroyed == [None]


def test_a_long_wait_names_it_too(
    group: dist.ProcessGroup, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    logged = threading.Event()

    class Noting(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            logged.set()

    monkeypatch.setattr(process_group, "CONNECTED_S", 0.0)
    monkeypatch.setattr("gossamer.notices._log.handlers", [caplog.handler, Noting()])
    monkeypatch.setattr(dist, "new_group", lambda *_, **__: logged.wait(60) and group)
    GroupSite(group)
    assert "set GLOO_SOCKET_IFNAME" in caplog.text
    assert "it is not set here" in caplog.text


def test_a_group_inherits_no_operation_of_a_single_process() -> None:
    """Such an operation would silently leave out the other ranks."""
    operations = {name for name, member in vars(Site).items() if callable(member)}
    operations.discard("__annotate_func__")  # Python's own, for the annotated attributes
    assert "barrier" in operations and operations <= vars(GroupSite).keys()


NEVER_ENTERED = """
import os, sys, torch, torch.distributed as dist
from gossamer.program.ranks.process_group import GroupSite
from gossamer.training.sharding import group
group.TICK_S = 0.05
child = os.fork()
dist.init_process_group("gloo", f"file://{sys.argv[1]}", rank=int(child > 0), world_size=2)
site = GroupSite(dist.group.WORLD)
site.combine(torch.zeros(2), ((4,),))
site.barrier()
if not child:  # rank 0 calls rank 1 while that one exits
    site._shards._thread.join()
    os._exit(0)
sys.exit(7)
"""


@pytest.mark.extended
@pytest.mark.processes
def test_a_rank_that_never_enters_the_run_keeps_its_exit_code(tmp_path: Path) -> None:
    done = subprocess.run([sys.executable, "-c", NEVER_ENTERED, tmp_path / "store"], check=False)
    assert done.returncode == 7
