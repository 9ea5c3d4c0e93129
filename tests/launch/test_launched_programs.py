"""`gossamer launch ... -- PROGRAM`: programs of the user's own that join by themselves."""

import json
import shutil
import signal
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
import torch

import gossamer as gm
from gossamer import cli
from gossamer.cli.control import _certificates_of
from gossamer.cluster.coordinator.store import Store
from gossamer.cluster.environment import WorkerEnvironment
from gossamer.cluster.net.certs import issue
from gossamer.cluster.settings import ClusterSettings
from gossamer.core.files.checkpoint_folders import FolderLock, complete, seal
from gossamer.errors import ConfigError
from gossamer.launch.local.program_run import new_run, stopped_run
from gossamer.launch.local.resources import Needs, resources_of
from gossamer.launch.processes.programs import Program
from gossamer.recipe.loading import build_recipe
from gossamer.report.run_folder import RunFolder
from harnesses.launching import PATIENCE_S, PROGRAM
from harnesses.notices import Notices
from harnesses.polling import wait_for

ASKED = ["--method", "diloco:inner_steps=1", "--workers", "2", "--rounds", "6"]


@pytest.mark.standard
@pytest.mark.usefixtures("warm_python")
def test_programs_find_their_run_and_go_on_after_a_stop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    issue(tmp_path / "certs", 2)
    command = [sys.executable, "-m", "gossamer", "launch", *ASKED, "--out", "run"]
    command += ["--set", "cluster.certificates=certs"]
    with (tmp_path / "log").open("w") as file:
        launcher = subprocess.Popen(
            [*command, "--", "python", PROGRAM, "3", "--db-pass=made-up"], stderr=file, stdout=file
        )
    try:
        text = wait_for(
            tmp_path / "log", lambda text: "round 3 done (of 6) · step 3" in text, launcher
        )
        launcher.send_signal(signal.SIGINT)
        assert launcher.wait(PATIENCE_S) == 130
    finally:
        launcher.kill()
    assert "0 | its node" in text and "1 | its node" in text
    last = (tmp_path / "log").read_text().splitlines()[-1]
    assert last.endswith("continue with: gossamer launch --resume run")
    Path("go").touch()
    assert cli.run(["launch", "--resume", "run", "--json"]) == 0
    summary = json.loads(capsys.readouterr().out)
    assert summary["rounds"] == 6 and summary["workers"] == 2
    assert "its node" in Path("run/worker-001/log.txt").read_text()
    assert "resumes after round 3, step 3" in Path("run/worker-001/log.txt").read_text()
    assert len(list(Path("run").glob("worker-*/model/*.safetensors"))) == 2
    files = [path for path in Path("run").rglob("*") if path.is_file()]
    with_secret = {f.name: f.stat().st_mode & 0o777 for f in files if b"made-up" in f.read_bytes()}
    assert with_secret == {"program.json": 0o600}
    assert " 3 --db-pass=***" in Path("run/report.html").read_text()
    assert cli.run(["launch", "--resume", "run"]) == 2
    assert "has finished" in capsys.readouterr().err


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
def test_a_resume_keeps_the_models_of_a_finished_run_that_lacks_checkpoints(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("go").touch()
    assert cli.run(["launch", *ASKED, "--out=run", "--", "python", PROGRAM, "3"]) == 0
    weights = Path("run/model/model.safetensors").read_bytes()
    for lost in ("round-000006", "round-*"):
        for checkpoint in list(Path("run").glob(f"worker-*/{lost}")):
            shutil.rmtree(checkpoint)
        shutil.rmtree("run/model")  # as after a kill during the last checkpoint
        Path("run/summary.json").unlink()
        assert cli.run(["launch", "--resume=run"]) == 0
        assert json.loads(Path("run/summary.json").read_text())["rounds"] == 6
        assert Path("run/model/model.safetensors").read_bytes() == weights
    for _ in ("with the launcher's summary", "and without"):
        assert cli.run(["launch", "--resume=run", "--rounds=9"]) == 2
        assert "has no checkpoint to train on from" in capsys.readouterr().err
        Path("run/summary.json").unlink(missing_ok=True)
    assert not Path("again").exists()  # no program was started
    assert Path("run/model/model.safetensors").read_bytes() == weights
    assert len(list(Path("run").glob("worker-*/summary.json"))) == 2


HEALTHY = """
import torch, gossamer as gm
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.Adam(model.parameters())
run = gm.join(model=model, optimizer=optimizer)
loader = run.prepare(torch.utils.data.DataLoader(torch.arange(120.0)[:, None]))
for _ in run.epochs(1):
    for batch in loader:
        model(batch).square().sum().backward()
        optimizer.step()
        run.step(1.0)
"""


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize("verbose", [False, True])
def test_routine_lines_go_to_the_logs_unless_verbose(tmp_path: Path, *, verbose: bool) -> None:
    (tmp_path / "loop.py").write_text(HEALTHY)
    command = [sys.executable, "-m", "gossamer", "launch", "--workers", "2", "--out", "run"]
    command += [*["--verbose"] * verbose, "--", "python", "loop.py"]
    console = subprocess.check_output(
        command, cwd=tmp_path, stderr=subprocess.STDOUT, text=True, timeout=PATIENCE_S
    )
    opening, method = "60 steps for each of 2 sites", "method: decoupled_diloco:"
    assert (console.count(opening), console.count(method)) == (1 + verbose, verbose)
    assert opening in (tmp_path / "run/worker-001/log.txt").read_text()
    assert "the trained model is in run/model" in console
    assert console.count("trained: 120 of 120 planned examples, ") == 1
    if not verbose:
        assert method in (tmp_path / "run/log.txt").read_text()
        lines, _, code = console.partition("load it in Python:")
        assert len([line for line in lines.splitlines() if " · step " not in line]) <= 14
        assert code.rstrip().endswith('load_model(model, "run/model/model.safetensors")')


UNSAVED = """
import os, signal, sys, time, torch, gossamer as gm
number, at = map(int, sys.argv[1:])
model = torch.nn.Linear(2, 1)
with gm.join(method=gm.DiLoCo(inner_steps=2), model=model, checkpoint_every=3) as run:
    while run.step(0.0):
        if run.steps_completed == at:
            if not (child := os.fork()):
                signal.raise_signal(number)
                os._exit(0)
            assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == -number
            os.kill(os.getpid(), number)
            while not run._process._saves_and_ends:
                time.sleep(0.01)
open("went on", "w").close()
"""


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize(
    ("number", "at", "saved", "end"),
    [
        (signal.SIGHUP, 9, 5, "exit code 130"),
        (signal.SIGTERM, 7, 3, "killed by SIGTERM"),
        (signal.SIGTERM, 17, 9, ""),
    ],
    ids=["unsaved rounds", "nothing to save", "in the last round"],
)
def test_a_signal_ends_a_program_without_losing_a_round(
    tmp_path: Path, number: int, at: int, saved: int, end: str
) -> None:
    (tmp_path / "loop.py").write_text(UNSAVED)
    command = [sys.executable, "-m", "gossamer", "launch", "--method", "diloco:inner_steps=2"]
    command += ["--workers", "1", "--rounds", "9", "--out", "run", "--restarts", "0", "--"]
    command += ["python", "loop.py", str(number), str(at)]
    ended = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, check=False, timeout=PATIENCE_S
    )
    assert max(complete(tmp_path / "run" / "worker-000")) == saved
    assert end in ended.stderr and not (tmp_path / "went on").exists()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--method", "diloco", "python", "train.py"], r"^--method is for a program .* `--`"),
        (["--", "python"], r"^a program needs --workers too"),
        (
            ["cluster", *ASKED, "--", "python"],
            r"^give the recipe 'cluster' or a program .* not both",
        ),
        (
            [*ASKED, "--set", "train.batch_size=2", "--", "python"],
            r"^--set train.batch_size: would",
        ),
        (["cluster", "--cpus", "2"], r"^--cpus is for a program; .* run.threads=2"),
        (
            [*ASKED, "--gpus", "64", "--", "python"],
            r"^--gpus 64: 2 workers need 128, .* machine has",
        ),
        ([*ASKED, "--", "torchrn"], r"^worker [01]: cannot start 'torchrn' in .*No such file"),
    ],
)
@pytest.mark.processes
def test_each_mistake_is_named_and_leaves_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, arguments: list[str], message: str
) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigError, match=message):
        cli.app(["launch", *arguments], standalone_mode=False)
    assert [path.name for path in tmp_path.rglob("*") if path.is_file()] == []


