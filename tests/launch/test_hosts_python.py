"""The Python and the packages that `launch --hosts` brings. No test here reaches an index."""

import os
import platform
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from importlib.metadata import distribution
from pathlib import Path
from unittest.mock import Mock

import pytest

from gossamer import __version__, cli
from gossamer.errors import ConfigError
from gossamer.launch.ssh.connection import login
from gossamer.launch.ssh.connection.node import Node, nodes_of
from gossamer.launch.ssh.connection.python_search import VERSIONS
from gossamer.launch.ssh.host import code_copy, environment, folders, installation, project
from gossamer.launch.ssh.options import record_of
from gossamer.launch.ssh.record import HostsRecord
from gossamer.launch.ssh.starting import startup
from gossamer.launch.ssh.supplies import own_wheel, provision, requirements
from harnesses.notices import Notices
from harnesses.python_mirror import put_python_mirror
from harnesses.ssh_hosts import put, put_wheel

PYTHON = Path(sys.executable).resolve()
UV = shutil.which("uv", path=os.pathsep.join([f"{sys.prefix}/bin", *os.get_exec_path()]))
HOST_FOLDER = "my $disk"
SSH = """while [ "$1" != -- ]; do shift; done
exec env -i HOME="{home}" PATH="{home}/bin:{path}" UV_OFFLINE=1 CONDA_OFFLINE=1 \\
  PIP_CONFIG_FILE="{home}/pip.conf" sh -c "$3"
"""
TOO_OLD = '[ "$1" = -V ] && echo Python 3.12.3'
Supply = Callable[..., Node]

needs_rsync = pytest.mark.skipif(not shutil.which("rsync"), reason="needs rsync")
needs_uv = pytest.mark.skipif(UV is None or not shutil.which("rsync"), reason="needs uv and rsync")


def put_program(path: Path, text: str) -> None:
    path.unlink(missing_ok=True)
    put(path.parent, {path.name: f"#!/bin/sh\n{text}\n"})
    path.chmod(0o755)


def pyproject(*dependencies: str, python: str = ">=3.10", more: str = "") -> dict[str, str]:
    text = f'[project]\nname = "mine"\nversion = "1"\nrequires-python = "{python}"\n'
    return {"pyproject.toml": f"{text}dependencies = {list(dependencies)}\n{more}"}


def lock(*packages: str) -> dict[str, str]:
    entry = '[[package]]\nname = "{}"\nversion = "{}"\nsource = {{ registry = "wheels" }}\n'
    return {"uv.lock": "".join(entry.format(*each.split()) for each in packages)}


@pytest.fixture
def work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    return Path.cwd()


