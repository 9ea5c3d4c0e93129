"""Hosts as providers deliver them: odd Pythons, no pip, uv, a wrong PyTorch, and a new key."""

import base64
import os
import pty
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from gossamer.launch.ssh.connection.node import Node
from gossamer.launch.ssh.host import environment, folders, host_packages
from gossamer.launch.ssh.host_list import parse_hosts
from gossamer.launch.ssh.record import HostsRecord
from gossamer.launch.ssh.starting import gpu_use
from gossamer.launch.ssh.supplies.own_wheel import pip_wheel
from harnesses.notices import Notices
from harnesses.ssh_hosts import SSHD, put, put_wheel

pytestmark = [pytest.mark.extended, pytest.mark.processes]

PYTHON = Path(sys.executable).resolve()
# It takes `-Pc CODE ARGUMENTS`, and has all packages, but calls itself 3.13.
TOO_OLD = f"""code=$2; shift 2
NAME=old exec {PYTHON} -Pc "import sys; sys.version_info = (3, 13, 9); $code" "$@"
"""
BASHRC = """case $- in *i*) ;; *) return;; esac
[ -n "$TMUX" ] || exit
printf Welcome
export PATH=~/venv:~/bin:$PATH HF_HOME='/my disk'
"""


def put_programs(folder: Path, programs: dict[str, str]) -> None:
    for name, text in programs.items():
        put(folder, {name: f"#!/bin/sh\n{text}\n"})
        (folder / name).chmod(0o755)


def python_named(name: str) -> str:
    """Return a Python that has only the packages in the folder `name`."""
    return f'NAME={name} PYTHONPATH=~/{name} exec {PYTHON} -S "$@"'


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The home of the host "gpu", whose logins run here."""
    ssh = 'while [ "$1" != -- ]; do shift; done; SHELL=/bin/bash exec sh -c "$3"'
    programs = {"ssh": ssh, "rsync": "", "python": TOO_OLD, "python3": python_named("login")}
    put_programs(tmp_path / "bin", programs | {"python3.14": python_named("numbered")})
    put(tmp_path, {".bashrc": BASHRC})
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.defpath}")
    for name in ("HF_HOME", "CUDA_VISIBLE_DEVICES", "TMUX", "PYTHONPATH"):
        monkeypatch.delenv(name, raising=False)
    return tmp_path


def site_on_host(activate: str | None) -> Node:
    hosts = parse_hosts("gpu")
    record = HostsRecord(directory=Path(), hosts=hosts, indices=[0], activate=activate, setup="")
    site = Node(record, "gpu", 0)
    site.connect()
    return site


@pytest.mark.parametrize(
    ("with_torch", "is_old", "activate", "chosen"),
    [
        ("login shell", False, None, "login"),
        ("shell", False, None, "shell"),
        ("numbered", True, None, "numbered"),
        ("shell numbered", False, "true", "login"),
        ("", True, "true", "numbered"),
    ],
)
def test_a_login_finds_the_python_with_pytorch(
    with_torch: str,
    is_old: bool,
    activate: str | None,
    chosen: str,
    *,
    home: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sys, "executable", "/only/on/the/laptop")
    put(home, {f"{name}/torch.py": "" for name in with_torch.split()})
    put_programs(home, {"venv/python3": python_named("shell")})
    if is_old:
        put_programs(home, {"bin/python3": TOO_OLD})
    with closing(site_on_host(activate)) as site:
        assert site.call_host(os.getenv, "NAME") == chosen
        assert site.call_host(os.getenv, "HF_HOME") == (None if activate else "/my disk")
        folder = "venv" if chosen == "shell" else "bin"
        if not is_old:  # the program's own `python3` is the same
            assert site.call_host(shutil.which, "python3") == f"{home}/{folder}/python3"


@pytest.mark.parametrize("works", [True, False])
def test_a_pytorch_that_cannot_use_the_gpu_is_named(
    works: bool, home: Path, notices: Notices
) -> None:
    torch = "from unittest.mock import Mock\n__version__ = '2.9'\nversion = Mock(cuda='13.0')\n"
    torch += "ones = Mock()" if works else "ones = Mock(side_effect=OSError('too old\\nmore'))"
    put(home, {"login/torch.py": torch})
    put_programs(home, {"bin/nvidia-smi": '[ "$1" = -L ] && echo "GPU 0: H100" || echo 535.1'})
    with closing(site_on_host("true")) as site:
        gpu_use.check_pytorch([site])
    assert notices.codes == ([] if works else ["gpu_unusable"])
    for text in notices.problems:
        assert "2.9 for CUDA 13.0" in text and "driver 535.1" in text and text.endswith("too old")


def set_up(site: Path, command: str, variables: dict[str, str]) -> dict[str, str]:
    """Make an environment with an empty Gossamer; return the variables of the site's program."""
    put_wheel(site, "gossamer", "1", "")
    (own,) = site.glob("*.whl")
    wheels = [(own.name, own.read_bytes()), pip_wheel()]
    variables |= {"PIP_NO_INDEX": "1", "UV_OFFLINE": "1"}
    setup = environment.Setup(
        command=command, site=site.name, wheel_name=own.name, variables=variables
    )
    environment.make(site, setup, {name: base64.b64encode(data).decode() for name, data in wheels})
    return os.environ | variables | environment.variables_of(site, site / "code", [])