@pytest.mark.processes
def test_programs_that_die_leave_no_advice_that_cannot_work(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Nobody can continue without a checkpoint, and nobody forgot to call `gossamer.join`."""
    monkeypatch.chdir(tmp_path)
    changed = ["--set", "cluster.restarts=0", "--out", "run"]
    assert cli.run(["launch", *ASKED, *changed, "--", "false"]) == 3
    told = capsys.readouterr().err
    assert "is not restarted" in told and "gossamer.join" not in told
    assert "no checkpoint was saved in run" in told and "--resume" not in told


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
def test_a_refusal_is_known_without_exit_code_or_traceback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(
        "import gossamer as gm, torch; gm.join(model=torch.nn.Linear(1, 1), rate='quick')"
    )
    hiding = ["sh", "-c", 'echo >>starts; "$0" train.py 2>/dev/null || exit 1', sys.executable]
    with pytest.raises(ConfigError, match=r"^worker 0: .*quick"):
        cli.app(["launch", *ASKED, "--workers=1", "--", *hiding], standalone_mode=False)
    assert Path("starts").read_text() == "\n"


def test_going_on_is_refused_before_anything_is_changed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A run that still goes keeps its coordinator's store, and a typing error is not kept."""
    monkeypatch.chdir(tmp_path)
    given = {"words": ("true",), "method": "diloco:inner_steps=1", "workers": 1, "rounds": 2}
    run = new_run(given, [], Path("run")).folder
    checkpoint = run / "worker-000/round-000001"
    checkpoint.mkdir(parents=True)
    seal(checkpoint, {"schema_version": 1, "run_id": "abc", "generation": 0})
    store, about = run / "coordinator.sqlite", (run / "program.json").read_text()
    store.touch()
    with pytest.raises(ConfigError, match=r"^--set cluster\.restart: would be ignored"):
        stopped_run(run, {}, ["cluster.restart=5"])
    lock = FolderLock(run)
    with pytest.raises(ConfigError, match="another process is writing"):
        stopped_run(run, {}, ["cluster.restarts=5"])
    lock.release()
    assert store.exists() and (run / "program.json").read_text() == about
    assert stopped_run(run, {}, ["cluster.restarts=5"]).run_id == "abc"
    with closing(Store(store)) as kept:  # for the run's history
        assert kept.load() is None


def test_a_recipe_and_a_program_are_not_resumed_as_each_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    recipe = build_recipe(
        {"method": {"name": "diloco"}, "run": {"world": "cluster"}}, base=tmp_path
    )
    RunFolder.create(Path("of-recipe"), recipe).close()
    new_run({"words": ("true",), "method": "diloco", "workers": 1, "rounds": 2}, [], Path("own"))
    for arguments, message in (
        (
            ["--resume", "of-recipe", "--", "true"],
            "run a recipe, .*launch --resume of-recipe",
        ),
        (["cluster", "--resume", "own"], "are programs, and have no recipe; leave out 'cluster'"),
        (["--resume", "nowhere", "--", "true"], "no folder 'nowhere'"),
    ):
        with pytest.raises(ConfigError, match=message):
            cli.app(["launch", *arguments], standalone_mode=False)


def test_commands_find_the_certificates_of_a_programs_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    issue(tmp_path / "own", 1)
    given = {"words": ("true",), "method": "diloco", "workers": 1, "rounds": 2}
    run = new_run(given, ["cluster.certificates=own"], Path("run")).folder
    assert _certificates_of(run) == tmp_path / "own"


def test_a_placement_is_read_as_it_was_written(tmp_path: Path) -> None:
    placement = WorkerEnvironment("10.0.0.1:7700", 3, "10.0.0.2", tmp_path, tmp_path / "certs")
    assert WorkerEnvironment.of(placement.variables()) == placement
    assert WorkerEnvironment.of({}) == WorkerEnvironment()
    with pytest.raises(ConfigError, match=r"^GOSSAMER_WORKER: an index from 0 on, got 'x'"):
        WorkerEnvironment.of({"GOSSAMER_WORKER": "x"})


def test_a_second_process_in_a_place_is_told_of_sites(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without `site=` it would wait for the place, and the first one for its gradients."""
    variables = WorkerEnvironment("127.0.0.1:1", 3).variables() | {"RANK": "1", "WORLD_SIZE": "2"}
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(ConfigError, match=r"2 processes for worker 3: give .*site=GROUP"):
        gm.join(method=gm.DiLoCo(inner_steps=1), model=torch.nn.Linear(1, 1))


def test_an_address_that_hides_the_launchers_certificates_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    launcher = WorkerEnvironment("127.0.0.1:1", 0, certificates=tmp_path)
    for name, value in launcher.variables().items():
        monkeypatch.setenv(name, value)
    with pytest.raises(ConfigError, match=r"^address: .*127.0.0.1:1.*gm.join\(model="):
        gm.join("127.0.0.1:1", method=gm.DiLoCo(inner_steps=1), model=torch.nn.Linear(1, 1))


def test_another_address_than_the_launchers_gets_a_warning(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("GOSSAMER_COORDINATOR", "127.0.0.1:1")
    gm.join("127.0.0.1:2", method=gm.DiLoCo(inner_steps=1), model=torch.nn.Linear(1, 1))
    assert "127.0.0.1:1" in caplog.text and "127.0.0.1:2" in caplog.text


def test_without_a_launcher_an_address_is_needed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("GOSSAMER_COORDINATOR", raising=False)
    with pytest.raises(ConfigError, match=r"^address: give .* start this program by `gossamer"):
        gm.join(method=gm.DiLoCo(inner_steps=1), model=torch.nn.Linear(1, 1)).start().step()


def test_each_worker_on_this_machine_has_gpus_of_its_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5,6,7")
    with resources_of("local", Needs(2, gpus=2), ClusterSettings(), tmp_path) as places:
        programs = [
            Program(
                ("x",),
                tmp_path,
                WorkerEnvironment(),
                tmp_path,
                tmp_path,
                devices=places.devices(worker),
            )
            for worker in range(2)
        ]
    seen = [program.variables()["CUDA_VISIBLE_DEVICES"] for program in programs]
    assert seen == ["4,5", "6,7"]


@pytest.mark.parametrize(
    ("visible", "ranks", "seen"),
    [
        ("4,5,6,7", 1, ["4", "5", "6"]),
        ("4,5,6,7", None, ["4,5", "6,7"]),
        ("4,5", 1, ["4", "5", "4"]),
        ("4,5,6,7", 2, ["4,5", "6,7", "4,5"]),
        ("4,5", 2, [None, None]),
        ("4,5", 1, [None]),
        ("-1", 1, [None, None]),
    ],
)
def test_workers_divide_the_gpus_of_this_machine(
    visible: str,
    ranks: int | None,
    seen: list[str | None],
    *,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    notices: Notices,
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    needs = Needs(len(seen), device="auto", ranks=ranks)
    with resources_of("local", needs, ClusterSettings(), tmp_path) as places:
        assert [places.devices(worker) for worker in range(len(seen))] == seen
    told = [f"worker 1 sees GPU {seen[1]}" in text for text in notices.texts("gpus")]
    assert told == ([True] if any(seen) else [])


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
def test_a_run_that_can_never_begin_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(
        "import os, sys, gossamer as gm, torch\n"
        "if os.environ['GOSSAMER_WORKER'] == '1':\n"
        "    sys.exit('no data on this disk')\n"
        "with gm.join(method=gm.DiLoCo(inner_steps=1), model=torch.nn.Linear(1, 1)):\n"
        "    pass\n"
    )
    assert cli.run(["launch", *ASKED, "--restarts", "0", "--", "python", "train.py"]) != 0
    told = capsys.readouterr().err
    assert "worker 1 is not restarted, and the run cannot continue without it" in told, told
