"""`gossamer rollback`: take a run back to an earlier round."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from gossamer.cli.control import ask
from gossamer.cli.options import JsonOption, print_json
from gossamer.cli.processes import CertsOption, ProxyOption, require_cluster_extra
from gossamer.core.files.atomic import HOSTS_JSON, is_launched_folder
from gossamer.core.shell import gossamer_command, print_note
from gossamer.errors import ConfigError
from gossamer.report.event_lines import event_line

if TYPE_CHECKING:
    from gossamer.runtime.membership.protocol import RollbackReply


def rollback(
    run: Annotated[
        str,
        typer.Argument(
            metavar="FILE|STORE|RUN|ADDRESS",
            help="The coordinator.json, the coordinator's --store, the folder of a run, or the "
            "address of a running coordinator.",
        ),
    ] = "coordinator.sqlite",
    *,
    to: Annotated[
        int | None,
        typer.Option(
            metavar="ROUND",
            min=0,
            max=10**15,
            help="Round to go back to; default: list the possible ones.",
        ),
    ] = None,
    skip_data: Annotated[
        bool,
        typer.Option(
            "--skip-data",
            help="Skip the batches of the abandoned rounds. Your own loop must give its loader to "
            "`run.prepare` or `state=`; a site warns if it cannot skip.",
        ),
    ] = False,
    certs: CertsOption = None,
    proxy: ProxyOption = None,
    json: JsonOption = False,
) -> None:
    """Roll a whole run back to an earlier round, with its optimizers and schedules.

    Under `gossamer start` the run continues from that round by itself. Any other running run is
    stopped, and continues from there when you start it again. Nothing is deleted.
    A run that waits for a newer checkpoint than that round's continues at once.

    Examples:

        gossamer rollback runs/cluster

        gossamer rollback coordinator.json --to 120 --skip-data
    """
    require_cluster_extra()
    from gossamer.cluster.coordinator.store import address_file, is_in_use
    from gossamer.cluster.net.addresses import reachable
    from gossamer.runtime.membership.protocol import RollbackRequest

    if skip_data and to is None:
        raise ConfigError("--skip-data needs --to ROUND")
    request = RollbackRequest(to_round=to, skip_data=skip_data)
    then = "start the coordinator again, and once it listens, the workers and any syncers"
    reply = None
    if (store := _store_of(run)) is not None:
        if is_launched := is_launched_folder(store.parent):
            then = f"continue with: {gossamer_command('launch', '--resume', store.parent)}"
        if address_file(store).is_file() and is_in_use(store):
            address = reachable(address_file(store).read_text(encoding="utf-8"))
            has_certificates = is_launched or (store.parent / "coordinator" / "certs").is_dir()
            run = str(store.parent) if has_certificates else address
        else:
            # Only here: it imports PyTorch, and meanwhile a running run would remove checkpoints.
            from gossamer.launch.rollback import roll_back

            reply = roll_back(store, request, is_launched=is_launched, bucket=_bucket_of(run))
    if reply is None:
        reply = ask(run, certs, lambda client: client.roll_back(request), proxy)
        then = f"all processes are stopping; when they have ended, {then}"
        then = "each `gossamer start` continues from there" if reply.restarts else then
    if to is None:
        _print_possible(reply, json=json)
    elif reply.continues and json:
        print_json({"to_round": to, "continues": True})
    elif reply.continues:
        print_note(f"the run continues from round {to}, with the workers that have waited")
    elif json:
        print_json(reply.rollbacks[-1].model_dump(mode="json"))
    else:
        print_note(f"{event_line('rollback', reply.rollbacks[-1].event())}; {then}")


def _bucket_of(run: str) -> str | None:
    from gossamer.launch.sites.finished_run import latest_run
    from gossamer.launch.sites.site_file import names_site_file, read_site_file

    return latest_run(Path(run), read_site_file(Path(run)))[1] if names_site_file(run) else None


def _store_of(run: str) -> Path | None:
    """Return the store that the argument names; None for an address. Raises `ConfigError`."""
    from gossamer.cluster.coordinator.store import is_store
    from gossamer.core.files.run_files import STORE_FILE
    from gossamer.launch.sites.site_file import names_site_file, read_site_file, started_in

    path = Path(run)
    if names_site_file(run):
        file = read_site_file(path)
        store = started_in(path, file) / STORE_FILE
        return store if file.worker is None and store.is_file() else None
    if (":" in run and not path.exists()) or (path / HOSTS_JSON).is_file():  # has only a copy
        return None
    stores = [path] if path.is_file() else list(path.glob("*.sqlite"))
    # The header of an earlier release's store may still be in its write-ahead log.
    stores = [store for store in stores if is_store(store) or Path(f"{store}-wal").exists()]
    if len(stores) != 1:
        raise ConfigError(
            f"found {len(stores)} stores of a coordinator at {run!r}; give its --store, the folder "
            f"of a launched run, or its HOST:PORT"
        )
    return stores[0]


def _print_possible(reply: RollbackReply, *, json: bool) -> None:
    from gossamer.runtime.membership.rollback import rounds_text

    if json:
        print_json({"rounds": [number for series in reply.possible for number in series.rounds]})
        return
    for series in reply.possible:
        workers = ", ".join(map(str, series.learners))
        typer.echo(f"round {rounds_text(series)}: kept by worker {workers}")
    for back in reply.rollbacks[-1:]:
        print_note(f"the last rollback was from round {back.from_round} to round {back.to_round}")
    if not reply.possible:
        print_note("no round is possible: the processes have reported no common checkpoint")
