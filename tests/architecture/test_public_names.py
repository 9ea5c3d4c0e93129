"""The package's public names: all listed, all there, and none a burden before it is used."""

from __future__ import annotations

import ast
import inspect
import subprocess
import sys

import pytest

import gossamer


def test_every_public_name_leads_somewhere() -> None:
    assert sorted([*gossamer._HOMES, "__version__"]) == sorted(gossamer.__all__)
    for name, home in gossamer._HOMES.items():
        assert getattr(gossamer, name) is getattr(sys.modules[home], name)
    assert dir(gossamer) == sorted(gossamer.__all__)


def test_types_and_values_come_from_the_same_place() -> None:
    """What a type checker reads under TYPE_CHECKING is what runs."""
    (typed,) = (n for n in ast.parse(inspect.getsource(gossamer)).body if isinstance(n, ast.If))
    imports = [
        (alias.name, node.module)
        for node in typed.body
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("gossamer")
        for alias in node.names
    ]
    assert dict(imports) == gossamer._HOMES


def test_an_unknown_name_is_an_attribute_error() -> None:
    with pytest.raises(AttributeError, match="no attribute 'Dilocco'"):
        _ = gossamer.Dilocco


@pytest.mark.processes
def test_processes_without_tensors_do_not_import_torch() -> None:
    modules = (
        "cli",  # for help and usage errors
        "cli.hosts.launch_hosts",  # until it has begun to log in
        "launch.ssh.access",
        "launch.ssh.host.agent",
        "launch.processes.reaper",
        "launch.sites.start",
        "cluster.relay_process",
    )
    code = f"""
import sys, {", ".join(f"gossamer.{name}" for name in modules)}
from pathlib import Path
from unittest.mock import Mock
from gossamer.launch.sites.site_programs import SiteOptions, SitePrograms

site = Mock(is_relay=False, worker=0, changes=None, coordinator="127.0.0.1:1", bucket=None, run="a")
site.name = "site-0"
options = SiteOptions(words=("true",), rate="1Mbit/s", out="memory://run")
SitePrograms(Path(), site, options)
sys.exit("torch" in sys.modules)"""
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
