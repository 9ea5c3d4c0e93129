"""Code, data, environments, GPUs and disk use on the hosts of `launch --hosts`."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from gossamer import cli
from gossamer.cli.hosts import ending, launch_hosts
from gossamer.comm import transfers
from gossamer.errors import ConfigError
from gossamer.launch.processes.rank_launchers import ranks_started_by
from gossamer.launch.ssh import keys
from gossamer.launch.ssh.connection import login, node, transfer
from gossamer.launch.ssh.connection.node import Node, nodes_of
from gossamer.launch.ssh.fetching import models, user_files
from gossamer.launch.ssh.fetching.download import Download
from gossamer.launch.ssh.host import (
    authorized_keys,
    code_copy,
    environment,
    folders,
    host_packages,
    storage,
)
from gossamer.launch.ssh.host.environment import dependency_files
from gossamer.launch.ssh.host.processes import State
from gossamer.launch.ssh.host_list import parse_hosts
from gossamer.launch.ssh.inventory import Inventory, RunOnHosts
from gossamer.launch.ssh.options import record_of
from gossamer.launch.ssh.record import HostsRecord
from gossamer.launch.ssh.starting import gpu_use, growth, startup
from gossamer.launch.ssh.supplies import data_paths, own_wheel, provision
from gossamer.launch.ssh.supplies.working_folder import files_to_copy, import_roots
from harnesses.folder_hosts import put_checkpoint
from harnesses.notices import Notices
from harnesses.polling import wait_until
from harnesses.ssh_hosts import put, put_wheel

ODD = "my 'own' \"$HOME\" `id`"
Supply = Callable[..., list[Node]]

PREPARED = '{"keys": "0", "run": "a", "settings": null, "owner": "0"}'
needs_rsync = pytest.mark.skipif(not shutil.which("rsync"), reason="needs rsync")


@pytest.fixture
def work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working folder. This machine is the host, with a home beside that."""
    for name in (f"home {ODD}", f"work {ODD}"):
        (tmp_path / name).mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / f"home {ODD}"))
    monkeypatch.chdir(tmp_path / f"work {ODD}")
    return Path.cwd()


@pytest.fixture
def supply(work: Path, tmp_path: Path) -> Iterator[Supply]:
    """Supplies the nodes of a run by its name and options, without starting them."""
    opened: list[Node] = []

    def supplied(run: str, **options: object) -> list[Node]:
        record = record_of({"hosts": "localhost", "words": ("x",), **options}, None)
        record.remote = f"project/{run}"
        nodes = nodes_of(record)
        opened.extend(nodes)
        for each in nodes:
            each.connect()
            each.call(code_copy.prepare, "")
        provision.give_current(provision.current_of(record), nodes[1:])
        provision.give_environments(nodes)
        return nodes

    yield supplied
    for each in opened:
        each.close()


def code_of(run: str, site: int = 0) -> Path:
    return folders.root() / f"project/{run}/site-{site}/code"


@pytest.mark.parametrize(
    ("words", "data", "told"),
    [
        (["--data=data"], [], "data is copied without data/full.txt, which Git ignores"),
        (["shards/"], [], "shards is not copied"),
        ([], [], "not copied, as Git ignores it: data/full.txt, shards/;"),
        ([], ["data", "shards/a"], "not copied, as Git ignores it: shards/b;"),
    ],
)
def test_ignored_data_is_never_left_out_silently(
    words: list[str], data: list[str], told: str, work: Path, caplog: pytest.LogCaptureFixture
) -> None:
    put(work, {".gitignore": "data/*\n!data/sample.txt\nshards\n.venv\n.env"})
    names = "data/full.txt data/sample.txt shards/a shards/b .venv/pyvenv.cfg .env"
    put(work, dict.fromkeys(names.split(), ""))
    assert ("data/sample.txt" in files_to_copy(work, words, data)) == (not data)
    assert caplog.messages[0].startswith(told)


