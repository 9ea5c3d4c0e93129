"""`gossamer probe`: the rate and latency between every two sites, written for plans and recipes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from gossamer.cli.options import JsonOption, check_ending, print_json
from gossamer.cli.processes import (
    CertsOption,
    DataPortOption,
    ProxyOption,
    require_cluster_extra,
)
from gossamer.core.shell import gossamer_command, print_note
from gossamer.core.units import WITH_UNITS, parse_duration
from gossamer.errors import ConfigError

if TYPE_CHECKING:
    from rich.table import Table

    from gossamer.cluster.net.certs import Credentials
    from gossamer.cluster.probe import MeasuredLinks
    from gossamer.cluster.probe.findings import Finding


JoinOption = Annotated[
    str | None,
    typer.Option(metavar="HOST:PORT", help="Address of worker 0; omit it on worker 0 itself."),
]
IndexOption = Annotated[
    int | None,
    typer.Option(
        metavar="I", help="Index of this site: 1, 2, ...; default: that of its certificate."
    ),
]
AdvertiseOption = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT",
        help="Address at which the other sites reach this one, if it is not that of --listen.",
    ),
]
SiteFileArgument = Annotated[
    Path | None,
    typer.Argument(metavar="[FILE]", help="A site-N.json or site.json, in place of --certs."),
]


def probe(
    file: SiteFileArgument = None,
    *,
    join: JoinOption = None,
    workers: Annotated[
        int | None,
        typer.Option(metavar="N", help="For worker 0: number of sites, itself included."),
    ] = None,
    index: IndexOption = None,
    certs: CertsOption = None,
    listen: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="Address at which this site listens.")
    ] = "127.0.0.1:0",
    advertise: AdvertiseOption = None,
    data_port: DataPortOption = None,
    proxy: ProxyOption = None,
    out: Annotated[
        Path,
        typer.Option(
            "--out",
            metavar="FILE",
            help="File for the result (.toml); an existing one is replaced.",
        ),
    ] = Path("links.toml"),
    json: JsonOption = False,
) -> None:
    """Measure the bandwidth and latency between sites, and write them to a file.

    Start it at every site: one listens as worker 0, and the others join it. `gossamer plan` takes
    the file with --link, and a recipe with network = "links.toml". Exits with 3 if two sites cannot
    reach each other. It sends as a run would, which takes a few seconds for each partner nearby and
    a minute for a distant one, and says what limits each pair: the link's rate, the TCP window or
    packet loss.

    Sites that accept no inbound connections leave out --listen. Worker 0 is their relay, so start
    it where the run's coordinator will be.

    Examples:

        gossamer probe site-0.json --workers 3 --listen 10.0.0.1:7700

        gossamer probe --join 10.0.0.1:7700 --listen 10.0.0.2:7701 --certs certs
    """
    require_cluster_extra()
    from gossamer.cluster.net.sockets import allow_many_sockets
    from gossamer.cluster.probe import Probe

    if (join is None) == (workers is None):
        raise ConfigError(
            "give --workers N at the site that listens, and --join HOST:PORT at the others"
        )
    index, credentials = _identity(file, index, certs, is_leader=join is None)
    check_ending("--out", out, ".toml")  # by which the option --link of a plan tells it from a rate
    if out.is_dir():
        raise ConfigError(f"--out {str(out)!r} is a folder; name a file, such as links.toml")
    site = Probe(
        index,
        listen=listen,
        advertise=advertise,
        data_port=data_port,
        proxy=proxy,
        tell=print_note,
        credentials=credentials,
    )
    allow_many_sockets()
    if join is None:
        measured = asyncio.run(site.lead(workers or 0, partial(_print_join_command, file, certs)))
    else:
        measured = asyncio.run(site.follow(join))
    measured.check()
    _write(measured, out)
    if json:
        print_json(_as_json(measured, out))
        return
    from gossamer.report.tables import stdout_console

    stdout_console().print(_table(measured), "", _limits_table(measured))
    print_note(f'written: {out}; for a plan: --link {out}; in a recipe: network = "{out}"')


def _identity(
    file: Path | None, index: int | None, certs: Path | None, *, is_leader: bool
) -> tuple[int, Credentials | None]:
    """Return this site's index and credentials. Raises `ConfigError`."""
    from gossamer.deployment import credentials_of
    from gossamer.launch.sites.site_file import read_site_file

    if file is None:
        index = _own_index(index, certs, is_leader=is_leader)
        return index, credentials_of(certs, f"worker-{index}")
    if certs is not None:
        raise ConfigError(f"--certs: {file} holds its own certificates; leave it out")
    content = read_site_file(file)
    index = content.worker if index is None else index
    if index is None or f"worker-{index}.pem" not in content.certificates:
        raise ConfigError(f"{file} is not the file of site {index or 0}; give that site's file")
    if is_leader != (index == 0):
        how = "--index 1, 2, ..." if content.places else "their own files"
        raise ConfigError(f"{file}: site 0 listens (--workers), and the others --join with {how}")
    return index, content.credentials(f"worker-{index}")


