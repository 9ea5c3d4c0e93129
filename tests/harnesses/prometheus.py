"""A real Prometheus on loopback, with the shipped alert rules."""

import json
import subprocess
import tempfile
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harnesses.polling import wait_until
from harnesses.ports import reserve_address

RULES = Path(__file__).parents[2] / "examples" / "prometheus" / "alerts.yml"


def get(url: str) -> str:
    without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with without_proxy.open(url, timeout=30) as answer:
        return str(answer.read().decode())


@dataclass
class Prometheus:
    address: str
    process: subprocess.Popen[bytes]

    def query(self, expression: str) -> list[dict[str, Any]]:
        url = f"http://{self.address}/api/v1/query?query={urllib.parse.quote(expression)}"
        return list(json.loads(get(url))["data"]["result"])

    def firing(self) -> set[str]:
        """The alerts that fire now, such as "GossamerLossRising"."""
        return {row["metric"]["alertname"] for row in self.query('ALERTS{alertstate="firing"}')}

    def fired(self) -> set[str]:
        """The alerts that have fired at any time."""
        return {row["metric"]["alertname"] for row in self.query('ALERTS{alertstate="firing"}[1d]')}

    def wait(self, holds: Callable[[], object], timeout_s: float = 120.0) -> None:
        def is_so() -> object:
            with suppress(OSError):  # it is starting
                return holds()
            return False

        wait_until(
            is_so, lambda: f"firing: {self.firing()}", running=[self.process], timeout_s=timeout_s
        )


@contextmanager
def prometheus(target: str) -> Iterator[Prometheus]:
    """Scrape HOST:PORT each second. The first scrape comes about five seconds after the start."""
    with tempfile.TemporaryDirectory() as folder:
        configuration = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "500ms"},
            "rule_files": [str(RULES)],
            "scrape_configs": [{"job_name": "run", "static_configs": [{"targets": [target]}]}],
        }
        Path(folder, "prometheus.yml").write_text(json.dumps(configuration))
        address = reserve_address()
        command = ["prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data"]
        command += [f"--web.listen-address={address}", "--log.level=error"]
        with subprocess.Popen(command, cwd=folder) as process:
            try:
                server = Prometheus(address, process)
                server.wait(lambda: server.query("vector(1)"))
                yield server
            finally:
                process.kill()
