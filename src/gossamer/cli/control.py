"""`gossamer status`, `stop` and `drain`: the commands that ask the coordinator of an active run.

Other commands reach it in the same way, by `ask` and `through_ssh`.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from datetime import datetime, timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from gossamer.cli.options import JsonOption, print_json
from gossamer.cli.processes import CertsOption, ProxyOption, require_cluster_extra
from gossamer.cluster.outcome import Outcome
from gossamer.cluster.site_name import index_in
from gossamer.core.files.atomic import HOSTS_JSON, PROGRAM_JSON, is_launched_folder
from gossamer.core.files.text_files import parse_toml, read_text
from gossamer.core.shell import gossamer_command, print_note, printable
from gossamer.errors import ConfigError, RunFailed
from gossamer.report.event_lines import event_line, is_routine

if TYPE_CHECKING:
    from gossamer.cluster.coordinator.client import Client
    from gossamer.cluster.net.certs import Credentials
    from gossamer.runtime.membership.protocol import Status


PATIENCE_S = 10.0  # for an answer
_DIAL_S = 1.5

RunArgument = Annotated[
    str,
    typer.Argument(
        metavar="FILE|ADDRESS|RUN",
        help="A file of `gossamer prepare`, the address of the coordinator (HOST:PORT), its "
        "--store, the folder of that store, or the folder of a launched run.",
    ),
]


def status(
    run: RunArgument,
    *,
    certs: CertsOption = None,
    proxy: ProxyOption = None,
    json: JsonOption = False,
) -> None:
    """Show the state of a run between machines: what is wrong, its sites, recent events.

    It also shows the newest held-out loss and incidents, the recent throughput between each pair of
    processes, which pairs are relayed, and each site's versions, device and share of the data.
    A finished run is read from its folder, a site's folder, or its bucket's URL.

    Examples:

        gossamer status runs/cluster

        gossamer status site-1.json

        gossamer status 10.0.0.1:7700 --certs certs --json
    """
    require_cluster_extra()
    from gossamer.launch.ssh.access import FirstHostAway

    try:
        run = through_ssh(run)
    except FirstHostAway:
        from gossamer.cli.hosts.project import print_status_of_hosts

        print_status_of_hosts(Path(run), json=json)
        return
    may_answer = _may_answer(run, certs, proxy)
    if not may_answer and _print_if_finished(run, json=json):
        return
    try:
        answer = ask(run, certs, lambda client: client.status(), proxy).model_dump(mode="json")
    except RunFailed:  # a proxy or a load balancer accepts connections without the coordinator
        if may_answer and _print_if_finished(run, json=json):
            return
        raise
    if json:
        print_json(answer)
    else:
        _print_status(answer)


def _print_status(answer: dict[str, Any]) -> None:
    from gossamer.cluster.net.certs import describe_peer
    from gossamer.report.cluster_view import (
        goodput_line,
        held_out_line,
        newest_events,
        worker_table,
    )
    from gossamer.report.pair_rates import pairs_of_status, rate_table
    from gossamer.report.site_tables import (
        SITE_HEADINGS,
        age_lines,
        merge_interval_lines,
        share_table,
        site_rows,
        trouble_lines,
    )
    from gossamer.report.tables import plain_table, stdout_console

    console = stdout_console()
    for line in (_headline(answer), *trouble_lines(answer)):
        console.print(line, soft_wrap=True)
    if sites := site_rows(answer):
        console.print("", plain_table(None, SITE_HEADINGS, sites, texts=range(4), drop=()), "")
    for line in filter(None, (goodput_line(answer), held_out_line(answer))):
        console.print(line, soft_wrap=True)
    if answer.get("delivery"):
        console.print(printable(answer["delivery"]), soft_wrap=True)
    console.print(worker_table(answer, {}))
    if (shares := share_table(answer["shares"], answer["held_out"])) is not None:
        console.print("", shares.for_terminal())
    if (
        rates := rate_table(pairs_of_status(answer), left_out=answer["pairs_left_out"])
    ) is not None:
        console.print("", rates.for_terminal(), "")
    peer_ids = [row["worker"] for row in answer["workers"] if row["role"] == "syncer"]
    syncers = max(peer_ids) + 1 - answer["num_workers"] if peer_ids else 0
    name = partial(describe_peer, num_workers=answer["num_workers"], num_syncers=syncers)
    for line in merge_interval_lines(answer["workers"]) + age_lines(answer["workers"], name):
        console.print(line, soft_wrap=True)
    for platform, peers in answer["platforms"].items():
        line = printable(f"{', '.join(map(name, peers))}: {platform}")
        console.print(line, soft_wrap=True)
    recent = [event["fields"].get("message") for event in newest_events(answer)]
    for line in (line for line in answer["advice"] if line not in recent):
        console.print(f"warning: {line}", soft_wrap=True)
    for event in newest_events(answer):
        if is_routine(event["kind"], event["fields"]):
            continue
        at = datetime.now() - timedelta(seconds=event["age_s"])
        line = event_line(event["kind"], event["fields"], name=name)
        day = "" if at.date() == datetime.now().date() else f"{at:%Y-%m-%d} "
        console.print(f"{day}{at:%H:%M:%S}  {printable(line)}", soft_wrap=True)


def _headline(answer: dict[str, Any]) -> str:
    from gossamer.report.cluster_view import time_left

    is_degraded = answer["phase"] == "running" and any(row["trouble"] for row in answer["workers"])
    headline = f"run {answer['name']} ({'degraded' if is_degraded else answer['phase']})"
    if answer["round"] >= 0:
        members = ", ".join(map(str, answer["members"]))
        active = f"active: worker {members}" if members else "no worker is active"
        headline += f": round {answer['round']} of {answer['num_rounds']}; {active}"
    if left := time_left(answer):
        headline += f"; {left}"
    if answer["spares"]:
        headline += f"; spare machines: {answer['spares']}"
    return headline


def _may_answer(run: str, certs: Path | None, proxy: str | None) -> bool:
    """Return whether a coordinator may be listening, which knows more than the run's files."""
    from gossamer.cluster.net.addresses import dial

    try:
        address, _ = _connection(run, certs)
        return "://" not in run and (
            bool(proxy) or asyncio.run(dial(address, _DIAL_S)) == "accepted"
        )
    except ConfigError:  # `ask` reports it
        return False


