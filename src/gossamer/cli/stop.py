"""`gossamer stop` and `gossamer drain`: end a run, or one worker, after a checkpoint."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from gossamer.cli.options import JsonOption, print_json
from gossamer.cli.processes import CertsOption, ProxyOption, require_cluster_extra
from gossamer.cli.status import RunArgument, ask
from gossamer.cluster.site_name import index_in
from gossamer.core.files import HOSTS_JSON
from gossamer.core.shell import print_note
from gossamer.errors import ConfigError
from gossamer.report.event_lines import event_line

if TYPE_CHECKING:
    from gossamer.cluster.coordinator.client import Client
    from gossamer.runtime.membership.protocol import Status


def stop(
    run: RunArgument,
    *,
    certs: CertsOption = None,
    proxy: ProxyOption = None,
    json: JsonOption = False,
) -> None:
    """Stop a run: the workers end their round, save a checkpoint, and exit.

    Their exit code is 130. The run can be resumed without losing a step. If rounds take 5 s or
    more, a program with the default method ends its round after a step or two. Each gossip worker
    then ends after its own current round, and one round may be repeated. If the run uses
    certificates, this command needs the coordinator's, or a shared site.json.

    For the folder of `launch --hosts` it waits for the end, and fetches the model.

    Examples:

        gossamer stop runs/cluster

        gossamer stop coordinator.json
    """
    if Path(run, HOSTS_JSON).is_file():
        if certs or proxy:
            raise ConfigError(f"{run} is reached through SSH; leave out --certs and --proxy")
        require_cluster_extra()
        from gossamer.cli.hosts_ending import stop_on_hosts

        stop_on_hosts(Path(run), json=json)
        return
    first = ask(run, certs, lambda client: client.drain(None), proxy)
    if json:
        print_json({"round": first})
    else:
        print_note(event_line("leaving", {"worker": None, "round": first}))


def drain(
    run: RunArgument,
    worker: Annotated[
        str,
        typer.Argument(metavar="WORKER", help="Its site's name in `status`, or its index from 0."),
    ],
    *,
    certs: CertsOption = None,
    proxy: ProxyOption = None,
    json: JsonOption = False,
) -> None:
    """Let one worker save a checkpoint and leave the run after its current round.

    The others do not wait for it. If you start the worker again with `gossamer worker`, it copies
    the run's current state; `gossamer launch` does not restart it. If the run uses certificates,
    this command needs the coordinator's or the worker's own.

    Examples:

        gossamer drain runs/cluster 3

        gossamer drain site.json gpu-a
    """

    async def request(client: Client) -> tuple[int, bool, int]:
        status = await client.status()
        index = _index_of(worker, status)
        syncers = (await client.settings()).sharing_syncers
        if status.num_workers < index < status.num_workers + syncers:
            index += syncers - 1  # no worker's index, but the number of an added site's file
        is_here = any(row.worker == index and row.alive for row in status.workers)
        return index, is_here, await client.drain(index)

    index, was_here, first = ask(run, certs, request, proxy)
    if json:
        print_json({"worker": index, "round": first})
    elif not was_here:
        print_note(
            f"worker {index} is not in the run now, and is retired; if it is just starting and "
            f"joins all the same, drain it again"
        )
    else:
        print_note(event_line("leaving", {"worker": index, "round": first}))


def _index_of(given: str, status: Status) -> int:
    """Return the worker that an index or a site's name stands for. Raises `ConfigError`."""
    from gossamer.runtime.membership.member_log import EPOCH_BITS

    index = index_in(given)
    if index is not None and 0 <= index < 1 << EPOCH_BITS:
        return index
    workers = [row for row in status.workers if row.role == "worker"]
    named = [row for row in workers if row.name == given]
    named = [row for row in named if not row.retired] or named
    if len(named) == 1:
        return named[0].worker
    if named:
        indices = ", ".join(str(row.worker) for row in named)
        raise ConfigError(f"workers {indices} all have the name {given!r}; give the index of one")
    known = ", ".join(f"{row.name!r} ({row.worker})" for row in workers[:8]) or "none has joined"
    more = "; `gossamer status` lists more" if len(workers) > 8 else ""
    raise ConfigError(f"no worker has the name {given!r}; give a name or an index: {known}{more}")
