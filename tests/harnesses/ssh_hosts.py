"""Three hosts with a real sshd, a network namespace and a home folder each, and a laptop.

The laptop knows them as gpu1, gpu2 and gpu3. It has no route to the address of gpu1, which it
reaches through gpu3 as a jump host. Each login prints a banner. All keys and settings are in one
temporary folder. Hosts that are `rent`ed accept only SSH, and have a Python without Gossamer.
"""

import os
import shlex
import shutil
import signal
import subprocess
import sys
import sysconfig
import zipfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from importlib.metadata import Distribution, distribution
from pathlib import Path

from packaging.requirements import Requirement

import gossamer
from gossamer.testing import namespaces
from harnesses.polling import wait_until

SSHD = "/usr/sbin/sshd"
NAMES = ("gpu1", "gpu2", "gpu3")
FOUR_NAMES = (*NAMES, "gpu4")
FIRST_ADDRESS = "10.78.0.1"
ACTIVATE = ("--activate", "source 'my env'")
SOURCES = str(Path(gossamer.__file__).parents[1])
PATIENCE_S = 1800
TENANT = "tenant"  # a user who is not root, and whom only the hosts' sshds know
_TENANT_ID = 54321


def missing() -> str | None:
    """Return why there can be no such hosts here, or None."""
    if not all(map(shutil.which, (SSHD, "ssh", "rsync"))):
        return "needs openssh-server and rsync"
    return namespaces.missing()