def _print_if_finished(run: str, *, json: bool) -> bool:
    """Print the end of a run if its files have one. Raises `RunFailed` for a spoilt run."""
    from gossamer.launch.sites.finished_run import finished_run

    if (end := finished_run(run)) is None:
        if "://" in run:
            raise ConfigError(f"{run} holds no finished run; for an active one give its site file")
        return False
    if json:
        print_json(end._asdict())
    else:
        name = f"{end.name}: " if end.name else ""
        rounds = "" if end.num_rounds is None else f" after {end.num_rounds} rounds"
        goodput = "" if end.goodput is None else f", with a goodput of {end.goodput:.0%}"
        typer.echo(
            printable(f"{name}the run has finished{rounds}{goodput} (read from {end.source})")
        )
    if end.failure:
        raise Outcome(
            "undelivered" if end.is_undelivered else "spoilt", printable(end.failure)
        ).error()
    return True


def ask[T](
    run: str,
    certs: Path | None,
    question: Callable[[Client], Awaitable[T]],
    proxy: str | None = None,
) -> T:
    """Return the answer of a run's coordinator.

    Args:
        run: a site file, its address, its store, or a folder with that.
        certs: folder with a certificate; None: the one that a launched run's recipe names.
        proxy: the URL of an HTTP proxy to connect through.

    Raises `ConfigError` where there is no such run, and `RunFailed` where nobody answers.
    """
    require_cluster_extra()
    from gossamer.cluster.coordinator.client import Client
    from gossamer.launch.sites.site_file import explaining_refusal, names_site_file

    address, credentials = _connection(run := through_ssh(run), certs)

    async def call() -> T:
        client = Client(address, credentials=credentials, gives_up_s=PATIENCE_S, proxy=proxy)
        try:
            async with asyncio.timeout(PATIENCE_S):
                return await question(client)
        except TimeoutError:
            hint = "" if proxy or credentials is None else " Behind a proxy, add --proxy"
            raise RunFailed(
                f"no coordinator answers at {address}; has the run ended, or was it stopped?{hint}"
            ) from None
        finally:
            await client.close()

    with explaining_refusal(Path(run), address) if names_site_file(run) else nullcontext():
        return asyncio.run(call())