@pytest.mark.parametrize(
    ("pyproject", "files", "roots"),
    [
        ("[project]", "src/mine/__init__.py", ["src"]),
        ("[project]", "mine/__init__.py scripts/train.py", ["."]),
        ("[project]", "src/__init__.py src/datasets.py", ["."]),
        ("[tool.ruff]", "src/datasets.py", []),
        ("", "lib/mine.py", ["lib"]),
    ],
)
def test_hosts_import_packages_from_where_this_machine_does(
    pyproject: str, files: str, roots: list[str], work: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    put(work, {"pyproject.toml": pyproject})
    monkeypatch.setattr(sys, "path", ["launcher", str(work / "lib"), "/usr/lib/python3"])
    assert import_roots(work, files.split()) == roots


@pytest.mark.parametrize(
    ("command", "named"),
    [
        ("pip install -r requirements.txt", ""),
        ("pip install -r 'env/my list.in'&&true", "env/my list.in,env/base.txt"),
        ("pip install -e ./lib[gpu] --find-links=wheels", "lib/setup.py,lib/a.py,wheels/a.whl"),
        ("bash env/make.sh", "env/make.sh,env/base.txt"),
    ],
)
def test_an_environment_depends_on_what_its_command_names(
    command: str, named: str, work: Path
) -> None:
    files = {"requirements.txt": "datasets  # for train.py", "env/my list.in": "-rbase.txt"}
    files["env/make.sh"] = 'pip install -r "$PWD/env/base.txt"'
    others = "train.py datasets/a.py env/base.txt lib/setup.py lib/a.py wheels/a.whl wheels/README"
    files |= dict.fromkeys(others.split(), "")
    put(work, files)
    expected = {"requirements.txt", *filter(None, named.split(","))}
    assert set(dependency_files(work, list(files), command)) == expected


@pytest.mark.parametrize("changed", ["command", "Gossamer", "host's Python"])
def test_an_environment_is_not_reused_after_a_change(
    changed: str, work: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def build(place: Path, *_: object) -> None:
        put(place, {environment._READY: "[]"})

    monkeypatch.setattr(environment, "_build", build)
    site = code_of("a").parent
    (site / "code").mkdir(parents=True)
    setup = environment.Setup(command="true", site=site.name, wheel_name="a.whl", variables={})
    environment.make(site, setup, {})
    assert environment.reuse(site, setup)
    if changed == "command":
        setup["command"] = "pip install helper"
    elif changed == "Gossamer":
        setup["wheel_name"] = "b.whl"
    else:
        monkeypatch.setattr(host_packages, "identity", lambda: ["another"])
    assert not environment.reuse(site, setup)


def test_the_environment_of_an_interrupted_setup_is_made_anew(
    work: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(place: Path, *_: object) -> None:
        put(place, {"half": ""})
        raise KeyboardInterrupt

    site = code_of("a").parent
    (site / "code").mkdir(parents=True)
    setup = environment.Setup(command="true", site=site.name, wheel_name="a.whl", variables={})
    monkeypatch.setattr(environment, "_build", interrupted)
    with pytest.raises(KeyboardInterrupt):
        environment.make(site, setup, {})
    assert not environment.reuse(site, setup)
    monkeypatch.setattr(environment, "_build", lambda place, *_: put(place, {"whole": ""}))
    environment.make(site, setup, {})
    assert [path.name for path in folders.root().glob("project/environments/*/*")] == ["whole"]


def test_an_edit_that_keeps_a_files_size_makes_another_version_of_data(work: Path) -> None:
    put(work, {"data/labels": "0 1"})
    os.utime("data/labels", (1000, 1000))
    before = data_paths.scan("data", work / "data").version
    assert data_paths.scan("data", work / "data").version == before
    put(work, {"data/labels": "1 0"})
    assert data_paths.scan("data", work / "data").version != before


def test_results_are_no_environments_caches_or_data(work: Path) -> None:
    caches = ".venv/pyvenv.cfg .venv/a a/CACHEDIR.TAG a/b hub/models--a--b/blobs/c .cache/a"
    written = f"{caches} out/checkpoint-5/a out/model.pt"
    put(work, dict.fromkeys([f"code/{name}" for name in written.split()], "") | {"shared/a": ""})
    (work / "code/data").symlink_to(work / "shared")
    assert code_copy.outputs(work) == ["out/model.pt"]


def test_data_outside_the_working_folder_is_found_by_the_command(work: Path) -> None:
    outside = work.parent / "sets"
    put(outside, {"a.txt": ""})
    words = (f"--train={outside}/a.txt", "../sets/", "/mnt/other", f"--x=y={outside}/year=24")
    record = record_of({"hosts": "localhost", "words": words, "data": [outside]}, None)
    assert record.words == ("--train=sets/a.txt", "sets/", "/mnt/other", "--x=y=sets/year=24")
    put(work, {"sets/own.txt": ""})
    with pytest.raises(ConfigError, match="has another sets"):
        data_paths.by_name([outside], work)


@pytest.mark.parametrize(
    ("line", "ranks"),
    [
        ("python train.py --num_processes 4", 1),
        ("torchrun --standalone train.py", 1),
        ("python -m torch.distributed.run --nproc_per_node=4 train.py", 4),
        ("torchrun --nproc-per-node gpu train.py", None),
        ("accelerate launch --num_processes 2 train.py", 2),
        ("deepspeed train.py", None),
        ("bash train.sh", None),
        ("uv run --frozen train.py", 1),
    ],
)
def test_a_command_tells_how_many_gpus_it_uses(line: str, ranks: int | None) -> None:
    assert ranks_started_by(line.split()) == ranks


def test_the_agent_needs_no_installed_package(work: Path) -> None:
    put(work, {"bin/python3": f'#!/bin/sh\nexec {sys.executable} -IS "$@"'})
    (work / "bin/python3").chmod(0o755)
    (work / "bin/python").symlink_to("python3")
    record = HostsRecord(directory=work, hosts=[], activate='PATH="$OLDPWD/bin:$PATH"')
    bare = Node(record, "localhost", 0)
    bare.connect()
    assert bare.about and not bare.about["has_torch"]
    for path in Path(folders.__file__).parent.glob("[!_]*.py"):
        code = re.sub(r'(?s)""".*?"""', "", path.read_text())  # without other Pythons' scripts
        imported = re.findall(r"^ *(?:from|import) ([\w.]+)", code, re.MULTILINE)
        foreign = [name for name in imported if not name.startswith(str(folders.__package__))]
        assert {name.partition(".")[0] for name in foreign} <= sys.stdlib_module_names
    assert bare.call_host(storage.survey, "project")["runs"] == {}
    bare.close()


@needs_rsync
@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.parametrize(
    ("options", "line", "warnings"),
    [
        ({"words": ("python", "a.py")}, "localhost uses 1 of 4", ["gpus_idle"]),
        ({"words": ("torchrun", "a.py"), "gpus": 4}, "localhost uses 4 of 4", ["gpus_taken"]),
        ({"words": ("torchrun", "a.py"), "gpus": 3}, "localhost uses 3 of 4", []),
        ({"words": ("torchrun", "a.py"), "gpus": 8}, "uses 4 of 4", ["gpus_missing", "gpus_taken"]),
        ({"hosts": "localhost,localhost"}, "site-1 uses 2 of 4 (GPU 2,3)", ["gpus_taken"]),
        (
            {"hosts": "localhost,localhost", "words": ("torchrun", "--nproc-per-node=3", "a.py")},
            "site-1 uses 3 of 4 (GPU 3,0,1)",
            ["gpus_shared", "gpus_taken"],
        ),
    ],
)
def test_the_check_counts_gpus_and_warns_of_idle_and_taken_ones(
    options: dict[str, object],
    line: str,
    warnings: list[str],
    *,
    supply: Supply,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    notices: Notices,
) -> None:
    put(tmp_path, {"nvidia-smi": "#!/bin/sh\nprintf 'GPU %s: A100\\n' 0 1 2 3"})
    (tmp_path / "nvidia-smi").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    for run, gpu in (("trains", "3"), ("ended", "0")):
        note = f"other/{run}/site-0/{folders.HOST_NAME}.gpus"
        put(folders.root(), {note: json.dumps([gpu])})
    with folders.wait_for_lock(folders.root() / "other/trains/site-0/lock"):
        gpu_use.report(supply("a", **options)[1:])
    assert line in notices.texts("gpus")[0]
    assert notices.codes == ["gpus", *warnings]


@needs_rsync
@pytest.mark.extended
@pytest.mark.processes
def test_data_is_shared_by_runs_and_never_changes_under_one(supply: Supply, work: Path) -> None:
    put(work, {".gitignore": "*", f"{ODD}/same": "1", f"{ODD}/edited": "old", "../blob": "linked"})
    (work / ODD / "link").symlink_to(work.parent / "blob")
    _, site = supply("a", data=[ODD])
    supply("b", data=[ODD])
    put(work, {f"{ODD}/edited": "new!"})
    supply("c", data=[ODD])
    first, second, third = (code_of(run) / ODD for run in "abc")
    assert first.resolve() == second.resolve()
    assert [(data / "edited").read_text() for data in (first, third)] == ["old", "new!"]
    assert (first / "same").samefile(third / "same")
    assert (third / "link").read_text() == "linked" and not (third / "link").is_symlink()
    assert site.call(code_copy.outputs) == []


@needs_rsync
@pytest.mark.extended
@pytest.mark.processes
def test_a_new_host_gets_the_runs_own_code_and_no_other_data(supply: Supply, work: Path) -> None:
    put(work, {"train.py": "first", "data/a": "1"})
    _, donor = supply("a", data=["data"])
    put(work, {"train.py": "second", "site-1.json": ""})
    new = Node(donor.record, "localhost", 1)
    new.connect()
    startup.settle(work, new)
    provision.give_kept(work, donor, [new], [])
    assert [(code_of("a", 1) / name).read_text() for name in ("train.py", "data/a")] == [
        "first",
        "1",
    ]
    put(work, {"data/b": "2"})
    with pytest.raises(ConfigError, match="--data data has changed since the run began"):
        provision.give_kept(work, donor, [new], [])
    new.close()


@needs_rsync
@pytest.mark.extended
@pytest.mark.processes
def test_an_environment_is_made_once_and_never_changes_under_a_run(
    supply: Supply, work: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.delenv("PYTHONPATH", raising=False)
    for version in "12":
        put_wheel(work / "wheels", "helper", version, f"VERSION = {version}")
    setup = "pip install -qf wheels -r requirements.txt && echo >> ~/count && touch built"
    for run, version in zip("abc", "112", strict=True):
        put(work, {"requirements.txt": f"helper=={version}", "train.py": run})
        _, site = supply(run, setup=setup)
        assert site.call(code_copy.outputs) == []
    assert len((Path.home() / "count").read_text()) == 2
    shows = "import gossamer, helper, importlib.util as u, sys; print(helper.VERSION)\n"
    shows += "print(gossamer.__file__.startswith(sys.prefix), u.find_spec('torch').origin)"
    for run, version in zip("abc", "112", strict=True):
        python = environment.python_of(code_of(run).parent)
        shown = subprocess.check_output([python, "-c", shows], text=True).split()
        assert shown[:2] == [version, "True"]
        assert shown[2].startswith(sys.prefix)
    # The host's programs, as torchrun is one, run in the environment.
    said = subprocess.check_output([Path(python).with_name("pip"), "freeze", "--local"], text=True)
    assert "helper==2" in said.split()


@needs_rsync
@pytest.mark.extended
@pytest.mark.processes
def test_a_failed_setup_shows_its_host_and_last_lines(supply: Supply) -> None:
    with pytest.raises(ConfigError, match=r"^localhost: --setup .* exit code 7.*99 \| 100$"):
        supply("a", setup="seq 100; exit 7")
    assert not list(folders.root().glob("project/environments/*/"))


def test_packages_that_setup_installs_from_the_copy_come_from_each_runs_own(work: Path) -> None:
    site = work / "site-0"
    sources = ["lib/python/mine/__init__.py", "lib/tests/copy/mine/__init__.py"]
    put(site, {"copied.json": json.dumps(sources)})
    origin = json.dumps({"url": (site / "code/lib").as_uri(), "dir_info": {}})
    installed = {"a-1.dist-info/direct_url.json": origin, "a-1.dist-info/top_level.txt": "mine"}
    installed["editable.pth"] = f"{site}/code/tools\n/elsewhere\n"
    put(host_packages.packages_of(work / "env"), installed)
    assert environment._import_roots(work / "env", site) == ["tools", "lib/python"]


def test_an_installed_gossamer_takes_its_requirements_from_its_metadata(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = {line.partition(">")[0] for line in own_wheel.requirements(["ray"])}
    assert {"torch", "grpcio", "ray"} <= names
    listed = ["torch>=2", 'grpcio; extra == "cluster"', 'ray; extra == "ray"']
    listed.append('gossamer[cluster]; extra == "ray"')
    monkeypatch.setattr(own_wheel, "_PACKAGE", tmp_path / "site-packages/gossamer")
    monkeypatch.setattr(own_wheel, "requires", lambda _: listed)
    assert own_wheel.requirements(["cluster"]) == ["torch>=2", "grpcio"]
    assert own_wheel.requirements(["ray"]) == ["torch>=2", "ray", "grpcio"]


@needs_rsync
@pytest.mark.extended
@pytest.mark.processes
def test_a_broken_copy_continues_and_shows_its_progress(
    supply: Supply, work: Path, monkeypatch: pytest.MonkeyPatch, notices: Notices
) -> None:
    _, site = supply("a")
    content = os.urandom(5_000_000)
    (code_of("a") / "model.bin").write_bytes(content)
    shell = transfer._remote_shell(site)
    cut = "dd bs=65536 iflag=count_bytes count=3000000 status=none"
    monkeypatch.setattr(
        transfer, "_remote_shell", lambda _: f"{{ {shell}; }} | {{ {cut}; kill -9 $$; }}"
    )
    for name in ("QUIET_S", "_LOOK_EVERY_S"):
        monkeypatch.setattr(transfers, name, 0.001)
    with pytest.raises(login.ConnectionLost):
        transfer.fetch(site, "code", work / "files")
    assert not (work / "files/model.bin").exists()
    (part,) = work.glob("files/.*/model.bin")
    assert part.stat().st_size > 2_000_000
    monkeypatch.setattr(
        transfer, "_remote_shell", lambda _: f"{{ {shell}; }} | tee {work.parent}/wire"
    )
    node.persistently(lambda each: transfer.fetch(each, "code", work / "files"), site)
    assert (work / "files/model.bin").read_bytes() == content
    assert (work.parent / "wire").stat().st_size < 3_000_000
    purpose = f"fetching {work / 'files'} from {site.host}"
    assert notices.texts("transfer")[0].startswith(f"this machine is {purpose}: ")
    endings = [text.partition(f" {purpose}")[0] for text in notices.texts("transfer_ended")]
    assert endings == ["this machine has stopped", "this machine has finished"]


def test_progress_adds_up_the_files_of_any_rsync() -> None:
    lines = ["a", " 500  50% 1kB/s", "  1,000 100% 1kB/s 0:00:01 (xfr#1, to-chk=2/3)", "b"]
    lines += ["  2000 100% 1kB/s (xfer#2, to-check=1/3)", "c", "  30  1% 1kB/s"]
    assert list(transfer._advances_in(lines)) == [500, 500, 2000, 30]


@needs_rsync
@pytest.mark.extended
@pytest.mark.processes
def test_a_model_is_fetched_by_an_rsync_whose_shell_does_not_block(
    supply: Supply, work: Path
) -> None:
    _, site = supply("a")
    (code_of("a") / "model.bin").write_bytes(bytes(50_000_000))
    transfer.fetch(site, "code", work / "files", "--no-blocking-io")
    assert (work / "files/model.bin").stat().st_size == 50_000_000


def stored_run(name: str, code: str | None, **fields: object) -> Path:
    """Make a run with a checkpoint and this exit code on the host; return its folder there."""
    record = record_of({"hosts": "localhost", "words": ("x",)}, None)
    put(Path("runs", name), {"prepared.json": PREPARED, "model/model.safetensors": ""})
    record.model_copy(update={"remote": f"project/{name}", **fields}).write(Path("runs", name))
    (keys._root() / "0").mkdir(parents=True, exist_ok=True)
    there = folders.root() / "project" / name
    put(there, {"site-0/run/worker-000/round-000001/state.json": "x" * 100_000})
    put(there, {"coordinator/exit": code or ""})
    return there


@needs_rsync
@pytest.mark.extended
@pytest.mark.processes
def test_clean_removes_ended_runs_but_no_model_that_was_not_fetched(
    work: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    done = stored_run("done", "0", has_model_here=True)
    stored_run("unfetched", "0")
    stored_run("stopped", "130", has_model_here=True)
    stored_run("crashed", None)
    trains = stored_run("trains", None)
    stored_run("deleted", "0", has_model_here=True)
    shutil.rmtree("runs/deleted")
    project = done.parent
    put(work, {"precious/a": "kept"})
    (done / "site-0/link").symlink_to(work / "precious")
    for age, shared in enumerate(("environments/newest", "environments/used", "environments/old")):
        put(project / shared, {"a": "a"})
        os.utime(project / shared, (1000 - age, 1000 - age))
    folders.link(project / "crashed/site-0/uses/environment", project / "environments/used")

    with folders.wait_for_lock(trains / "coordinator/lock"):
        assert cli.run(["runs", "--json"]) == 0
        listed = {Path(run["run"]).name: run for run in json.loads(capsys.readouterr().out)["runs"]}
        states = [listed[name]["state"] for name in ("done", "stopped", "crashed", "trains")]
        assert states == ["finished", "stopped", "crashed", "running"]
        assert (listed["done"]["model"], listed["unfetched"]["model"]) == (
            "fetched",
            "on the hosts",
        )
        assert 100_000 <= listed["done"]["bytes"]["localhost"] < 200_000
        assert cli.run(["clean", "runs/unfetched"]) == 2
        assert "its model has not been fetched" in capsys.readouterr().err
        assert cli.run(["clean"]) == 0
    left = {path.name for path in project.glob("[!.]*")}
    assert left == {"unfetched", "crashed", "trains", "deleted", "environments"}
    assert {path.name for path in project.glob("environments/*")} == {"newest", "used"}
    assert (work / "precious/a").read_text() == "kept"
    assert cli.run(["clean", "--all"]) == 0
    assert {path.name for path in project.glob("environments/*")} == {"used"}
    capsys.readouterr()
    assert cli.run(["runs"]) == 0
    assert re.search(r"runs/done +removed +fetched", capsys.readouterr().out)
    assert cli.run(["launch", "--resume=runs/stopped"]) == 2
    assert "has removed runs/stopped" in capsys.readouterr().err


@needs_rsync
@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.parametrize("options", [[], ["--drop-checkpoints"]])
def test_clean_first_fetches_the_files_that_only_a_host_has(options: list[str], work: Path) -> None:
    there = stored_run("done", "0", has_model_here=True)
    events = "tensorboard/events.out.tfevents.1.a"
    put(Path("runs/done"), {"files/scores.csv": "first", "files/same": "a", events: "begun"})
    put(there / "site-0/code", {"scores.csv": "first", "same": "a"})
    put(there / "site-1/code", {"scores.csv": "other", "same": "a", "logs/own": "b"})
    put(there / "superseded/site-2/code", {"scores.csv": "former"})
    put(there / "coordinator/run", {events: "begun and ended"})
    put(there / "site-0/code/checkpoint-5", {"trainer_state.json": "{}", "weights": "of step 5"})
    assert cli.run(["clean", *options]) == 0
    assert not there.exists()
    files = (path for path in Path("runs/done").rglob("*") if path.is_file())
    here = {str(p.relative_to("runs/done")): p.read_text() for p in files if p.suffix != ".json"}
    assert here.pop("files/checkpoint-5/weights", None) == (None if options else "of step 5")
    assert here == {
        "model/model.safetensors": "",
        "files/scores.csv": "first",
        "files/same": "a",
        "files/logs/own": "b",
        "site-1/files/scores.csv": "other",
        "superseded/site-2/files/scores.csv": "former",
        events: "begun and ended",
    }


@needs_rsync
@pytest.mark.extended
@pytest.mark.processes
def test_event_files_grow_here_while_the_run_trains(
    supply: Supply, work: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(user_files, "PAUSE_S", 0.01)
    nodes = supply("a")
    name = "tensorboard/events.out.tfevents.1.a"
    theirs = [code_of("a").parents[1] / "coordinator/run" / name, code_of("a") / name]
    ours = [work / "run" / name, work / "run/files" / name]
    put(code_of("a"), {"model.pt": "waits for the end"})

    def grow(part: bytes) -> None:
        for path in theirs:
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("ab") as file:
                file.write(part)
        whole = theirs[0].read_bytes()
        wait_until(lambda: all(path.exists() and path.read_bytes() == whole for path in ours))

    with closing(user_files.EventFiles(work / "run", nodes)):
        grow(os.urandom(3 << 19))  # more than one answer takes
        with ours[0].open("rb") as board:
            board.read()
            grow(b"next round")
            assert board.read() == b"next round"
    assert not (work / "run/files/model.pt").exists()


@needs_rsync
@pytest.mark.extended
@pytest.mark.processes
def test_clean_leaves_the_key_of_a_run_that_trains(work: Path) -> None:
    trains = stored_run("trains", None)
    stored_run("crashed", None)
    for name in ("trains", "crashed"):
        authorized_keys._add(f"gossamer:project/{name}", "ssh-ed25519 AAAA", 7700)
    with folders.wait_for_lock(trains / "coordinator/lock"):
        assert cli.run(["clean"]) == 0
    lines = (Path.home() / ".ssh/authorized_keys").read_text().splitlines()
    assert [line.split()[-1] for line in lines] == ["gossamer:project/trains"]


@pytest.mark.parametrize(
    ("coordinators", "silent", "asked"),
    [
        ({"a": "running"}, [], []),
        ({"a": "running", "b": "stopped"}, [], []),
        ({"b": "stopped"}, ["a"], []),
        ({"a": "killed"}, [], ["a", "b"]),
    ],
)
def test_clean_takes_no_key_through_a_host_that_may_share_its_home(
    coordinators: dict[str, State],
    silent: list[str],
    asked: list[str],
    work: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    HostsRecord(directory=work, hosts=parse_hosts("a,b"), indices=[0, 1]).write(work)
    inventory = Inventory([work])
    (run,) = inventory.runs
    run.silent_hosts = silent
    for host in {"a", "b"}.difference(silent):
        run.parts[host] = storage.StoredRun(size_bytes=0, states={}, has_model=False)
    for host, state in coordinators.items():
        run.parts[host]["states"]["coordinator"] = state
    revoked = []
    monkeypatch.setattr(Node, "call_host", lambda each, *_: revoked.append(each.host))
    assert inventory.remove_key(run) == []
    assert sorted(revoked) == asked  # the hosts are asked side by side


@needs_rsync
@pytest.mark.extended
@pytest.mark.processes
def test_clean_keeps_a_run_that_was_resumed_after_its_model_was_fetched(
    work: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(launch_hosts, "follow", lambda *_: None)
    assert cli.run(["launch", "--hosts=localhost", "--out=run", "--", "x"]) == 0
    # As `gossamer stop` leaves it.
    there = folders.root() / HostsRecord.read(work / "run").remote
    put(there, {"site-0/run/worker-000/round-000001/state.json": "", "coordinator/exit": "130"})
    put(work, {"run/model/model.safetensors": ""})
    HostsRecord.update(work / "run", {"was_stopped": True, "has_model_here": True})

    assert cli.run(["launch", "--resume=run"]) == 0
    put(there, {"coordinator/exit": "0"})
    assert cli.run(["clean", "run"]) == 2
    assert "its model has not been fetched" in capsys.readouterr().err
    assert there.is_dir()


@needs_rsync
@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.parametrize(
    ("exit_code", "is_seen", "code"),
    [("0", True, "own"), ("3", False, "own"), ("3", True, "next"), ("130", False, "next")],
)
def test_a_run_keeps_its_code_unless_it_was_stopped_or_seen_to_fail(
    exit_code: str, is_seen: bool, code: str, work: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def end_at_once(each: Node) -> None:
        put(folders.root() / each.folder, {"exit": exit_code, "a.pid": "", "console.log": ""})
        put(folders.root() / each.folder, {"run/other": ""})

    def follow(
        folder: Path, nodes: list[Node], unstarted: list[Node], unlock: Callable[[], None]
    ) -> None:
        startup.start(unstarted)
        if is_seen:
            ending.follow(folder, nodes, [], unlock)

    monkeypatch.setattr(Node, "start", end_at_once)
    monkeypatch.setattr(launch_hosts, "follow", follow)
    monkeypatch.setattr(ending, "_write_results", lambda *_, **__: None)
    put(work, {"train.py": "own"})
    cli.run(["launch", "--hosts=localhost", "--out=run", "--rounds=2", "--", "x"])
    put(work, {"train.py": "next"})
    monkeypatch.setattr(launch_hosts, "follow", lambda *_: None)
    assert cli.run(["launch", "--resume=run", "--rounds=3"]) == 0
    (copy,) = folders.root().glob("*/*/site-0/code/train.py")
    assert copy.read_text() == code


@needs_rsync
@pytest.mark.extended
@pytest.mark.processes
def test_a_run_that_trains_takes_only_hosts_beside_all_of_its_own(
    work: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(growth, "add", lambda *_: pytest.fail("a host is added"))
    there = stored_run("trains", None)
    with folders.wait_for_lock(there / "coordinator/lock"):
        assert cli.run(["launch", "--resume=runs/trains", "--hosts=new"]) == 2
    assert "only further hosts, as in --hosts localhost,NEW" in capsys.readouterr().err


def test_clean_leaves_the_data_of_a_run_that_stays(work: Path) -> None:
    for run in ("stays", "goes"):
        put(folders.root(), {f"project/data/key/of-{run}/rows": run})
        code_of(run).mkdir(parents=True)
        code_copy.link_data(code_of(run).parent, {"rows": f"data/key/of-{run}/rows"})
    storage.remove_run("project/goes")
    storage.remove_unused("project", keeps_newest=False)
    assert (code_of("stays") / "rows").read_text() == "stays"
    assert not (folders.root() / "project/data/key/of-goes").exists()


def test_clean_leaves_an_environment_in_use_if_the_hosts_folder_is_a_link(work: Path) -> None:
    disk = work.parent / "large/disk"
    put(disk, {f"project/environments/{name}/bin/python": name for name in ("used", "unused")})
    folders.root().symlink_to(disk)
    site = code_of("stays").parent
    folders.use(site, "environment", folders.root() / "project/environments/used")
    storage.remove_unused("project", keeps_newest=False)
    assert [path.read_text() for path in disk.glob("project/environments/*/bin/*")] == ["used"]


def test_a_run_stays_while_a_silent_host_may_have_its_model(work: Path) -> None:
    record = HostsRecord(directory=work, hosts=parse_hosts("a,b"), indices=[0, 1])
    part = storage.StoredRun(size_bytes=0, states={"coordinator": "killed"}, has_model=False)
    run = RunOnHosts("project/run", work, record, {"a": part})
    assert run.reason_to_keep() is None
    run.silent_hosts = ["b"]
    assert run.reason_to_keep() == "b may have its model, and does not answer"


@needs_rsync
@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.parametrize(("delivered", "fetched"), [(None, [9]), (4, [9]), (9, [])])
def test_stop_fetches_a_sites_round_only_if_it_is_newer_than_the_delivered_one(
    delivered: int | None, fetched: list[int], supply: Supply, work: Path
) -> None:
    nodes = supply("a")
    assert not models.fetch_model(work, Download(nodes))
    there = folders.root() / "project/a"
    for number in (8, 9):
        put_checkpoint(there / "site-0/run/worker-000", number)
    if delivered:  # at an earlier stop, or at this one
        put_checkpoint(there / "coordinator/run/delivered/worker-000", delivered)
    put(there, {"coordinator/console.log": ""})
    assert models.fetch_model(work, Download(nodes))
    assert [int(path.name[-6:]) for path in work.glob("worker-000/round-*")] == fetched


@pytest.mark.parametrize("link", ["project", "project/run", "project/data", "project/environments"])
def test_removal_follows_no_link_out_of_gossamers_folder(link: str, work: Path) -> None:
    put(work, dict.fromkeys(["run/a/b", "a/b/c"], "kept"))
    (folders.root() / link).parent.mkdir(parents=True)
    (folders.root() / link).symlink_to(work)
    for remove in (
        lambda: storage.remove_run("project/run"),
        lambda: storage.remove_unused("project", False),
        lambda: storage.remove_run(f"project/../../../{work.name}"),
    ):
        try:
            remove()
        except OSError as error:
            assert "leads out of" in str(error)
    assert [(work / name).read_text() for name in ("run/a/b", "a/b/c")] == ["kept", "kept"]


def test_a_resume_removes_no_file_behind_a_link(work: Path) -> None:
    put(work, {"elsewhere/a": "kept", "site/copied.json": '["out/a"]', "site/code/b": ""})
    (work / "site/code/out").symlink_to(work / "elsewhere")
    code_copy.expect(work / "site", [])
    assert (work / "elsewhere/a").exists()


def test_a_clean_up_waits_for_a_launch(work: Path) -> None:
    code_copy.prepare(code_of("a").parent, "")
    with pytest.raises(OSError, match="a launch is filling"):
        storage.remove_run("project/a")
    folders.end_launch()
    storage.remove_run("project/a")
    assert not code_of("a").exists()


@needs_rsync
@pytest.mark.extended
@pytest.mark.processes
def test_runs_keep_their_host_folders_and_are_cleaned_there(
    supply: Supply, work: Path, notices: Notices
) -> None:
    disk = work.parent / f"disk {ODD}"
    runs = {"a": supply("a", host_folder=str(disk)), "b": supply("b")}
    assert [path.name for path in disk.glob("gossamer-runs/project/*/")] == ["a"]
    provision.report_hosts(runs["a"])
    (line,) = notices.texts("host")
    assert sys.executable in line and f"{disk}/gossamer-runs (" in line
    with pytest.raises(ConfigError, match="leave the option out"):
        record_of({"host_folder": "/other"}, runs["a"][0].record)
    for name, nodes in runs.items():
        (work / name).mkdir()
        nodes[0].record.write(work / name)
        for each in nodes:
            each.call_host(folders.end_launch)
    inventory = Inventory([work / name for name in runs])
    inventory.survey()
    assert [inventory.remove(run) for run in inventory.runs] == [[], []]
    inventory.close()
    assert not list(work.parent.glob("*/gossamer-runs/project/*/"))