@pytest.fixture
def site(home: Path) -> Path:
    """A site's folder, with the wheel of a helper in its code."""
    folder = folders.root() / "project/run/site-0"
    folder.mkdir(parents=True)
    put_wheel(folder / "code", "helper", "1", "print('helps')")
    return folder


def test_setup_needs_neither_pip_nor_ensurepip(site: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_packages, "lend_to", lambda _: None)
    put(site, {"debian/ensurepip.py": "raise ImportError"})
    variables = set_up(site, "pip install *.whl", {"PYTHONPATH": str(site / "debian")})
    words = ["python", "-c", "import gossamer, helper"]
    assert subprocess.check_output(words, env=variables, cwd=site) == b"helps\n"


def test_only_what_was_lent_is_taken_back(tmp_path: Path) -> None:
    packages = host_packages.packages_of(tmp_path)
    put(tmp_path, {"bin/torchrun": "own"})
    put(packages, {"torchdata-1.dist-info/METADATA": "Name: torchdata"})
    host_packages.lend_to(tmp_path)
    assert not host_packages.mixes_pytorches(tmp_path)
    put(packages, {"torch-1.dist-info/METADATA": "Name: torch"})
    assert host_packages.mixes_pytorches(tmp_path)
    host_packages.stop_lending_to(tmp_path)
    assert not list(packages.glob("*.pth"))
    programs = [path.name for path in tmp_path.glob("bin/*")]
    assert [name for name in programs if not name.startswith("pip")] == ["torchrun"]


@pytest.mark.scheduled
@pytest.mark.parametrize("then", ["python -c 'import torch'", "true"])
def test_an_own_pytorch_ends_the_use_of_the_hosts_packages(then: str, site: Path) -> None:
    # The host has pytest and pluggy. This PyTorch fails beside the former, and needs the latter.
    source = "import importlib.util, pluggy; assert not importlib.util.find_spec('pytest')"
    put_wheel(site / "code", "torch", "1", source)
    put_wheel(site / "code", "pluggy", "1", "print('own')")
    variables = set_up(site, f"mkdir clone && pip install -f . torch==1 pluggy && {then}", {})
    words = ["python", "-c", "import gossamer, torch"]
    assert subprocess.check_output(words, env=variables, cwd=site) == b"own\n"
    assert not Path(variables["VIRTUAL_ENV"], "bin/pytest").exists()


UV = shutil.which("uv")


@pytest.mark.skipif(UV is None, reason="needs uv")
@pytest.mark.parametrize("command", ["uv sync", 'uv venv --clear "$VIRTUAL_ENV" && uv sync'])
def test_uv_syncs_and_runs_in_the_runs_environment(command: str, site: Path, home: Path) -> None:
    (home / "bin/uv").symlink_to(UV)
    project = '[project]\nname = "mine"\nversion = "1"\ndependencies = ["helper"]\n'
    project += '[tool.uv.sources]\nhelper = { path = "helper-1-py3-none-any.whl" }'
    put(site, {"code/pyproject.toml": project, "code/train.py": "import gossamer, helper"})
    variables = set_up(site, command, {"UV_PYTHON": str(PYTHON)})
    (site / "code/helper-1-py3-none-any.whl").unlink()  # so that another sync would fail
    for words in (["python", "train.py"], ["uv", "run", "train.py"]):
        assert subprocess.check_output(words, env=variables, cwd=site / "code") == b"helps\n"
    assert not (site / "code/.venv").exists()


LOGS_IN = """
import fcntl, os, termios
from gossamer.launch.ssh.connection import login
if os.isatty(0):
    fcntl.ioctl(0, termios.TIOCSCTTY, 0)
with login.asking_about_keys(["gpu"]):
    login.Login("gpu", "true", needs_gossamer=False)
"""


@pytest.mark.skipif(not Path(SSHD).exists() or os.getuid() != 0, reason="needs root and an sshd")
@pytest.mark.parametrize("answer", [b"yes", b"no", None])
def test_only_the_user_accepts_a_new_hosts_key(answer: bytes | None, home: Path) -> None:
    """The sshd runs behind a pipe, and admits nobody."""
    Path("/run/sshd").mkdir(exist_ok=True)
    subprocess.run(["ssh-keygen", "-qN", "", "-ted25519", "-f", home / "key"], check=True)
    config = f"ProxyCommand {SSHD} -i -f /dev/null -h {home}/key -oDenyUsers=*\n"
    config += f"UserKnownHostsFile {home}/known\nGlobalKnownHostsFile none\nPubkeyAuthentication no"
    put(home, {"config": config})
    put_programs(home, {"bin/ssh": f'exec /usr/bin/ssh -F {home}/config "$@"'})
    keyboard, terminal = pty.openpty()
    with subprocess.Popen(
        [sys.executable, "-c", LOGS_IN],
        stdin=terminal if answer else subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        start_new_session=True,
    ) as launcher:
        os.close(terminal)
        if answer:
            shown = b""
            while b"(yes/no" not in shown:
                shown += os.read(keyboard, 1000)
            os.write(keyboard, answer + b"\n")
        error = launcher.communicate()[1].splitlines()[-1]
    os.close(keyboard)
    assert (home / "known").exists() is (answer == b"yes")
    assert (b"Permission denied" if answer == b"yes" else b"Host key verification failed") in error
