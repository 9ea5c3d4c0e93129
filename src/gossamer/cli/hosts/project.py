"""`gossamer runs`, `clean` and `send-packages`: what a project keeps on its hosts."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from gossamer.cli.options import JsonOption, print_json
from gossamer.cli.processes import require_cluster_extra
from gossamer.core.shell import gossamer_command, print_note, printable
from gossamer.core.units import format_bytes
from gossamer.errors import ConfigError, RunFailed

if TYPE_CHECKING:
    from gossamer.launch.ssh.inventory import Inventory, RunOnHosts


FoldersArgument = Annotated[
    list[Path] | None,
    typer.Argument(
        metavar="RUN", help="Folders of `launch --hosts`; default: those in this folder."
    ),
]
AllOption = Annotated[
    bool,
    typer.Option("--all", help="Also remove the environment and data that the next run would use."),
]
DropCheckpointsOption = Annotated[
    bool,
    typer.Option(
        "--drop-checkpoints", help="Do not fetch the program's folders checkpoint-N first."
    ),
]
_HOSTS = typer.Option(metavar="A,B", help="The hosts, as for `launch`.", show_default=False)
_HOST_FOLDER = typer.Option(metavar="DIR", help="As for `launch`.")
_ACTIVATE = typer.Option(metavar="COMMAND", help="As for `launch`.")
_ATTACH = typer.Option("--attach", help="The program is an unedited Hugging Face Trainer.")


def runs(folders: FoldersArgument = None, *, json: JsonOption = False) -> None:
    """List this project's runs over SSH, with their state and their disk use on each host.

    Examples:

        gossamer runs

        gossamer runs ../elsewhere --json
    """
    from gossamer.report.tables import plain_table, stdout_console

    with _inventory_of(folders) as inventory:
        listed = [_described(run) for run in inventory.runs]
    if json:
        print_json({"runs": listed, "shared_bytes": inventory.shared_bytes})
        return
    rows = [[run["run"], run["state"], run["model"], _sizes(run["bytes"])] for run in listed]
    rows += [[kind, "shared", "-", _sizes(sizes)] for kind, sizes in inventory.shared_bytes.items()]
    rows = [[printable(cell) for cell in row] for row in rows]
    headings = ("run", "state", "model", "disk use")
    stdout_console().print(plain_table(None, headings, rows, texts=range(4), drop=()))
    if any(run.parts and run.reason_to_keep() is None for run in inventory.runs):
        print_note(
            f"to remove ended runs from the hosts: {gossamer_command('clean', *folders or ())}"
        )


def clean(
    folders: FoldersArgument = None,
    *,
    everything: AllOption = False,
    drop_checkpoints: DropCheckpointsOption = False,
    json: JsonOption = False,
) -> None:
    """Remove ended runs from their hosts, unless a model there has not been fetched.

    A removed run cannot be resumed. Its folder on this machine stays, and first gets the files of
    programs and trackers that only a host has. Environments and data go when no run uses them,
    except the newest.

    Examples:

        gossamer clean

        gossamer clean runs/mine-1 --all
    """
    removed = []
    kept = {}
    failures = []
    freed_bytes = 0
    with _inventory_of(folders) as inventory:
        chosen = [run for run in inventory.runs if run.folder or not folders]
        maybe_on_hosts = (run for run in chosen if run.parts or run.state == "unknown")
        for run in maybe_on_hosts:
            failures += inventory.remove_key(run)
            reason = run.reason_to_keep()
            if reason:
                kept[_name_of(run)] = reason
                continue
            own_failures = inventory.remove(run, fetches_checkpoints=not drop_checkpoints)
            failures += own_failures
            if run.parts and not own_failures:
                removed.append(_name_of(run))
                freed_bytes += sum(part["size_bytes"] for part in run.parts.values())
        shared_bytes, shared_failures = inventory.remove_unused(keeps_newest=not everything)
    freed_bytes += shared_bytes
    failures += shared_failures
    refusals = [f"{name} stays, as {reason}" for name, reason in kept.items()]
    if json:
        print_json({"removed": removed, "kept": kept, "freed_bytes": freed_bytes})
    else:
        what = ", ".join(removed) or "no run"
        print_note(f"removed {what} from the hosts, and freed {format_bytes(freed_bytes)}")
    if failures:
        raise RunFailed("; ".join(dict.fromkeys(failures)))
    if folders and refusals:
        raise ConfigError("; ".join(refusals))
    for refusal in refusals:
        print_note(refusal)


def print_status_of_hosts(folder: Path, *, json: bool) -> None:
    """Print `gossamer status` for a run over SSH whose first host does not answer."""
    from gossamer.launch.ssh.access import status_of_hosts
    from gossamer.report.tables import plain_table, stdout_console

    status = status_of_hosts(folder)
    if json:
        print_json(dict(status))
        return
    typer.echo(printable(f"run {folder} ({status['phase']}), as its other hosts see it"))
    rows = [
        [printable(site["host"]), site["state"], str(site["saved_round"] or "-")]
        for site in status["sites"]
    ]
    headings = ("host", "site", "saved round")
    stdout_console().print(plain_table(None, headings, rows, texts=range(2), drop=()))
    print_note(f"continue with: {gossamer_command('launch', '--resume', folder)}")


@contextmanager
def _inventory_of(folders: list[Path] | None) -> Iterator[Inventory]:
    require_cluster_extra()
    from gossamer.launch.ssh.inventory import Inventory, run_folders

    folders = folders or run_folders(Path())
    if not folders:
        raise ConfigError(
            f"{Path.cwd()} has no run of `launch --hosts`; go to the project's folder, or name a "
            f"run's"
        )
    with closing(Inventory(folders)) as inventory:
        inventory.survey()
        yield inventory


def _name_of(run: RunOnHosts) -> str:
    return str(run.folder or Path(run.host_folder, "gossamer-runs", run.remote))


def _described(run: RunOnHosts) -> dict[str, Any]:
    if run.has_model_here:
        model = "fetched"
    elif run.has_model_there:
        model = "on the hosts"
    else:
        model = "-"
    sizes = {host: part["size_bytes"] for host, part in run.parts.items()}
    return {"run": _name_of(run), "state": run.state, "model": model, "bytes": sizes}


def _sizes(by_host: dict[str, int]) -> str:
    return ", ".join(f"{host} {format_bytes(size)}" for host, size in by_host.items()) or "-"


def send_packages(
    hosts: Annotated[str, _HOSTS],
    *,
    host_folder: Annotated[str, _HOST_FOLDER] = "~",
    activate: Annotated[str | None, _ACTIVATE] = None,
    attach: Annotated[bool, _ATTACH] = False,
    json: JsonOption = False,
) -> None:
    """Download Python and this project's packages, and send them to hosts without the internet.

    From then on, `launch --hosts` installs only what was sent on those hosts.

    Examples:

        gossamer send-packages --hosts gpu1,gpu2
    """
    require_cluster_extra("cluster")
    from gossamer.launch.ssh import options
    from gossamer.launch.ssh.connection import login
    from gossamer.launch.ssh.host_list import parse_hosts
    from gossamer.launch.ssh.record import HostsRecord
    from gossamer.launch.ssh.supplies import sent_packages

    record = HostsRecord(
        directory=Path.cwd(),
        hosts=parse_hosts(hosts),
        host_folder=host_folder,
        activate=activate,
        attach=attach,
    )
    options.check_this_machine(record)
    with login.asking_about_keys(record.hosts_with_files):
        sent_packages.send_packages(record)
    if json:
        print_json({"hosts": record.hosts_with_files})
    print_note(f"{', '.join(record.hosts_with_files)} can now install the packages; launch again")
