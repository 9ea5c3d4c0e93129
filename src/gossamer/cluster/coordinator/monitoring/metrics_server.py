"""The HTTP endpoint of `--metrics`. `prometheus_client` is imported only if it is used."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Protocol

from gossamer.cluster.net.addresses import join_address, split_address
from gossamer.core.shell import needs_extra
from gossamer.errors import ConfigError
from gossamer.notices import notify

if TYPE_CHECKING:
    from datetime import datetime

    from prometheus_client.core import Metric

    from gossamer.cluster.coordinator.monitoring.history import History
    from gossamer.runtime.membership.state_machine import Membership

_LAST_SCRAPE_S = 65.0  # Prometheus scrapes once a minute by default
_ANSWER_S, _POLL_S = 30.0, 0.2


class Scraped(Protocol):
    """The part of a coordinator that metrics are read from."""

    membership: Membership
    history: History
    ended: asyncio.Event

    @property
    def left_s(self) -> float | None:
        """Return the run's time left, if that is known."""

    def certificate_ends(self) -> dict[str, datetime]:
        """Return the expiry time of each certificate in use, by holder."""


class _Collector:
    """Reads the metrics for the HTTP threads, in the event loop that owns the state."""

    def __init__(self, run: Scraped) -> None:
        self._run = run
        self._loop = asyncio.get_running_loop()
        self._started_s = time.time()
        self._scraped_s: deque[float] = deque(maxlen=4)
        self._end_was_seen = False

    def collect(self) -> list[Metric]:
        return asyncio.run_coroutine_threadsafe(self._read(), self._loop).result(_ANSWER_S)

    async def _read(self) -> list[Metric]:
        from gossamer.cluster.coordinator.monitoring.metrics import run_metrics

        run = self._run
        self._scraped_s.append(time.monotonic())
        self._end_was_seen = run.ended.is_set()
        ends = run.certificate_ends()
        return run_metrics(run.membership, run.history, ends, self._started_s, run.left_s)

    async def wait_for_last_scrape(self, stop: asyncio.Event) -> None:
        """Let a regular scraper see the end, or it would take the exit for a crash."""
        if len(self._scraped_s) < 2 or stop.is_set() or not self._run.ended.is_set():
            return
        first_s, *_, last_s = self._scraped_s
        until_s = last_s + min(last_s - first_s + 2.0, _LAST_SCRAPE_S)
        if not self._end_was_seen and (left_s := until_s - time.monotonic()) > 0:
            notify(
                "waits_for_scrape",
                f"waiting up to {left_s:.0f} s for a last scrape of the metrics",
                severity="info",
            )
        while not (self._end_was_seen or stop.is_set()) and time.monotonic() < until_s:
            await asyncio.sleep(_POLL_S)
        await asyncio.sleep(_POLL_S)  # for its thread to send the answer


def check_metrics_address(address: str | None) -> None:
    """Raise `ConfigError` if metrics cannot be served there, before a run's files are touched."""
    if address is not None:
        with _listening(address, None):
            pass


@asynccontextmanager
async def serving_metrics(
    run: Scraped, address: str | None, stop: asyncio.Event
) -> AsyncIterator[None]:
    """Serve a run's metrics at HOST:PORT, unless that is None. Raises `ConfigError`.

    Args:
        stop: cuts the wait for the last scrape short.
    """
    if address is None:
        yield
        return
    collector = _Collector(run)
    with _listening(address, collector) as bound:
        notify("metrics_address", f"metrics at http://{bound}/metrics", severity="info")
        yield
        await collector.wait_for_last_scrape(stop)


@contextmanager
def _listening(address: str, collector: _Collector | None) -> Iterator[str]:
    with needs_extra("cluster", "--metrics"):
        from prometheus_client import CollectorRegistry, start_http_server
    registry = CollectorRegistry()
    if collector is not None:
        registry.register(collector)
    try:
        host, port = split_address(address)
        server, _ = start_http_server(port, host, registry)
    except (ConfigError, OSError, UnicodeError) as error:
        raise ConfigError(
            f"--metrics: cannot listen at {address} ({error}); give an address of this machine "
            f"with a free port, such as 127.0.0.1:9700"
        ) from None
    try:
        yield join_address(host, server.server_port)
    finally:
        server.shutdown()
        server.server_close()
