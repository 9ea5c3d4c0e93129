"""`gossamer relay`: a relay on another machine than the coordinator's."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from gossamer.cli.options import JsonOption, print_json
from gossamer.cli.processes import AdvertiseOption, log_with_times, require_cluster_extra
from gossamer.core.files.atomic import SCHEMA_VERSION
from gossamer.core.process.signals import signals_call
from gossamer.core.shell import print_note
from gossamer.errors import ConfigError, Interrupted

if TYPE_CHECKING:
    from gossamer.cluster.net.certs import Credentials

RelayFileArgument = Annotated[
    Path | None,
    typer.Argument(
        metavar="[FILE]", help="The relay.json of `gossamer prepare --relay`, or a site.json."
    ),
]


def relay(
    file: RelayFileArgument = None,
    *,
    join: Annotated[
        str | None, typer.Option(metavar="HOST:PORT", help="Address of the coordinator.")
    ] = None,
    certs: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR", help="Folder with the relay's certificate (`gossamer certs --relay`)."
        ),
    ] = None,
    listen: Annotated[
        str,
        typer.Option(metavar="HOST:PORT", help="Address at which it listens; it may be port 443."),
    ],
    advertise: AdvertiseOption = None,
    json: JsonOption = False,
) -> None:
    """Start a separate relay for sites that accept no inbound connections.

    Use it in place of the coordinator's built-in relay if that machine is far away, or its traffic
    is slow or expensive. The run's processes switch to it automatically, and back while it is down.
    It cannot read or change what it forwards, and exits when the run ends.

    Examples:

        gossamer relay relay.json --listen 10.0.0.8:443

        gossamer relay --join hub:443 --certs certs --listen 0.0.0.0:443 --advertise relay:443
    """
    log_with_times()
    require_cluster_extra()
    from gossamer.cluster.net.sockets import allow_many_sockets
    from gossamer.cluster.relay_process import serve_relay

    coordinator, credentials = _access(file, join, certs)
    allow_many_sockets()

    def print_address(address: str) -> None:
        print_note(f"relay at {address}")
        if json:
            print_json({"schema_version": SCHEMA_VERSION, "address": address})
            sys.stdout.flush()  # whoever reads it needs it now, and the relay continues

    async def work() -> None:
        serving = asyncio.create_task(
            serve_relay(
                coordinator,
                listen=listen,
                advertise=advertise,
                credentials=credentials,
                on_start=print_address,
            )
        )

        def stop() -> None:
            serving.cancel()

        with signals_call(stop):
            await asyncio.wait([serving])
        if serving.cancelled():
            raise Interrupted("stopped; the coordinator relays until this is started again")
        serving.result()

    asyncio.run(work())
    print_note("the run has ended")


def _access(file: Path | None, join: str | None, certs: Path | None) -> tuple[str, Credentials]:
    """Return the coordinator's address and the relay's credentials. Raises `ConfigError`."""
    from gossamer.cluster.net.certs import RELAY_NAME, Credentials
    from gossamer.launch.sites.site_file import read_site_file

    if file is not None and certs is None:
        content = read_site_file(file)
        if f"{RELAY_NAME}.pem" not in content.certificates:
            raise ConfigError(
                f"{file} has no certificate of a relay; give the relay.json that `gossamer prepare "
                f"--out DIR --relay` writes"
            )
        return join or content.coordinator, content.credentials(RELAY_NAME)
    if file is not None or join is None or certs is None:
        raise ConfigError("give either a file of `gossamer prepare`, or --join and --certs")
    if certs.is_dir() and not (certs / f"{RELAY_NAME}.pem").exists():
        raise ConfigError(
            f"{certs} has no {RELAY_NAME}.pem; make it with `gossamer certs --out DIR --workers N "
            f"--extend --relay` where ca-key.pem is, and copy it here with {RELAY_NAME}-key.pem"
        )
    return join, Credentials.load(certs, RELAY_NAME)
