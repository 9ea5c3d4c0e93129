"""`gossamer certs`: issue, renew and revoke the certificates of a run."""

import re
from pathlib import Path
from typing import Annotated

import typer

from gossamer.cli.options import JsonOption, print_json
from gossamer.core.shell import needs_extra, print_note
from gossamer.errors import ConfigError


def certs(
    *,
    out: Annotated[Path, typer.Option("--out", metavar="DIR", help="Folder for the certificates.")],
    workers: Annotated[
        int | None,
        typer.Option("--workers", metavar="N", help="Number of workers."),
    ] = None,
    syncers: Annotated[
        int,
        typer.Option("--syncers", metavar="N", help="Number of syncers, if the method needs them."),
    ] = 0,
    relay: Annotated[
        bool,
        typer.Option(
            "--relay", help="Also make one for `gossamer relay`; the coordinator relays without it."
        ),
    ] = False,
    host: Annotated[
        list[str] | None,
        typer.Option(
            "--host",
            metavar="NAME|IP",
            help="Also put this name or address into every certificate. Repeatable.",
        ),
    ] = None,
    extend: Annotated[
        bool,
        typer.Option(
            "--extend",
            help="Add the missing certificates to an existing folder, and renew those that expire "
            "within a month.",
        ),
    ] = False,
    revoke: Annotated[
        list[str] | None,
        typer.Option(
            "--revoke",
            metavar="NAME",
            help="Revoke the certificate of a lost site, such as worker-3, even during a run, and "
            "issue a new one with that name. Repeatable. Needs no --workers; with it, implies "
            "--extend.",
        ),
    ] = None,
    json: JsonOption = False,
) -> None:
    """Make certificates for the coordinator, the workers and the syncers of a run.

    Each process needs ca.pem and its own NAME.pem and NAME-key.pem. Keep ca-key.pem private:
    anybody who has it can join the run. The certificates are valid for a year, and --extend renews
    them. They hold the names of the processes (worker-0, ...), so their addresses may change.

    Examples:

        gossamer certs --out certs --workers 8

        gossamer certs --out certs --workers 12 --extend

        gossamer certs --out certs --revoke worker-3
    """
    with needs_extra("cluster", "making certificates"):
        from gossamer.cluster.net import certs as authority

    names = list(dict.fromkeys(revoke or []))
    hosts = host or []
    if workers is None and (extend or relay or not names):
        raise ConfigError("--workers is missing; give the number of workers, such as --workers 8")
    authority.check_revocable(names)
    if (out / "ca-key.pem").is_file():  # or else `revoke` says that this is the wrong folder
        _check_issued(out, names, {"worker": workers or 0, "syncer": syncers, "relay": int(relay)})
    files = authority.revoke(out, names, hosts) if names else []
    if workers is not None:
        extend = extend or bool(names)
        files += authority.issue(
            out, workers, hosts, extend=extend, num_syncers=syncers, relay=relay
        )
    if names:
        _print_next_steps(files[0], names)
    if json:
        print_json({"folder": str(out), "files": [file.name for file in files]})
        return
    for file in files:
        typer.echo(str(file))
    print_note(f"{len(files)} files written; ca-key.pem stays with you")


def _check_issued(folder: Path, names: list[str], stated: dict[str, int]) -> None:
    """Raise `ConfigError` for a name that never had a certificate: the lost one would stay valid.

    Files may have been moved to their sites, so a higher index in the folder vouches for a name,
    and so does the number of its role's certificates that the user has `stated`.
    """
    for name in names:
        role, _, number = name.partition("-")
        index = int(number or 0)
        files = (re.fullmatch(rf"{role}-?(\d*)\.pem", path.name) for path in folder.iterdir())
        count = max([stated.get(role, 0), *(int(file[1] or 0) + 1 for file in files if file)])
        if index >= count:
            known = f"the last is {role}-{count - 1}" if count else f"it has no {role}'s"
            more = {"syncer": " --syncers N", "relay": " --relay"}.get(role, "")
            raise ConfigError(
                f"--revoke {name}: {folder} has no such certificate ({known}), so nothing was "
                f"revoked; check the name, or if its files were moved away, add the run's "
                f"--workers N{more}"
            )


def _print_next_steps(listing: Path, names: list[str]) -> None:
    """Print what makes a revocation take effect."""
    print_note(
        f"revoked: all earlier certificates of {', '.join(names)}. A coordinator whose --certs is "
        f"{listing.parent} shuts them out within seconds. If it uses another folder or machine, "
        f"copy {listing} beside its ca.pem now. Nothing has to be restarted; the coordinator's "
        f"log and `gossamer status` confirm it"
    )
    for name in names:
        print_note(f"the site that replaces {name} needs ca.pem, {name}.pem and {name}-key.pem")