def _own_index(index: int | None, certs: Path | None, *, is_leader: bool) -> int:
    """Return this site's index: 0, the given one, or its certificate's. Raises `ConfigError`."""
    from gossamer.cluster.net.certs import certified_worker

    if is_leader:
        if index not in (None, 0):
            raise ConfigError(f"--index {index}: the site that listens is worker 0")
        return 0
    if index is None:
        if certs is None:
            raise ConfigError("without --certs, say which worker this site is: --index 1, 2, ...")
        index = certified_worker(certs)
    if index < 1:
        raise ConfigError(f"--index {index}: the sites that join are workers 1, 2, ...")
    return index


def _print_join_command(file: Path | None, certs: Path | None, address: str) -> None:
    if file is not None:
        command = gossamer_command("probe", "FILE", "--join", address, "--listen", "HOST:PORT")
        command += " (if they accept connections), and for a shared file --index 1, 2, ..."
    elif certs is None:
        command = gossamer_command("probe", "--join", address, "--index", "1") + " (or 2, 3, ...)"
    else:
        command = gossamer_command("probe", "--join", address, "--certs", str(certs))
        command += " --listen HOST:PORT, with an address of their own if they accept connections"
    print_note(f"worker 0 listens; the others join with: {command}")


def _write(measured: MeasuredLinks, out: Path) -> None:
    """Write the result as a [network] table with a path for each pair."""
    import tomli_w

    from gossamer.cluster.probe.findings import verdict_of
    from gossamer.lab.plan.links import network_of_pairs
    from gossamer.report.run_folder import write_file

    rates = [[float(f"{rate * 8:.3g}") / 8 for rate in row] for row in measured.rates]
    findings = measured.findings
    startups = _matrix(measured, lambda found: found.startup_s, 0.0)
    network = network_of_pairs(
        rates,
        _rounded(measured.latencies),
        startups=_rounded(startups) if findings else None,
        limits=_matrix(measured, lambda found: verdict_of(found).limit, None),
        relayed=[pair for pair, found in findings.items() if found.path == "relayed"],
    )
    table = network.model_dump(exclude_unset=True, exclude_none=True, context=WITH_UNITS)
    addresses = "".join(f"# worker {i}: {a}\n" for i, a in enumerate(measured.addresses))
    text = f"# Measured by `gossamer probe`, each pair by itself.\n{addresses}\n"
    write_file(out, text + tomli_w.dumps({"network": table}))


def _matrix[T](measured: MeasuredLinks, value: Callable[[Finding], T], other: T) -> list[list[T]]:
    """Return a value of each pair's finding, and `other` where there is none."""
    sites = range(len(measured.addresses))
    findings = measured.findings
    return [[value(findings[i, j]) if (i, j) in findings else other for j in sites] for i in sites]


def _rounded(seconds: list[list[float]]) -> list[list[float]]:
    # Read from text, as a recipe is: only such a number is written back as it was, "5.1ms".
    return [[parse_duration(f"{float(f'{1e3 * s:.3g}'):f}ms") for s in row] for row in seconds]


def _as_json(measured: MeasuredLinks, out: Path) -> dict[str, Any]:
    from gossamer.cluster.probe.findings import verdict_of

    pairs = [
        {"source": i, "destination": j, **found.model_dump(), **verdict_of(found)._asdict()}
        for (i, j), found in measured.findings.items()
    ]
    return {
        "schema_version": 1,
        "file": str(out),
        "addresses": list(measured.addresses),
        "latency_s": measured.latencies,
        "bytes_per_s": measured.rates,
        "pairs": pairs,
    }


def _table(measured: MeasuredLinks) -> Table:
    from gossamer.report.tables import plain_table

    indices = [str(index) for index in range(len(measured.addresses))]
    marks = _matrix(measured, lambda found: "*" * (found.path == "relayed"), "")
    remarks = ["* relayed by worker 0"] * any(map(any, marks))
    rows = []
    for i, (rates, latencies) in enumerate(zip(measured.rates, measured.latencies, strict=True)):
        cells = [
            "-" if i == j else f"{marks[i][j]}{8e-6 * rate:,.4g} ({1e3 * latency:.3g})"
            for j, (rate, latency) in enumerate(zip(rates, latencies, strict=True))
        ]
        rows.append([str(i), *cells])
    title = "Mbit/s (latency in ms) from row to column"
    table = plain_table(title, ["worker", *indices], rows, remarks=remarks)
    table.min_width = len(title)
    return table


def _limits_table(measured: MeasuredLinks) -> Table:
    """Return a line for each pair with what limits it, and below them what the user can do."""
    from gossamer.cluster.probe.findings import verdict_of
    from gossamer.report.tables import plain_table

    rows = []
    advice: dict[str, None] = {}
    for (i, j), found in measured.findings.items():
        verdict = verdict_of(found)
        advice |= dict.fromkeys(verdict.advice)
        rows.append([f"{i} to {j}", found.path, str(found.connections or 1), verdict.words])
    headings = ["pair", "path", "connections", "limit"]
    title = "What limits each pair"
    table = plain_table(title, headings, rows, texts=(0, 1, 3), remarks=list(advice))
    table.width = 80
    table.columns[-1].ratio = 1  # takes the room that is left
    return table
