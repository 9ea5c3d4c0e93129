"""The options of `launch --hosts`: their checks, and the record that they make."""

import os
import shutil
from pathlib import Path
from typing import Any

from gossamer.cluster.net.addresses import split_address
from gossamer.cluster.net.link_options import known_rate
from gossamer.errors import ConfigError
from gossamer.launch.ssh import address
from gossamer.launch.ssh.host_list import parse_hosts
from gossamer.launch.ssh.record import HostsRecord
from gossamer.launch.ssh.supplies import data_paths

_STORED_AS_GIVEN = (
    "words",
    "attach",
    "host_folder",
    "activate",
    "setup",
    "env",
    "gpus",
    "coordinator",
    "listen",
    "tunnel",
    "metrics",
    "bucket",
    "rate",
)


def record_of(given: dict[str, Any], kept: HostsRecord | None) -> HostsRecord:
    """Return the record of a new run, or the `kept` one, with options. Raises `ConfigError`."""
    fields: dict[str, Any] = dict(kept) if kept else {"directory": Path.cwd()}
    fields |= {key: given[key] for key in _STORED_AS_GIVEN if key in given}
    if "hosts" in given:
        fields["hosts"] = parse_hosts(given["hosts"])
        fields["away"] = {}
    if "recipe" in given:
        fields["recipe"] = os.path.relpath(given["recipe"], fields["directory"])
    if "data" in given:
        fields["data"] = data_paths.by_name(given["data"], fields["directory"])
        fields["inner_data"] = data_paths.inner_paths(given["data"])
    record = HostsRecord(**fields)
    if kept and Path(kept.host_folder) != Path(record.host_folder):
        raise ConfigError(
            f"--host-folder {record.host_folder}: this run's files are in {kept.host_folder}, and "
            f"stay there; leave the option out"
        )
    record.words = tuple(
        data_paths.in_copy(word, record.data, record.directory) for word in record.words
    )
    record.assign_sites(kept)
    if kept and kept.first_host != record.first_host:
        record.forget_first_host(given)
    if kept and record.tunnel and not kept.tunnel:  # the address now stands for the sshd
        record.coordinator = given.get("coordinator")
    _check_options(given, record)
    _check_addresses(record)
    _check_rate_and_bucket(given)
    check_this_machine(record)
    if kept is None:
        advice = "put the program into a folder of its own, and launch from there"
        data_paths.refuse_home(record.directory, f"the working folder {record.directory}", advice)
    return record


def _check_options(given: dict[str, Any], record: HostsRecord) -> None:
    if "on" in given or "cpus" in given:
        raise ConfigError("--on and --cpus do not go with --hosts; leave them out")
    if given.get("workers") not in (None, len(record.hosts)):
        raise ConfigError("--workers: each host is one")
    if "hosts" in given and "words" in given and "recipe" in given:
        raise ConfigError(
            f"{given['recipe']} counts as a RECIPE, which does not go with a program; leave it "
            f"out, or join it to --hosts by a comma if it is a host"
        )
    if bool(record.words) == bool(record.recipe):
        raise ConfigError("give either a RECIPE, or `--` and a program")
    if record.recipe and record.recipe.startswith("../"):
        raise ConfigError("the recipe must be in the working folder")
    if record.recipe and record.attach:
        raise ConfigError("--attach is for a program; leave it out")
    if any("deliver_model" in change for change in given.get("changes", ())):
        raise ConfigError("--hosts needs deliver_model unchanged")


def _check_addresses(record: HostsRecord) -> None:
    """Check their form; only the hosts can tell whether they lead anywhere."""
    address.split_given(record.coordinator)
    try:
        if record.metrics is not None:
            split_address(record.metrics)
    except ConfigError as error:
        raise ConfigError(f"--metrics: {error}") from None


def _check_rate_and_bucket(given: dict[str, Any]) -> None:
    known_rate(given.get("rate"))
    if given.get("bucket"):
        from gossamer.launch.sites.preparation import (
            check_bucket,  # only now, as it imports PyTorch
        )

        check_bucket(given["bucket"])


def check_this_machine(record: HostsRecord) -> None:
    """Raise `ConfigError` unless it has the variables, programs and code of a record."""
    unset = [name.partition("=")[0] for name in record.env if name not in os.environ]
    if unset:
        names = ", ".join(unset)
        raise ConfigError(f"--env {names}: export the variable here, and give only its name")
    absent = [tool for tool in ("ssh", "rsync", "git") if not shutil.which(tool)]
    if absent:
        raise ConfigError(f"--hosts needs {' and '.join(absent)} on this machine; install that")
    if not record.directory.is_dir():
        raise ConfigError(f"the code in {record.directory} is gone; move it back")