def put(root: Path, files: dict[str, str]) -> None:
    """Write files by their paths below a folder."""
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def put_wheel(
    folder: Path, name: str, version: str, source: str, requires: Iterable[str] = ()
) -> None:
    """Write a wheel of one module."""
    info = f"{name}-{version}.dist-info"
    folder.mkdir(exist_ok=True)
    with zipfile.ZipFile(folder / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
        wheel.writestr(f"{name}.py", source)
        metadata = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"
        metadata += "".join(f"Requires-Dist: {line}\n" for line in requires)
        wheel.writestr(f"{info}/METADATA", metadata)
        wheel.writestr(
            f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
        )
        wheel.writestr(f"{info}/RECORD", "")


def installed_for(packages: Iterable[str]) -> dict[str, Distribution]:
    """Return our installations of these packages and of all that they require, by name."""
    wanted = [Requirement(package) for package in packages]
    seen = set()
    installed = {}
    while wanted:
        requirement = wanted.pop()
        if str(requirement) in seen:
            continue
        seen.add(str(requirement))
        found = distribution(requirement.name)
        installed[found.name] = found
        for further in map(Requirement, found.requires or ()):
            extras = ({"extra": extra} for extra in ("", *requirement.extras))
            if further.marker is None or any(map(further.marker.evaluate, extras)):
                wanted.append(further)
    return installed


def python_with(folder: Path, packages: Iterable[str], base: str = sys.executable) -> Path:
    """Make a Python that has only these of our packages and their requirements; return its bin."""
    subprocess.run([base, "-m", "venv", "--without-pip", folder], check=True)
    own = Path(sysconfig.get_path("purelib", "venv", {"base": str(folder)}))
    for found in installed_for(packages).values():
        for top in {file.parts[0] for file in found.files or ()} - {"..", "__pycache__"}:
            if not (own / top).exists():
                (own / top).symlink_to(str(found.locate_file(top)))
    return folder / "bin"


@dataclass
class Command:
    """A command that runs on the laptop."""

    process: subprocess.Popen[bytes]
    log: Path

    def wait_for(self, text: str, times: int = 1) -> None:
        read = self.log.read_text
        wait_until(
            lambda: read().count(text) >= times, read, running=[self.process], timeout_s=PATIENCE_S
        )

    def output(self, code: int = 0) -> str:
        """Wait for the end with this exit code, and return stdout and stderr."""
        wait_until(
            lambda: self.process.poll() is not None, self.log.read_text, timeout_s=PATIENCE_S
        )
        assert self.process.returncode == code, (self.process.returncode, self.log.read_text())
        return self.log.read_text()


class SshHosts:
    """The hosts, and the laptop with its working folder `work`."""

    def __init__(self, root: Path, network: namespaces.Hosts, names: tuple[str, ...]) -> None:
        self.names = names
        self.root, self.network, self.work = root, network, root / "my $work"
        self._path = ""  # of logins, if not the default of sshd
        self.hidden: list[Path] = []  # programs that the hosts lack after their next boot
        self.started: list[subprocess.Popen[bytes]] = []
        for folder in (self.work, root / "bin", Path("/run/sshd")):  # sshd's empty chroot
            folder.mkdir(exist_ok=True)
        for key in ("host_key", "user_key"):
            subprocess.run(["ssh-keygen", "-qN", "", "-ted25519", "-f", root / key], check=True)
        (root / "known_hosts").write_text(f"* {(root / 'host_key.pub').read_text()}")
        (root / "ssh_config").write_text(
            f"Host gpu1\nHostName {FIRST_ADDRESS}\nProxyJump gpu3\n"
            f"Host gpu2\nHostName {network.address(1)}\nHost gpu3\nHostName {network.address(2)}\n"
            f"Host *\nPort 2222\nIdentityFile {root}/user_key\nIdentityAgent none\n"
            f"UserKnownHostsFile {root}/known_hosts\nGlobalKnownHostsFile none\nUpdateHostKeys no\n"
        )
        ssh = root / "bin" / "ssh"
        ssh.write_text(f'#!/bin/sh\nexec {shutil.which("ssh")} -F {root}/ssh_config "$@"\n')
        ssh.chmod(0o755)
        for name in (*self.names, "laptop"):
            (root / name).mkdir()
            (root / name / ".bashrc").write_text(f"echo Welcome; printf 'to {name}'\n")
            (root / name / "my env").write_text(
                f"export PATH={shlex.quote(str(Path(sys.executable).parent))}:$PATH MY_HOST={name} "
                f"PYTHONPATH={shlex.quote(SOURCES)} OMP_NUM_THREADS=1 HF_HUB_OFFLINE=1\n"
            )
        self.environment = os.environ | {
            "PATH": f"{ssh.parent}:{os.environ['PATH']}",
            "HOME": str(root / "laptop"),
            "PYTHONPATH": SOURCES,
        }

    def boot(self, name: str, *options: str, home: str | None = None) -> None:
        """Start a host's sshd, perhaps with another host's `home`."""
        index, log = self.names.index(name), self.root / f"{name}.log"
        inside = self.network.inside(index)
        address = ["ip", "address", "replace", f"10.78.0.{index + 1}/24", "dev", "eth0"]
        subprocess.run([*inside, *address], check=True)
        options += (
            f"AuthorizedKeysFile={self.root}/user_key.pub {self.authorized_keys(home or name)}",
            "StrictModes=no",
            "PidFile=none",
        )
        variables = f"HOME={self.root / (home or name)} OMP_NUM_THREADS=1 {self._path}"
        options += (f"SetEnv={variables}", f"HostKey={self.root}/host_key")
        options += ("Port=2222", "PermitUserRC=no", "PasswordAuthentication=no")
        options += ("KexAlgorithms=curve25519-sha256",)  # the default costs 0.3 s for each login
        log.write_text("")
        words = [SSHD, "-D", "-f", os.devnull, "-E", str(log), *(f"-o{each}" for each in options)]
        if (self.root / "passwd").exists():  # `ip netns exec` keeps this mount to that process
            mounts = 'mount --bind "$0" /etc/passwd && exec "$@"'
            words = ["sh", "-c", mounts, str(self.root / "passwd"), *words]
        for program in self.hidden:
            words = ["sh", "-c", 'mount --bind /dev/null "$0" && exec "$@"', str(program), *words]
        self.started.append(subprocess.Popen([*inside, *words]))
        Command(self.started[-1], log).wait_for("listening")

    def authorized_keys(self, name: str) -> Path:
        return self.root / name / ".ssh/authorized_keys"

    def rent(self, python: Path) -> None:
        """Let the hosts send nothing but SSH, and give their logins the programs in `python`."""
        self._path = f"PATH={python}:/usr/bin:/bin"
        for index, name in enumerate(self.names):
            for rule in ("dport 2222 pref 1", "sport 2222 pref 1", "prohibit pref 2"):
                words = ["ip", "rule", "add", "ipproto", "tcp", *rule.split()]
                subprocess.run([*self.network.inside(index), *words], check=True)
            self.power_off(name)
            self.boot(name)

    def add_tenant(self) -> None:
        """Give the homes to `TENANT`, who can log in after the next boot."""
        line = f"{TENANT}:*:{_TENANT_ID}:{_TENANT_ID}::/nonexistent:/bin/bash\n"
        (self.root / "passwd").write_text(Path("/etc/passwd").read_text() + line)
        self.root.chmod(0o755)
        for name in self.names:
            os.chown(self.root / name, _TENANT_ID, _TENANT_ID)

    def break_tunnel(self, name: str) -> None:
        """Kill the ssh of both of a host's tunnels."""
        pids = [pid for pid, line in self.processes(name).items() if line.startswith("ssh -F")]
        assert len(pids) == 2
        for pid in pids:
            os.kill(pid, signal.SIGKILL)

    def processes(self, name: str) -> dict[int, str]:
        """Return the command lines on a host, or on the "laptop", by process id."""
        space = (
            self.network.name(self.names.index(name))
            if name in self.names
            else self.network.hub_name
        )
        found = {}
        for pid in subprocess.check_output(["ip", "netns", "pids", space], text=True).split():
            with suppress(OSError):
                found[int(pid)] = Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ")
        return found

    def power_off(self, name: str) -> None:
        """Kill all processes in a host's namespace, its sshd included."""
        while pids := self.processes(name):
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

    def hide_from_laptop(self, index: int) -> None:
        """Take away the laptop's route to a host; the other hosts still reach it."""
        self._change_route("add", index)

    def show_to_laptop(self, index: int) -> None:
        self._change_route("del", index)

    def _change_route(self, verb: str, index: int) -> None:
        words = ["ip", "route", verb, "unreachable", self.network.address(index)]
        subprocess.run([*self.network.hub, *words], check=True)

    def wait_until_idle(self) -> None:
        """Wait until no process is left but the listening sshds."""

        def left() -> str:
            lines = (
                line for name in (*self.names, "laptop") for line in self.processes(name).values()
            )
            return "\n".join(line for line in lines if SSHD not in line)

        wait_until(lambda: not left(), left, pause_max_s=0.5, timeout_s=PATIENCE_S)

    def run(self, *words: str) -> Command:
        """Start a command on the laptop."""
        log = self.root / f"command-{len(self.started)}.log"
        with log.open("wb") as file:
            process = subprocess.Popen(
                [*self.network.hub, *words],
                cwd=self.work,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )
        self.started.append(process)
        return Command(process, log)

    def gossamer(self, *words: str) -> Command:
        return self.run(sys.executable, "-m", "gossamer", *words)


@contextmanager
def ssh_hosts(
    root: Path, names: tuple[str, ...] = NAMES, *, mbit: float = 10_000, round_trip_s: float = 0
) -> Iterator[SshHosts]:
    """Yield the running hosts, with their files in `root`."""
    if round_trip_s:
        links = namespaces.distant_hosts(len(names), mbit=mbit, round_trip_s=round_trip_s)
    else:
        links = namespaces.shaped_hosts(len(names), mbit=mbit)
    with links as network:
        hosts = SshHosts(root, network, names)
        try:
            for name in names:
                hosts.boot(name)
            yield hosts
        finally:
            for name in ("laptop", *names):
                hosts.power_off(name)
            for process in hosts.started:
                process.wait()
