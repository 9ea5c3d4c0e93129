"""The launcher's handle on one `gossamer start` on a host: the coordinator, or a site."""

import copy
import json
import os
import threading
import time
from collections.abc import Callable, Sequence
from multiprocessing.pool import ThreadPool
from pathlib import Path
from typing import Any, Concatenate

from gossamer.cluster.outcome import LAUNCHED_VARIABLE
from gossamer.core.checks import LOGINS_AT_ONCE
from gossamer.core.units import format_duration
from gossamer.errors import ConfigError, RunFailed
from gossamer.launch.processes.rank_launchers import ranks_started_by
from gossamer.launch.ssh.connection.login import ConnectionLost, Login
from gossamer.launch.ssh.host import agent, authorized_keys, folders, gpus, ports, processes
from gossamer.launch.ssh.record import HostsRecord
from gossamer.notices import DETAIL_CODES_VARIABLE, hides_details, notify

RETRY_PAUSES_S = (3.0, 10.0, 30.0, 60.0)
_NAME_LENGTH_MAX = 64
_ROUTINE = (  # the notices of `gossamer start` that a launcher's user does not need
    "site_starts",
    "stopping",
    "waits_for_coordinator",
    "waits_for_syncer",
    "coordinator_connected",
    "setting_overridden",
    "model_delivered",
    "interrupted",
    "resumed",  # the coordinator says it
    "other_run",  # a new coordinator takes up the run after a move
    "syncer_without_checkpoint",  # the syncer says what it has lost
)
_ROUTINE_WITH_TUNNELS = (*_ROUTINE, "slower_path")


class Node:
    """The coordinator (`index` None) or a site of a run. Failures raise `RunFailed`.

    Attributes:
        name: that of its folder and its site file.
        about: None until it has been connected.
        offset: that of the next line in its log.
    """

    def __init__(self, record: HostsRecord, host: str, index: int | None) -> None:
        self.record = record
        self.host = host
        self.index = index
        self.name = "coordinator" if index is None else f"site-{index}"
        self.about: agent.About | None = None
        self.offset: int | None = None
        self._login: Login | None = None
        self._lock = threading.Lock()

    @property
    def label(self) -> str:
        """Its name in messages."""
        is_repeated = [each.name for each in self.record.hosts].count(self.host) > 1
        if is_repeated or self.index is None:
            return f"{self.host}/{self.name}"
        return self.host

    @property
    def folder(self) -> str:
        """Its folder on the host, below Gossamer's."""
        return f"{self.record.remote}/{self.name}"

    @property
    def site_name(self) -> str:
        """The name of the site in whose code it runs; the coordinator takes the first site's."""
        return f"site-{self.record.indices[0]}" if self.index is None else self.name

    @property
    def is_tunnelled(self) -> bool:
        """True if the node reaches the coordinator through a tunnel."""
        return self.record.tunnel and self.host != self.record.first_host

    @property
    def is_connected(self) -> bool:
        """True while the connection is open."""
        return self._login is not None and self._login.is_open

    def connect(self, *options: str) -> None:
        """Log in, with further `options` of ssh."""
        self.close()
        record = self.record
        self._login = Login(
            self.host,
            record.activate,
            *options,
            needs_gossamer=record.setup is None,
            host_folder=record.host_folder,
        )
        self.call_host(folders.choose_parent, record.host_folder)
        self.about = self.call_host(agent.describe)

    def beside(self, record: HostsRecord, name: str) -> Node:
        """Return the node with this folder name in a run on the same host; it shares the login."""
        other = copy.copy(self)
        other.record = record
        other.name = name
        return other

    def close(self) -> None:
        """End the connection; `gossamer start` goes on."""
        if self._login is not None:
            self._login.close()

    def call[**P, T](
        self, function: Callable[Concatenate[Path, P], T], *arguments: P.args, **_: P.kwargs
    ) -> T:
        """Call a function of the package `host` there, with the node's folder and `arguments`."""
        return self._request(function, self.folder, arguments)

    def call_host[**P, T](self, function: Callable[P, T], *arguments: P.args, **_: P.kwargs) -> T:
        """Call a function of the package `host` that needs no node's folder."""
        return self._request(function, None, arguments)

    def _request[T](self, function: Callable[..., T], folder: str | None, arguments: Any) -> T:
        if self._login is None:
            raise ConnectionLost(f"{self.host}: no SSH connection")
        request = json.dumps([function.__module__, function.__name__, folder, arguments])
        with self._lock:
            answer = json.loads(self._login.exchange(request + "\n"))
            while "progress" in answer:
                notify("setting_up", setup_line(self.host, *answer["progress"]), severity="info")
                answer = json.loads(self._login.exchange(""))
        if "error" in answer:
            raise RunFailed(f"{self.host}: {answer['error']}")
        value: T = answer["value"]
        return value

    def state(self) -> processes.State:
        """Return the state of its `gossamer start`."""
        return self.call(processes.state)

    def start(self, command: processes.Command | None = None) -> None:
        """Run `gossamer start` on the host, with its own `command` unless another is given."""
        if self.index is None and self.record.port:
            self.call_host(ports.reserve, [self.record.port])  # a killed one has lost its port
        self.offset = self.call(processes.start, command or self.command())
        if self.index is None:
            self.admit_tunnels()

    def admit_tunnels(self) -> None:
        """Let the run's key, if it has one, reach this running coordinator."""
        if self.record.public_key and self.record.port:
            self.call(authorized_keys.admit, self.record.public_key, self.record.port)

    def command(self) -> processes.Command:
        """Return how its `gossamer start` runs."""
        record = self.record
        variables = record.passed_variables()
        variables[LAUNCHED_VARIABLE] = os.devnull
        words = [f"./{record.recipe}"] if record.recipe else []
        if hides_details():
            routine = _ROUTINE_WITH_TUNNELS if record.tunnel else _ROUTINE
            variables[DETAIL_CODES_VARIABLE] = " ".join(routine)
        else:
            variables[DETAIL_CODES_VARIABLE] = ""
            words.append("--verbose")
        is_site = self.index is not None
        words += self._site_words() if is_site else self._coordinator_words()
        return processes.Command(
            words=words,
            site=self.site_name,
            variables=variables,
            import_roots=record.import_roots,
            gpus=self.gpu_request() if is_site else None,
            is_tunnelled=self.is_tunnelled,
        )

    def gpu_request(self) -> gpus.GpuRequest:
        """Return which of its host's GPUs a site sees, and how many its command uses."""
        assert self.index is not None
        positions = self.record.gpus_of(self.index)
        count: int | None = 1  # a recipe's worker is one process
        if self.record.words:
            torchrun_default = len(positions) if positions else 1
            count = ranks_started_by(self.record.words, torchrun_default=torchrun_default)
        visible = self.record.passed_variables().get(gpus.VISIBLE)
        sites = self.record.sites_beside(self.index)
        return gpus.GpuRequest(
            positions=positions,
            place=sites.index(self.index),
            sites=len(sites),
            count=count,
            visible=visible,
        )

    def _coordinator_words(self) -> list[str]:
        words = [f"--name={_name_on_pages(self.host, self.name)}"]  # also that of its syncer
        if self.record.listens_at:
            words.append(f"--listen={self.record.listens_at}")
        if self.record.metrics:
            words.append(f"--metrics={self.record.metrics}")
        if self.record.bucket and self.record.take_over:
            words.append(f"--take-over={self.record.take_over}")
        if self.record.rate and self.record.first_syncers:
            words.append(f"--rate={self.record.rate}")
        return words

    def _site_words(self) -> list[str]:
        record = self.record
        words = [f"--name={_name_on_pages(self.label, self.name)}"]
        if record.loopback and self.host == record.first_host:
            words.append(f"--coordinator={record.loopback}")
        if record.rate:
            words.append(f"--rate={record.rate}")
        if record.attach:
            words.append("--attach")
        return [*words, "--", *record.words]


