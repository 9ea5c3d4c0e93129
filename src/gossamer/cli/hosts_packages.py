"""`gossamer send-packages`: a Python and the project's packages for hosts without the internet."""

from pathlib import Path
from typing import Annotated

import typer

from gossamer.cli.options import JsonOption, print_json
from gossamer.cli.processes import require_cluster_extra
from gossamer.core.shell import print_note

_HOSTS = typer.Option(metavar="A,B", help="The hosts, as for `launch`.", show_default=False)
_HOST_FOLDER = typer.Option(metavar="DIR", help="As for `launch`.")
_ACTIVATE = typer.Option(metavar="COMMAND", help="As for `launch`.")
_ATTACH = typer.Option("--attach", help="The program is an unedited Hugging Face Trainer.")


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
    from gossamer.launch.ssh import host_keys, options, sent_packages
    from gossamer.launch.ssh.host_list import parse_hosts
    from gossamer.launch.ssh.record import HostsRecord

    record = HostsRecord(
        directory=Path.cwd(),
        hosts=parse_hosts(hosts),
        host_folder=host_folder,
        activate=activate,
        attach=attach,
    )
    options.check_this_machine(record)
    with host_keys.asking_about(record.hosts_with_files):
        sent_packages.send_packages(record)
    if json:
        print_json({"hosts": record.hosts_with_files})
    print_note(f"{', '.join(record.hosts_with_files)} can now install the packages; launch again")
