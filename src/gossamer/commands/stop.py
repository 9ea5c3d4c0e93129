"""`gossamer stop` and `gossamer drain`: end a run, or one worker, after a checkpoint."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer

from gossamer.commands.options import JsonOption, print_json
from gossamer.commands.processes import CertsOption, ProxyOption
from gossamer.commands.status import RunArgument, ask
from gossamer.report.event_lines import event_line
from gossamer.utils.shell import print_note

if TYPE_CHECKING:
    from gossamer.cluster.coordinator.client import Client


def stop(
    run: RunArgument,
    *,
    certs: CertsOption = None,
    proxy: ProxyOption = None,
    json: JsonOption = False,
) -> None:
    """Stop a run: all workers finish the same round, save a checkpoint, and exit.

    Their exit code is 130. The run can be resumed without losing a step. If rounds take 5 s or
    more, each gossip worker ends after its own current round, and one round may be repeated. If the
    run uses certificates, this command needs the coordinator's, or a shared site.json.

    Examples:

        gossamer stop runs/cluster

        gossamer stop coordinator.json
    """
    first = ask(run, certs, lambda client: client.drain(None), proxy)
    if json:
        print_json({"round": first})
    else:
        print_note(event_line("leaving", {"worker": None, "round": first}))


def drain(
    run: RunArgument,
    worker: Annotated[int, typer.Argument(metavar="WORKER", help="Index of the worker, from 0.")],
    *,
    certs: CertsOption = None,
    proxy: ProxyOption = None,
    json: JsonOption = False,
) -> None:
    """Let one worker save a checkpoint and leave the run after its current round.

    The others do not wait for it. If you start the worker again with `gossamer worker`, it copies
    the state of another one; `gossamer launch` does not restart it. If the run uses certificates,
    this command needs the coordinator's or the worker's own.

    Examples:

        gossamer drain runs/cluster 3

        gossamer drain site-3.json 3
    """

    async def request(client: Client) -> tuple[bool, int]:
        is_here = any(row.worker == worker and row.alive for row in (await client.status()).workers)
        return is_here, await client.drain(worker)

    was_here, first = ask(run, certs, request, proxy)
    if json:
        print_json({"worker": worker, "round": first})
    elif not was_here:
        print_note(
            f"worker {worker} is not in the run now, and is retired; if it is just starting and "
            f"joins all the same, drain it again"
        )
    else:
        print_note(event_line("leaving", {"worker": worker, "round": first}))