@pytest.fixture
def home(work: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """That of the host "gpu", which has Python 3.12 and no index. Gossamer needs only torch."""
    home = tmp_path / "gpu"
    for name in ("python", "python3", *(f"python{version}" for version in VERSIONS)):
        put_program(home / "bin" / name, TOO_OLD)
    for name, version in (("torch", "2.9"), ("torch", "2.10"), ("helper", "1"), ("helper", "2")):
        put_wheel(tmp_path / "wheels", name, version, f"VERSION = {version!r}")
    put_wheel(tmp_path / "wheels", "peft", "1", "VERSION = '1'")
    put(home, {"pip.conf": f"[global]\nno-index = true\nfind-links = {tmp_path}/wheels"})
    put_program(tmp_path / "bin/ssh", SSH.format(home=home, path=os.defpath))
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    for name, value in {"UV_OFFLINE": "1", "PIP_NO_INDEX": "1", "HOME": str(tmp_path)}.items():
        monkeypatch.setenv(name, value)
    by_extra = {"": ["torch>=2.9"], "hf": ["peft>=0.15"]}
    monkeypatch.setattr(own_wheel, "_requirements_by_extra", lambda: by_extra)
    own_wheel.own_wheel.cache_clear()
    yield home
    own_wheel.own_wheel.cache_clear()


@pytest.fixture
def pythons(tmp_path: Path) -> str:
    """A list of downloads for uv, whose Python leads to this one."""
    minor = platform.python_version().rpartition(".")[0]
    for name in ("python3", f"python{minor}"):
        put_program(tmp_path / "prefix/bin" / name, f'exec {PYTHON} "$@"')
    settings = "# system configuration generated and used by the sysconfig module\n"
    settings += "build_time_vars = {}\n"
    put(tmp_path / "prefix/lib", {f"python{minor}/_sysconfigdata__linux_any.py": settings})
    if minor != VERSIONS[0]:
        pytest.skip(f"hosts get Python {VERSIONS[0]}")
    return put_python_mirror(tmp_path, tmp_path / "prefix", platform.python_version())


@pytest.fixture
def supply(home: Path) -> Iterator[Supply]:
    """Does for a run what a launch does until its start, and returns its site."""
    opened: list[Node] = []

    def supplied(run: str, **options: object) -> Node:
        given = {"hosts": "gpu", "words": ("x",), "activate": "true", "host_folder": HOST_FOLDER}
        record = record_of(given | options, None)
        record.remote = f"project/{run}"
        current = provision.current_of(record)
        nodes = nodes_of(record)
        opened.extend(nodes)
        startup.check_hosts(nodes)
        for each in nodes:
            each.call(code_copy.prepare, "")
        provision.give_current(current, nodes[1:])
        provision.give_environments(nodes)
        return nodes[1]

    yield supplied
    for each in opened:
        each.close()


def give_python(home: Path, *packages: str) -> None:
    """Give the host a new Python of its own, with packages such as "torch 2.9"."""
    subprocess.run([PYTHON, "-m", "venv", "--without-pip", home / "venv"], check=True)
    put_program(home / "bin/python3", f'exec {home}/venv/bin/python "$@"')
    (site,) = home.glob("venv/lib/*/site-packages")
    (site / "pip").symlink_to(str(distribution("pip").locate_file("pip")))  # saves its installation
    for name, version, *lines in (package.split(maxsplit=2) for package in packages):
        metadata = "\n".join([f"Name: {name}", f"Version: {version}", *lines])
        source = f"VERSION = 'host'\n__version__ = {version!r}"
        put(site, {f"{name}-{version}.dist-info/METADATA": metadata, f"{name}.py": source})


def versions_in(site: Node, *packages: str) -> list[str]:
    """Return the versions that a site's program imports, beside this release of Gossamer."""
    shows = f"import gossamer, {', '.join(packages)}\n"
    shows += f"print(gossamer.__version__, {', '.join(f'{name}.VERSION' for name in packages)})"
    words = [site.call(environment.python_of), "-Ic", shows]
    release, *versions = subprocess.check_output(words, text=True).split()
    assert release == __version__
    return versions


def output_of(site: Node, *words: str) -> str:
    """Return the output of a command that runs as a site's program does."""
    assert site.about
    folder = Path(site.about["root"], site.folder)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", os.defpath)
        patch.setenv(folders._PARENT, str(folder.parents[3]))
        variables = os.environ | environment.variables_of(folder, folder / "code", [])
    return subprocess.check_output(words, env=variables, cwd=folder / "code", text=True).strip()


@pytest.mark.parametrize(
    ("files", "told"),
    [
        (
            pyproject(python=">=3.10,<3.13"),
            'python = ">=3.10,<3.13", but Gossamer needs Python 3.14',
        ),
        (pyproject(python="3.12"), 'give versions, as in ">=3.14"'),
        (pyproject("Torch~=2.4.0"), "pyproject.toml asks for Torch~=2.4.0, but"),
        ({"requirements.txt": "-r a/b.txt", "a/b.txt": "numpy<2 # old"}, "asks for numpy<2, but"),
        ({"requirements.txt": "-c pins.txt", "pins.txt": "numpy<2"}, "asks for numpy<2, but"),
        ({"requirements.txt": "datasets==4.0.*"}, "Python 3.14 needs datasets>=4.4; allow"),
        (pyproject("torch") | lock("torch 2.8.0+cu126"), "run `uv lock --upgrade`"),
        ({"pyproject.toml": "[project"}, "pyproject.toml is no valid TOML"),
    ],
)
@needs_rsync
def test_a_project_that_cannot_run_is_refused_before_any_login(
    files: dict[str, str],
    told: str,
    work: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(login.Login, "_open", lambda *_: pytest.fail("a login"))
    put(work, files)
    assert cli.run(["launch", "--hosts=localhost", "--attach", "--", "python", "a.py"]) == 2
    assert told in capsys.readouterr().err
    assert not (work / "runs").exists()


@pytest.mark.parametrize(
    ("files", "python"),
    [
        (pyproject("torch==2.9.0+cu126", "numpy==2.3.*", "rich<99", python="==3.14.*"), "3.14"),
        (pyproject("numpy<2; python_version < '3.13'") | {".python-version": "3.12"}, "3.14"),
        (pyproject("numpy", python=">=3.15.1") | lock("numpy 1.26.4", "numpy 2.5.0"), "3.15"),
    ],
)
def test_a_project_gets_the_oldest_python_that_it_allows(
    files: dict[str, str], python: str, work: Path
) -> None:
    put(work, files)
    needs = requirements.check_project(HostsRecord(directory=work, hosts=[]))
    assert requirements.python_for(needs) == python


def test_a_projects_lists_are_joined_without_gossamer(work: Path) -> None:
    listed = "-e .\ngossamer[hf, s3] @ git+https://example.invalid/g\n-renv/a.txt\ngossamer-x"
    put(work, pyproject("trl", "Gossamer[plot]>=0.1"))
    put(work, {"env/a.txt": "# all\n-c pins.txt\npeft==1 \\\n --hash=sha256:0\n-r a.txt"})
    (work / "requirements.txt").write_text(listed, "utf-16")
    needs = project.needs_of(work)
    pins = (work / "env/pins.txt").as_uri()
    lines = [line.split() for line in needs["lines"]]
    assert lines == [["trl"], ["-c", pins], ["peft==1", "--hash=sha256:0"], ["gossamer-x"]]
    assert needs["extras"] == ["hf", "plot", "s3"]


@pytest.mark.parametrize(
    ("more", "is_for_uv"),
    [
        ('[tool.uv.sources]\ntrl = { path = "fork" }', True),
        ('[[tool.uv.index]]\nurl = "wheels"', True),
        ("[tool.uv]\npackage = false", False),
    ],
)
def test_pip_does_not_install_a_package_whose_source_only_uv_knows(
    more: str, is_for_uv: bool, work: Path
) -> None:
    """It would take the package of that name from the usual index."""
    put(work, pyproject("trl", more=more))
    assert project.needs_of(work)["is_for_uv"] == is_for_uv


@pytest.mark.parametrize("no_index", ["0", "1"])
def test_a_password_in_pips_settings_is_in_no_command_line(no_index: str) -> None:
    places = ["https://me:secret@mirror.invalid/wheels", "/wheels"]
    of_pip = {"PIP_FIND_LINKS": "\n".join(places), "PIP_INDEX_URL": places[0]}
    options, variables = installation.sources_for_uv(
        of_pip | {"PIP_NO_INDEX": no_index, "PIP_CONFIG_FILE": os.devnull}
    )
    assert options == ["--no-index"] * int(no_index)
    assert variables["UV_FIND_LINKS"].split(",") == places


PINS = {"requirements.txt": "trl\n-c pins.txt"}


@pytest.mark.parametrize(
    ("files", "lack"),
    [
        (pyproject("trl @ file:///fork"), "may lack trl @ file:///fork"),
        (pyproject("trl @ file:///fork ; sys_platform == 'win32'"), None),
        (pyproject("trl", more='[tool.uv.sources]\ntrl = { path = "fork" }'), "may lack trl"),
        (pyproject("trl", more='[tool.uv.sources]\ntrl = [{ index = "own" }]'), None),
        (pyproject("gossamer", more='[tool.uv.sources]\ngossamer = { path = "g" }'), None),
        (pyproject("trl", more='[tool.uv.sources]\nlinter = { path = "for-dev" }'), None),
        ({"requirements.txt": "--editable ./fork"}, "may lack --editable ./fork"),
        ({"requirements.txt": "--requirement file:///a"}, "may lack --requirement file:///a"),
        ({"requirements.txt": "--pre\n--find-links wheels\ntrl"}, None),
        (PINS | {"pins.txt": "absent==1\ntrl==2"}, "has trl 1, not ==2"),
        (PINS | {"pins.txt": "-c a/b.txt", "a/b.txt": "trl>1"}, "has trl 1, not >1"),
        (PINS | {"pins.txt": "absent==1\ntrl==1\n-c pins.txt"}, None),
    ],
)
def test_a_hosts_package_stands_for_no_fork_and_no_other_version(
    files: dict[str, str], lack: str | None, work: Path
) -> None:
    def call_host(function: object, names: Sequence[str] = ()) -> object:
        if function is environment.release:
            return __version__
        return {name: {"version": "1", "requires": []} for name in names if name == "trl"}

    put(work, files)
    host = Mock(about={"python_version": "3.14.0", "machine": "x86_64"}, call_host=call_host)
    assert requirements.lack_of(host, project.needs_of(work)) == lack


@pytest.mark.extended
@pytest.mark.processes
@needs_rsync
def test_a_hosts_python_serves_only_with_all_that_the_project_names(
    supply: Supply, home: Path, work: Path
) -> None:
    with_extra = "helper 1 Requires-Dist: absent\nRequires-Dist: peft; extra == 'lora'"
    give_python(home, f"gossamer {__version__}", "torch 2.9.0+cu126", with_extra)
    put(work, pyproject("helper", "torch>=2.9", "pywin32; sys_platform == 'win32'"))
    site = supply("a")
    assert site.call(environment.python_of) == f"{home}/venv/bin/python"

    def lack_with(files: dict[str, str]) -> str | None:
        put(work, files)
        return requirements.lack_of(site, project.needs_of(work))

    assert lack_with(pyproject("helper>1")) == "has helper 1, not >1"
    assert lack_with(pyproject("helper[lora]")) == "lacks peft"
    assert lack_with(pyproject("gossamer[hf]")) == "lacks peft"
    assert lack_with(pyproject(python=">=3.19")) == "is not >=3.19"
    assert lack_with(pyproject() | {"requirements.txt": "./lib"}) == "may lack ./lib"
    assert lack_with(pyproject("helper") | lock("helper 1", "torch 2.9.0", "nvidia-x 1")) is None
    assert lack_with(lock("helper 1", "torch 2.10.0")) == "has torch 2.9.0+cu126, not 2.10.0"


@pytest.mark.extended
@pytest.mark.processes
@needs_uv
def test_a_host_gets_uv_a_python_and_the_packages_once(
    supply: Supply, home: Path, work: Path, pythons: str, notices: Notices
) -> None:
    put(home, {".config/uv/uv.toml": f'python-downloads-json-url = "{pythons}"'})
    put_wheel(home.with_name("wheels"), "plugin", "1", "", requires=["gossamer"])
    put_wheel(home.with_name("wheels"), "gossamer", "99", "raise ImportError('of a stranger')")
    put(work, {"requirements.txt": "helper==1\ngossamer[hf]\nplugin"})
    assert versions_in(supply("a"), "helper", "torch", "peft") == ["1", "2.10", "1"]
    assert notices.texts("python") == [
        "gpu: has Python 3.12.3; installing Python 3.14 with a uv from this machine"
    ]
    shutil.rmtree(home.with_name("wheels"))
    assert versions_in(supply("b"), "helper") == ["1"]
    assert [notices.codes.count(code) for code in ("python", "setup", "setup_reused")] == [1, 1, 1]
    assert not (home / ".local").exists()  # where uv would put its Pythons


@pytest.mark.extended
@pytest.mark.processes
@needs_uv
def test_a_hosts_conda_makes_the_python_if_its_uv_is_too_old(supply: Supply, home: Path) -> None:
    put_program(home / "bin/uv", "echo uv 0.4.1")
    creates = f'echo "$@" > ~/asked; mkdir -p "$4/bin"; ln -s {PYTHON} "$4/bin/python3"'
    put_program(home / "miniforge3/bin/conda", creates)
    # The folder names no packages, and a Trainer needs those of Hugging Face.
    assert versions_in(supply("a", attach=True), "torch", "peft") == ["2.10", "1"]
    assert (home / "asked").read_text().endswith("conda-forge python=3.14\n")


@pytest.mark.extended
@pytest.mark.processes
@needs_uv
@pytest.mark.parametrize(
    ("wanted", "torch"), [("torch", "host"), ("torch>2.9", "2.10"), ("pinner", "2.10")]
)
def test_a_hosts_own_pytorch_stays_if_the_project_allows_it(
    wanted: str, torch: str, supply: Supply, home: Path, work: Path
) -> None:
    give_python(home, "gossamer 0.6.0", "torch 2.9")
    put_wheel(home.with_name("wheels"), "pinner", "1", "", requires=["torch==2.10"])
    put(work, pyproject("helper", wanted))
    assert versions_in(supply("a"), "helper", "torch") == ["2", torch]


@pytest.mark.extended
@pytest.mark.processes
@needs_uv
def test_a_lock_gives_its_versions_also_to_uv_run(supply: Supply, home: Path, work: Path) -> None:
    give_python(home)
    shutil.move(home.with_name("wheels"), work / "wheels")
    put(home, {"pip.conf": "[global]\nno-index = true"})
    put(
        work,
        pyproject("helper", "torch", more='[tool.uv]\nfind-links = ["wheels"]\nno-index = true'),
    )
    words = [str(UV), "lock", "-q", "--resolution=lowest", f"--python={PYTHON}"]
    subprocess.run(words, check=True)
    put(work, {".python-version": "3.12"})
    site = supply("a")
    assert versions_in(site, "helper", "torch") == ["1", "2.9"]
    shows = "import helper, gossamer; print(helper.VERSION)"
    assert output_of(site, "uv", "run", "python", "-c", shows) == "1"


@pytest.mark.extended
@pytest.mark.processes
@needs_rsync
@pytest.mark.parametrize(
    ("line", "is_reached", "backends"),
    [("torch", True, [True]), ("torch", False, [True, False]), ("torch==2.9+cu126", True, [False])],
)
def test_pytorch_is_the_build_for_the_driver_unless_the_project_or_a_mirror_decides(
    line: str, is_reached: bool, backends: list[bool], *, supply: Supply, home: Path, work: Path
) -> None:
    give_python(home)
    put(home, {"pip.conf": "[global]\nindex-url = file:///mirror"})
    uv = f"""case "$*" in
    --version) echo uv 0.10.0;;
    venv*) mkdir "$4";;
    *" -r "*) echo "$UV_DEFAULT_INDEX $*" >> ~/asked
      case "$*" in *backend*) exit {int(not is_reached)};; esac;;
    esac"""
    put_program(home / ".local/bin/uv", uv)
    put(work, {"requirements.txt": line})
    supply("a")
    asked = [each.split() for each in (home / "asked").read_text().splitlines()]
    assert ["--torch-backend=auto" in words for words in asked] == backends
    assert {words[0] for words in asked} == {"file:///mirror"}


@pytest.mark.extended
@pytest.mark.processes
@needs_uv
def test_the_command_for_a_host_without_the_internet_works(
    supply: Supply,
    home: Path,
    work: Path,
    pythons: str,
    *,
    monkeypatch: pytest.MonkeyPatch,
    notices: Notices,
) -> None:
    put(home, {"pip.conf": "[global]\nno-index = true"})
    monkeypatch.setenv("PIP_FIND_LINKS", str(home.with_name("wheels")))
    monkeypatch.setenv("UV_PYTHON_DOWNLOADS_JSON_URL", pythons)
    # At first it has no Python, and later it lacks a package.
    for run, found in (("1", "has Python 3.12.3, no uv and .*conda"), ("2", "lacks Gossamer")):
        put(work, {"requirements.txt": f"helper=={run}"})
        with pytest.raises(ConfigError, match=f"^gpu: .*{found}") as refusal:
            supply(run)
        (note,) = refusal.value.__notes__
        words = shlex.split(note.partition("first run: ")[2])
        assert cli.run(words[words.index("send-packages") :]) == 0
        assert versions_in(supply(run), "helper", "torch") == [run, "2.10"]
    assert notices.codes.count("python") == 1  # for the coordinator and the site


@pytest.mark.extended
@pytest.mark.processes
@needs_rsync
def test_a_long_installation_shows_its_last_line(
    supply: Supply, home: Path, monkeypatch: pytest.MonkeyPatch, notices: Notices
) -> None:
    give_python(home, "torch 2.9")
    sources = login._agent_sources().replace(
        f"PROGRESS_S = {installation.PROGRESS_S}", "PROGRESS_S = 0.05"
    )
    monkeypatch.setattr(login, "_agent_sources", lambda: sources)
    with pytest.raises(ConfigError, match="exit code 7"):
        supply("a", setup="echo Downloading torch; sleep 1; exit 7")
    told = notices.texts("setting_up")
    assert any(
        t.startswith("gpu: installing for") and t.endswith(": Downloading torch") for t in told
    )


@pytest.mark.extended
@pytest.mark.processes
@needs_uv
def test_a_projects_own_command_runs_each_launchs_code(
    supply: Supply, home: Path, work: Path
) -> None:
    give_python(home)
    more = '[project.scripts]\ntrain = "mine:main"\n'
    more += '[build-system]\nrequires = ["uv_build"]\nbuild-backend = "uv_build"'  # a part of uv
    put(work, pyproject("helper", more=more))
    for run in "ab":
        put(work, {"src/mine/__init__.py": f"def main(): print({run!r})"})
        assert output_of(supply(run), "train") == run
