"""A site whose processes cannot connect by gloo says which variable to set."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator

import pytest
import torch.distributed as dist

from gossamer.cluster.join import process_group
from gossamer.cluster.join.process_group import GroupSite
from gossamer.errors import RunFailed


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


def test_a_long_wait_names_it_too(
    group: dist.ProcessGroup, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    logged = threading.Event()

    class Noting(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            logged.set()

    monkeypatch.setattr(process_group, "CONNECTED_S", 0.0)
    monkeypatch.setattr(process_group._log, "handlers", [caplog.handler, Noting()])
    monkeypatch.setattr(dist, "new_group", lambda *_, **__: logged.wait(60))
    GroupSite(group)
    assert "set GLOO_SOCKET_IFNAME" in caplog.text
    assert "it is not set here" in caplog.text