def setup_line(host: str, elapsed_s: float, last_line: str) -> str:
    """Return the progress of an installation, with the last line of its output."""
    return f"{host}: installing for {format_duration(elapsed_s)}{': ' * bool(last_line)}{last_line}"


def _name_on_pages(label: str, otherwise: str) -> str:
    reads_as_index = label.isdigit()
    return otherwise if reads_as_index else label[-_NAME_LENGTH_MAX:]


def nodes_of(record: HostsRecord) -> list[Node]:
    """Return the coordinator, and after it the sites."""
    sites = [Node(record, host.name, index) for index, host in record.sites.items()]
    return [Node(record, record.first_host, None), *sites]


def persistently[T](
    action: Callable[[Node], T], node: Node, is_spare: Callable[[], bool] = lambda: False
) -> T:
    """Do something that may be repeated, and log in anew a few times if the connection breaks.

    Args:
        is_spare: asked after each login that fails; True gives the host up.
    """
    for pause_s in RETRY_PAUSES_S:
        try:
            return action(node)
        except ConnectionLost as error:
            notify("connection_lost", f"{error}. Continuing in {pause_s:.0f} s")
        time.sleep(pause_s)
        try:
            node.connect()
        except ConnectionLost:
            if is_spare():
                raise
    return action(node)


def failures_of(action: Callable[[Node], object], nodes: Sequence[Node]) -> list[str]:
    """Do something for all nodes side by side, and return the distinct error messages."""

    def attempt(node: Node) -> str | None:
        try:
            action(node)
        except RunFailed as error:
            return str(error)
        return None

    with ThreadPool(LOGINS_AT_ONCE) as pool:
        failures = [failure for failure in pool.map(attempt, nodes) if failure]
    return list(dict.fromkeys(failures))


def times_since_end_s(nodes: Sequence[Node]) -> list[float]:
    """Return how long ago each node that answers has ended; 0 for one that runs."""
    times_s: list[float] = []
    failures_of(lambda node: times_s.append(node.call(processes.ended_ago_s)), nodes)
    return times_s


def on_all(action: Callable[[Node], object], nodes: Sequence[Node]) -> None:
    """Do something for all nodes side by side. Raises `ConfigError` with each host's failure."""
    failures = failures_of(action, nodes)
    for failure in failures[:-1]:
        notify("host_failed", failure, severity="error")
    if failures:
        raise ConfigError(failures[-1])