def through_ssh(run: str, *, with_model: bool = False, with_best: bool = False) -> str:
    """Return `run`, or for the folder of an active run over SSH a site file that leads to it."""
    if not os.access(Path(run, HOSTS_JSON), os.R_OK):  # another user has only what was fetched
        return run
    from gossamer.launch.ssh.access import reach

    return str(reach(Path(run), with_model=with_model, with_best=with_best))


def _connection(run: str, certs: Path | None) -> tuple[str, Credentials | None]:
    """Return the coordinator's address and the credentials for it. Raises `ConfigError`."""
    from gossamer.launch.sites.site_file import names_site_file, read_site_file

    if names_site_file(run):
        if certs is not None:
            raise ConfigError(f"--certs: {run} holds its own certificates; leave it out")
        file = read_site_file(Path(run))
        return file.coordinator, file.credentials()
    if not Path(run).exists() and ":" not in run:
        raise ConfigError(
            f"no folder {run!r}; give the folder of a run, or the HOST:PORT of its coordinator"
        )
    address = _address_of(Path(run)) if Path(run).exists() else run
    return address, _credentials(certs or _certificates_of(Path(run)))


def _address_of(run: Path) -> str:
    from gossamer.cluster.coordinator.store import ADDRESS_SUFFIX, address_file
    from gossamer.cluster.net.addresses import reachable

    found = run.glob(f"*{ADDRESS_SUFFIX}") if run.is_dir() else [address_file(run)]
    files = [file for file in found if file.is_file()]
    if not files and (is_launched_folder(run) or (run / HOSTS_JSON).is_file()):
        raise _not_training(run)
    if len(files) != 1:
        report = gossamer_command("report", run)
        number = f"{len(files)} coordinators run" if files else "no coordinator runs"
        raise ConfigError(
            f"{number} in {str(run)!r}; give the HOST:PORT of one, or look at the results of a "
            f"run that has ended: {report}"
        )
    return reachable(files[0].read_text(encoding="utf-8"))


def _not_training(folder: Path) -> ConfigError:
    """Return the refusal for a launched run without a coordinator, with what its user can do."""
    from gossamer.launch.ssh.record import HostsRecord

    text = f"the run in {str(folder)!r} is not training; for its results: "
    text += gossamer_command("report", folder)
    if os.access(folder / HOSTS_JSON, os.R_OK) and HostsRecord.read(folder).is_removed:
        return ConfigError(text)
    resume = gossamer_command("launch", "--resume", folder)
    return ConfigError(f"{text}. If it was stopped or has failed, continue with: {resume}")


def _certificates_of(folder: Path) -> Path | None:
    """Return the certificates that the recipe of a launched run names, or that of a program."""
    for made in folder / "certs", folder / "coordinator" / "certs":  # by `launch`, by `start`
        if made.is_dir():
            return made
    named = None
    config = folder / "config.toml"
    if os.access(folder / PROGRAM_JSON, os.R_OK):  # which only its owner may
        from gossamer.launch.local.program_run import LaunchedProgram

        recipe, _ = LaunchedProgram.read(folder).resolved()
        named = recipe.cluster.certificates
    elif config.is_file():  # not loaded as a recipe, which would import PyTorch and the user's code
        try:
            named = parse_toml(read_text(config)).get("cluster", {}).get("certificates")
        except ValueError as error:
            raise ConfigError(f"cannot read {str(config)!r}: {error}") from None
    return None if named is None else Path(named)


def _credentials(folder: Path | None) -> Credentials | None:
    """Return the coordinator's certificate in a folder, or else the first that is there."""
    if folder is None:
        return None
    from gossamer.cluster.net.certs import COORDINATOR, Credentials

    keys = sorted(path.name.removesuffix("-key.pem") for path in folder.glob("*-key.pem"))
    names = [name for name in keys if name != "ca"]
    if not names:
        raise ConfigError(f"{str(folder)!r} holds no certificate with its key; see --certs")
    return Credentials.load(folder, COORDINATOR if COORDINATOR in names else names[0])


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
        from gossamer.cli.hosts.ending import stop_on_hosts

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
