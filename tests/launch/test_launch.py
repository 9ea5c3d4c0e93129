"""`gossamer launch` and its parts: what is added up, who is started again, whole runs."""

import asyncio
import json
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from rich.console import Console
from torch import nn
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError, ProcessFailure

from gossamer import cli
from gossamer.cli.init import KINDS
from gossamer.cli.launch import _as_launched
from gossamer.cli.processes import _coordinated, prepare_process, run_process
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.environment import WorkerEnvironment
from gossamer.cluster.export import export_averaged
from gossamer.cluster.job import Job
from gossamer.cluster.model.results import write_final
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.process.worker import WorkerProcess
from gossamer.comm.context import MethodState
from gossamer.core.files.run_files import worker_folder
from gossamer.deployment import job_of, line_of
from gossamer.errors import ConfigError, Interrupted
from gossamer.launch.processes.child import Child, describe_exit, parse_event, refusal_of
from gossamer.launch.processes.programs import Program
from gossamer.launch.processes.supervisor import Supervisor
from gossamer.methods import build_method
from gossamer.recipe.loading import Recipe, RunSettings, build_recipe, load_recipe
from gossamer.recipe.runtime_support import unplayed
from gossamer.recipe.validation import prepare
from gossamer.report.cluster_view import ClusterView, has_trouble
from gossamer.report.reading.history import read_runs
from gossamer.report.run_folder import RunFolder
from gossamer.runtime.membership.protocol import Status, Trouble, WorkerStatus
from gossamer.training.settings import Training
from harnesses.launching import PATIENCE_S, rounds_done
from harnesses.polling import wait_for
from harnesses.toy_tasks import TinyMLP


def recipe_of(**sections: Any) -> Recipe:
    tables = {
        "task": {"model": "llama-nano", "eval_sequences": 4, "probe_sequences": 1},
        "train": {"workers": 2, "rounds": 2, "batch_size": 1, "sequence_length": 16},
        "method": {"name": "diloco", "inner_steps": 2},
        "run": {"world": "cluster"},
    }
    for name, values in sections.items():
        tables[name] = {**tables.get(name, {}), **values}
    return build_recipe(tables, base=Path.cwd())


# ------------------------------------------------------------------------------------- recipes


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"coordinator": "nowhere"}, r"^cluster: an address is HOST:PORT"),
        ({"listen": "127.0.0.1:99999"}, r"^cluster: an address is HOST:PORT"),
        ({"restart": 3}, r"^cluster.restart: unknown setting; did you mean 'cluster.restarts'"),
        ({"min_workers": 0}, r"^cluster.min_workers: .*got 0"),
    ],
)
def test_each_mistake_in_the_cluster_section_is_named(values: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        recipe_of(cluster=values)


REFUSED: dict[str, dict[str, Any]] = {
    "network.failure_probability": {"network": {"failure_probability": 0.1}},
    "network.failure_unit": {"network": {"failure_unit": "step"}},
    "network.corruption_probability": {"network": {"corruption_probability": 0.1}},
    "faults": {"faults": {"crashes": [{"worker": 0, "start": "1s"}]}},
    "measure.inner_consensus": {"measure": {"inner_consensus": True}},
    "run.numerics": {"run": {"numerics": "none"}},
    "run.batched": {"run": {"batched": True}},
}
UNPLAYED: dict[str, dict[str, Any]] = {
    "network.upload": {"network": {"upload": "8Mbit/s"}},
    "network.download": {"network": {"download": "8Mbit/s"}},
    "network.workers": {"network": {"workers": [{"worker": 0, "latency": "1s"}]}},
    "network.pairs": {"network": {"pairs": [{"source": 0, "destination": 1, "latency": 1.0}]}},
    "network.outbound_only": {"network": {"outbound_only": [0, 1]}},
    "network.relay": {"network": {"relay": {"bandwidth": "8Mbit/s"}}},
    "network.connections": {"network": {"connections": 8}},
    "timing.parameters": {"timing": {"parameters": "1B"}},
    "timing.ranks": {"timing": {"ranks": 8}},
    "timing.syncer_cores": {"timing": {"syncer_cores": 4}},
    "timing.trains_on_cpu": {"timing": {"trains_on_cpu": True}},
    "timing.plain_bf16": {"timing": {"plain_bf16": True}},
    "timing.disk_rate": {"timing": {"disk_rate": "250MB/s"}},
    "timing.payload_dtype": {"timing": {"payload_dtype": "bf16"}},
    "timing.speeds": {"timing": {"speeds": [1.0, 2.0]}},
    "timing.jitter": {"timing": {"jitter": 0.1}},
    "timing.stall_probability": {"timing": {"stall_probability": 0.1}},
    "timing.stall_time": {"timing": {"stall_time": "2s"}},
}
PLAYED: dict[str, dict[str, Any]] = {
    "network.bandwidth": {"network": {"bandwidth": "50Mbit/s"}},
    "network.latency": {"network": {"latency": "30ms"}},
    "timing.step_time": {"timing": {"step_time": "3s"}},
}
HEEDED = {
    "network": {"deadline", "keepalive"},
    "timing": set(),
    "measure": {"every", "workers", "samples"},
    "run": {"world", "play", "checkpoint_every", "threads", "tape", "track"},
}


@pytest.mark.parametrize("name", REFUSED)
def test_what_only_the_simulator_does_is_refused(name: str) -> None:
    recipe = recipe_of(**REFUSED[name])
    shown = r"\[faults\]" if name == "faults" else name
    with pytest.raises(ConfigError, match=f"^{shown} is for simulations"):
        prepare(recipe)
    prepare(recipe.model_copy(update={"run": RunSettings()}))


@pytest.mark.parametrize("name", [*UNPLAYED, *PLAYED])
def test_modelled_machines_are_told_of_and_played_if_asked(name: str) -> None:
    sections = {**UNPLAYED, **PLAYED}[name]
    recipe = recipe_of(**sections)
    prepare(recipe)
    assert f"ignores {name} (run.play" in (unplayed(recipe) or "")
    played = recipe_of(**sections, run={"play": True})
    assert unplayed(played) is None
    if name in PLAYED:
        prepare(played)
    else:
        with pytest.raises(ConfigError, match=f"^run.play = true cannot imitate {name} between"):
            prepare(played)


def test_every_setting_of_the_simulated_world_is_heeded_refused_or_told_of() -> None:
    """A new one belongs in one of the lists above."""
    for section, heeded in HEEDED.items():
        fields = set(type(getattr(recipe_of(), section)).model_fields)
        others = (key.split(".") for key in [*REFUSED, *UNPLAYED, *PLAYED] if "." in key)
        assert fields == heeded | {key for name, key in others if name == section}, section
    run = {"checkpoint_every": 3, "threads": 2, "tape": False, "track": "tensorboard"}
    prepare(recipe_of(run=run))


def test_all_that_cannot_be_done_is_named_at_once() -> None:
    recipe = recipe_of(network={"failure_probability": 0.1}, measure={"inner_consensus": True})
    words = r"^network.failure_probability and measure.inner_consensus are for simulations"
    with pytest.raises(ConfigError, match=words):
        prepare(recipe)


@pytest.mark.parametrize(
    ("sections", "message"),
    [
        ({"cluster": {"start_timeout": "5s"}}, r"^cluster.start_timeout: 5 s would be ignored"),
        (
            {"method": {"name": "data_parallel"}, "faults": {"rejoin_moments": "keep"}},
            r"^faults.rejoin_moments: 'keep' would be ignored, as with data_parallel",
        ),
    ],
)
def test_what_another_setting_makes_void_is_refused(sections: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        prepare(recipe_of(**sections))


@pytest.mark.parametrize("saved", [None, 0, 3, "10min"])
def test_evaluations_leave_the_given_interval_alone(saved: int | str | None) -> None:
    recipe = _as_launched(recipe_of(run={"checkpoint_every": saved}, measure={"every": 4}))
    assert job_of(recipe).checkpoint_every == saved


@pytest.mark.parametrize("kind", KINDS)
def test_processes_are_started_one_by_one_with_any_new_recipe(
    folder: Path, kind: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """They cannot evaluate each other's models, and the coordinator says so."""
    assert command("init", "new", "--kind", kind) == 0
    prepare_process(folder / "new.toml", [], out=folder / "runs")
    _coordinated(folder / "new.toml", None, None, None, ["measure.workers=true"])
    assert "measure.workers: only `gossamer launch`" in capsys.readouterr().err


def test_a_coordinator_without_a_recipe_is_told_nothing_that_it_would_ignore() -> None:
    command = ["coordinator", "--method", "diloco", "--workers", "2", "--rounds", "1"]
    with pytest.raises(ConfigError, match=r"^--set train.learning_rate: would be ignored"):
        cli.app([*command, "--set", "train.learning_rate=1"], standalone_mode=False)


def test_the_job_of_a_recipe() -> None:
    recipe = recipe_of(
        network={"deadline": "9s", "keepalive": "2s"}, timing={"step_time": "3s"},
        run={"play": True, "checkpoint_every": 4}, faults={"rejoin_moments": "reset"},
    )  # fmt: skip
    job = job_of(recipe)
    assert (job.deadline_s, job.step_time_s, job.checkpoint_every) == (9.0, 3.0, 4)
    assert job.moments == "reset"
    process = WorkerProcess(job, ProcessLink("127.0.0.1:1"))
    assert process._limits().keepalive == job.configuration["keepalive_s"] == 2.0
    assert job_of(recipe_of()).deadline_s == 120.0
    assert job_of(recipe_of()).step_time_s == 0.0


def test_data_of_ones_own_is_known_by_its_content(tmp_path: Path) -> None:
    """The file may lie elsewhere on each machine; another text is another run."""
    configurations = []
    for name, text in (("a", "one "), ("b", "one "), ("c", "two ")):
        (tmp_path / name).write_text(text * 500)
        data = str(tmp_path / name)
        configurations.append(job_of(recipe_of(task={"data": data})).configuration)
    assert configurations[0] == configurations[1] != configurations[2]


def test_the_shipped_recipe_is_a_cluster_run() -> None:
    recipe = load_recipe(Path("cluster"))
    assert recipe.run.world == "cluster" and line_of(recipe, None) == (12.5e6, 0.015)
    assert line_of(recipe, "8Mbit/s") == (1e6, 0.015)
    prepare(recipe)


# ---------------------------------------------------------------------------------- supervision


class FakeProcess:
    """A process that ends when the test says so, or when it is stopped or killed."""

    host = "nowhere"

    def __init__(self, code: int | None) -> None:
        self._code: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self.outcome = refusal_of(code or 0, self.last_words())
        if code is not None:
            self._code.set_result(code)

    def _end(self, code: int) -> None:
        if not self._code.done():
            self._code.set_result(code)

    async def wait(self) -> int:
        return await self._code

    def stop(self) -> None:
        self._end(130)

    def kill(self) -> None:
        self._end(-9)

    def last_words(self) -> str:
        return "error: last words"


class FakeStarter:
    """Each worker's processes end with these codes, one after the other; None: they live on."""

    def __init__(self, codes: dict[int, list[int | None]]) -> None:
        self.codes = codes
        self.started: list[int] = []

    async def start(self, worker: int, tell: Any) -> FakeProcess:
        self.started.append(worker)
        return FakeProcess(self.codes[worker].pop(0))


Told = list[tuple[int, str, dict[str, Any]]]


def supervise(
    codes: dict[int, list[int | None]], *, restarts: int = 3
) -> tuple[Supervisor, FakeStarter, Told]:
    told: Told = []
    starter = FakeStarter(codes)
    supervisor = Supervisor(
        starter.start, list(codes), restarts=restarts, pauses_s=(0.001, 0.002),
        emit=lambda worker, kind, fields: told.append((worker, kind, fields)),
    )  # fmt: skip
    return supervisor, starter, told


def test_a_worker_whose_step_hangs_ends_without_its_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """Python would wait for that thread at its exit."""

    async def run() -> None:
        raise Interrupted("stopped")

    monkeypatch.setattr("os._exit", sys.exit)
    process = SimpleNamespace(run=run, hangs=lambda: True, summary=None, end_within=print)
    with pytest.raises(SystemExit, match="130"):
        run_process(process, "", tied=False, json=False)


@pytest.mark.processes
async def test_who_dies_is_started_again_until_it_has_finished() -> None:
    supervisor, starter, told = supervise({0: [0], 1: [-9, 3, 0]})
    await supervisor.run()
    assert sorted(starter.started) == [0, 1, 1, 1]
    died = [fields for worker, kind, fields in told if kind == "died"]
    assert [d["exit"] for d in died] == ["killed by SIGKILL", "exit code 3"]
    assert ["memory may have run out" in d["last_words"] for d in died] == [True, False]
    assert [d["restarts_left"] for d in died] == [2, 1]
    assert [d["pause_s"] for d in died] == [0.001, 0.002]
    assert {w: record.state for w, record in supervisor.workers.items()} == dict.fromkeys(
        (0, 1), "finished"
    )


@pytest.mark.processes
async def test_restarts_are_bounded() -> None:
    supervisor, starter, told = supervise({0: [0], 1: [3, 3, 3]}, restarts=2)
    await supervisor.run()
    assert starter.started.count(1) == 3
    assert told[-1][:2] == (1, "given_up")
    assert supervisor.workers[1].state == "given up"


@pytest.mark.processes
async def test_who_is_refused_is_not_started_again() -> None:
    supervisor, starter, _ = supervise({0: [0], 1: [2]})
    await supervisor.run()
    assert sorted(starter.started) == [0, 1]
    assert supervisor.workers[1].state == "given up"


@pytest.mark.processes
async def test_who_is_being_started_when_all_are_stopped_is_stopped_too() -> None:
    supervisor, starter, _ = supervise({0: [None]})
    begins, is_there, start = asyncio.Event(), asyncio.Event(), starter.start

    async def start_slowly(worker: int, tell: Any) -> FakeProcess:
        begins.set()
        await is_there.wait()
        return await start(worker, tell)

    supervisor._starter = start_slowly
    running = asyncio.create_task(supervisor.run())
    await begins.wait()
    supervisor.stop_restarting()
    is_there.set()
    await asyncio.wait_for(running, PATIENCE_S)


def test_exits_and_events_are_read() -> None:
    assert describe_exit(-15) == "killed by SIGTERM" and describe_exit(3) == "exit code 3"
    assert parse_event(b'{"kind": "end", "a": 1}\n') == ("end", {"a": 1})
    for line in (b"hello\n", b"[1]\n", b'{"a": 1}\n', b"\xff\n"):
        assert parse_event(line) is None


CHILD = """
import json, sys
print("not an event")
print(json.dumps({"kind": "boundary", "round": 1}), flush=True)
print("oh no", file=sys.stderr)
sys.exit(int(sys.argv[1]))
"""


async def start_script(log: Path, text: str, told: Told, *, is_tied: bool = False) -> Child:
    """Start a program of Python's, whose events go to `told`."""
    words = (sys.executable, "-c", text, "3")
    outcome = log.with_name("outcome")
    program = Program(words, Path.cwd(), WorkerEnvironment(), log, outcome, is_tied=is_tied)
    return await Child.start(program, lambda kind, fields: told.append((0, kind, fields)))


@pytest.mark.processes
async def test_a_local_process_tells_its_events_and_its_last_words(tmp_path: Path) -> None:
    told: Told = []

    log = tmp_path / "worker-004" / "log.txt"
    process = await start_script(log, CHILD, told, is_tied=True)
    assert await process.wait() == 3
    assert process.last_words() == "oh no"
    assert told == [(0, "boundary", {"round": 1})]
    assert (tmp_path / "worker-004" / "log.txt").read_text() == "oh no\n"


@pytest.mark.processes
@pytest.mark.parametrize(("code", "cause"), [(1, "KeyError: 'text'"), (-9, "killed by SIGKILL")])
async def test_the_cause_is_taken_from_torchruns_report(
    tmp_path: Path, code: int, cause: str
) -> None:
    failures = {rank: ProcessFailure(rank, 100 + rank, code, "<N/A>") for rank in (1, 0)}
    failures[0].timestamp = failures[1].timestamp + 1
    report = ChildFailedError("train.py", failures)
    output = f"[rank1]: KeyError: 'text'\n[rank0]: RuntimeError: connection closed\n{report}"
    process = await start_script(tmp_path / "log", f"raise SystemExit({output!r})", [])
    assert await process.wait() == 1
    assert process.last_words() == f"rank 1: {cause}"


@pytest.mark.processes
async def test_the_log_of_a_killed_process_is_not_given_as_the_cause(tmp_path: Path) -> None:
    text = "import os; os.write(2, b'loading data'); os.kill(os.getpid(), 9)"
    process = await start_script(tmp_path / "log", text, [], is_tied=True)
    assert await process.wait() == -signal.SIGKILL
    assert (tmp_path / "log").read_text() == "loading data"
    assert process.last_words() == ""


@pytest.mark.processes
async def test_all_that_a_users_program_says_is_told_as_a_terminal_shows_it(tmp_path: Path) -> None:
    told: Told = []
    says = r"""
import sys
print("x" * 200_000 + '\n{"kind": "end"}')
print("1%\r2%\r3%", end="\r\n", flush=True)
print("\rinner 1\x1b[A\n\rinner 2\x1b[Aloss 2.0", flush=True)
print("the end", end="", file=sys.stderr)
"""

    process = await start_script(tmp_path / "log", says, told)
    assert await process.wait() == 0
    assert process.last_words() == "the end"
    lines = [fields["line"] for _, kind, fields in told if kind == "says"]
    assert lines == ["x" * 200_000, '{"kind": "end"}', "3%", "loss 2.0", "the end"]
    assert (tmp_path / "log").read_text().splitlines() == lines


# ------------------------------------------------------------------------------ view and export


def status(**worker: Any) -> dict[str, Any]:
    row = {
        "worker": 0, "role": "worker", "address": "127.0.0.1:1", "alive": True, "phase": "running",
        "incarnation": 1, "round": 4, "rounds_completed": 4, "progress_age_s": 0.5, "loss": 2.5,
        "utilization": 0.75, "goodput": 0.6, "blocked_s": 61.0, "bytes_sent": 3_000_000,
        "donor": None, "joiners": (), "why": "",
    }  # fmt: skip
    whole = Status(
        run_id="0" * 32, phase="running", note="waiting for the others", num_workers=2,
        num_rounds=8, round=4, epoch=1, members=(0,), deadline_s=20.0, keepalive_s=3.5, left_s=10,
        workers=(WorkerStatus(**{**row, **worker}),),
        troubles=(Trouble(kind="waiting", text="waiting for the others", age_s=1.0),),
    )  # fmt: skip
    return whole.model_dump(mode="json")


def rendered(status: dict[str, Any], states: dict[int, str]) -> str:
    console = Console(width=120, record=True, file=open("/dev/null", "w"))  # noqa: SIM115, PTH123
    with console.file:
        console.print(ClusterView("diloco", console).render(status, states))
        return console.export_text()


def test_the_view_shows_who_is_there_and_how_far() -> None:
    text = rendered(status(), {})
    assert "4 of 8 rounds, about 10 s left" in text and "waiting for the others" in text
    row = next(line for line in text.splitlines() if line.startswith("0"))
    assert " ".join(row.split()) == "0 running 4 2.500 60% 1.0 min 3 MB"
    assert "starting" in text.splitlines()[-1]  # worker 1 has not joined yet


def test_the_view_says_what_is_the_matter() -> None:
    lost = status(alive=False, phase="lost", why="no progress for 20 s")
    assert "no progress for 20 s" in rendered(lost, {})
    assert "pausing" in rendered(lost, {0: "pausing"})
    assert "copies the state of worker 1" in rendered(status(phase="joining", donor=1), {})
    assert "gives its state to 1" in rendered(status(joiners=(1,)), {})


def test_the_view_says_who_waits_for_whom() -> None:
    assert "waits for 1, 3" in rendered(status(waits_for=(1, 3)), {})
    wrapped = rendered(status(waits_for=(1,), unreached=(1,)), {})
    assert "waits for 1, which it cannot reach" in " ".join(wrapped.split())


def test_the_view_counts_repeated_averages_and_failed_exchanges() -> None:
    text = rendered(status(retries=1, failed_exchanges=7), {})
    assert "worker 0: 1 repeated average, 7 failed exchanges" in text


@pytest.mark.parametrize("worker", [{}, {"phase": "lost"}, {"retries": 1}, {"failed_exchanges": 7}])
def test_only_a_run_with_trouble_ends_with_a_table(worker: dict[str, Any]) -> None:
    assert has_trouble(status(**{"phase": "finished"} | worker)) == bool(worker)


class Pretrained(nn.Linear):
    """A model of Hugging Face's kind."""

    def save_pretrained(self, save_directory: str) -> None:
        torch.save(self.weight.detach(), Path(save_directory) / "weights.pt")


class PretrainedTask(TinyMLP):
    def build(self) -> nn.Module:
        return Pretrained(2, 1, bias=False)


def test_a_run_that_goes_on_gives_the_model_of_the_newest_round_that_all_have(
    tmp_path: Path,
) -> None:
    job = Job(build_method("diloco", {}), PretrainedTask(), Training(workers=2, rounds=9))
    _, replicas = job.build_engine().new_replicas(2)
    with pytest.raises(ConfigError, match="copy their folders to it"):
        export_averaged(tmp_path, job, tmp_path / "model")
    for worker, replica in enumerate(replicas):
        checkpoints = WorkerCheckpoints(worker_folder(tmp_path, worker))
        for completed in range(1, 4 + worker):
            replica.parameters.fill_(float(completed))
            checkpoints.save(replica, MethodState(rounds_completed=completed))
        checkpoints.release()
    out = export_averaged(tmp_path, job, tmp_path / "model")
    assert torch.equal(torch.load(out / "weights.pt"), torch.full((1, 2), 3.0))


@pytest.mark.parametrize(("task", "file"), [(TinyMLP(), "model.safetensors"),
                                            (PretrainedTask(), "weights.pt")])  # fmt: skip
def test_the_averaged_model_is_exported(tmp_path: Path, task: TinyMLP, file: str) -> None:
    job = Job(build_method("diloco", {}), task, Training(workers=2, rounds=1))
    engine = job.build_engine()
    _, replicas = engine.new_replicas(2)
    for worker, replica in enumerate(replicas):
        replica.parameters.fill_(float(worker))
        write_final(tmp_path / f"worker-{worker:03d}", replica)
    out = export_averaged(tmp_path, job, tmp_path / "model")
    assert [path.name for path in out.iterdir()] == [file]
    if file == "weights.pt":
        assert torch.equal(torch.load(out / file), torch.full((1, 2), 0.5))
    with pytest.raises(ConfigError, match="nothing is overwritten"):
        export_averaged(tmp_path, job, out)


# ----------------------------------------------------------------------------------- whole runs


SAME = (
    *("parameters_sha256", "train_loss", "eval_loss", "eval_perplexity", "js_distance"),
    *("consensus_l2", "tokens", "bytes_sent", "bytes_sent_total", "bytes_by_kind"),
    *("failed_transfers", "retries", "failed_exchanges", "seed", "workers", "rounds", "parameters"),
)


def command(*arguments: str) -> int:
    return cli.run(list(arguments))


@pytest.mark.standard
@pytest.mark.usefixtures("warm_python")
def test_a_launched_run_leaves_what_the_simulated_one_does(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Of a recipe for the simulator, whose machines are told of and not played."""
    recipe = ["r.toml", "--set", "run.world=sim", "--set", "timing.step_time=1h"]
    assert command("launch", *recipe, "--out", "real", "--json") == 0
    told = capsys.readouterr()
    assert "as fast as the machines and links allow, and ignores timing.step_time" in told.err
    summary = json.loads(told.out)
    assert "round 3 done (of 3)" in told.err
    assert command("train", *recipe, "--out", "sim") == 0
    simulated = RunFolder(folder / "sim").summary()
    for key in SAME:
        assert summary[key] == simulated[key], key
    assert set(simulated) - set(summary) == {"consensus_l2_inner"}
    for key in ("trained", "planned", "unit"):
        assert summary["verdict"][key] == simulated["verdict"][key], key
    assert f"trained: {summary['samples']:,} of {summary['samples']:,}" in capsys.readouterr().out
    assert summary["world"] == "cluster" and 0 < summary["utilization"] < 1
    assert 0 < summary["goodput"] <= summary["utilization"]
    real = RunFolder(folder / "real")
    assert real.summary() == summary
    assert torch.equal(real.worker_parameters(), RunFolder(folder / "sim").worker_parameters())
    losses = [event["train_loss"] for event in real.events("round")]
    assert losses == [e["train_loss"] for e in RunFolder(folder / "sim").events("round")]
    assert [e["eval_loss"] for e in real.events("measure")][-1] == summary["eval_loss"]
    _, (history,) = read_runs([real.path])
    assert [(point.round, point.value) for point in history.record().points("eval_loss")] == [
        (event["round"], event["eval_loss"]) for event in real.events("measure")
    ]
    assert command("report", "real") == 0
    assert command("sample", "real", "--length", "5") == 0
    capsys.readouterr()
    assert command("replay", "real", "--json") == 0
    replayed = json.loads(capsys.readouterr().out)
    assert [worker["equal"] for worker in replayed["workers"]] == [True, True]
    assert replayed["eval_loss"] == summary["eval_loss"] and replayed["faults"] == []
    assert command("launch", "--resume", "real") == 2
    assert "has finished" in capsys.readouterr().err


@pytest.mark.standard
@pytest.mark.usefixtures("warm_python")
def test_a_signal_saves_the_rounds_since_the_last_checkpoint(folder: Path) -> None:
    log = folder / "log"
    changes = ["train.rounds=9999", "run.checkpoint_every=5000", "measure.every=0"]
    changes += ["method.inner_steps=30"]  # so that both signals come within a round
    arguments = ["launch", "r.toml", "--out", "run", *(f"--set={change}" for change in changes)]
    with log.open("w") as file:
        launcher = subprocess.Popen([sys.executable, "-m", "gossamer", *arguments], stderr=file)
    try:
        wait_for(log, lambda _: rounds_done(folder / "run") >= 2, launcher)
        started = RunFolder(folder / "run").events("started")
        launcher.terminate()
        wait_for(log, lambda text: "stopping" in text, SimpleNamespace(poll=lambda: None))
        pids = [event["place"].removeprefix("process ") for event in started]
        subprocess.run(["kill", *pids], check=False)  # as systemd does, beside the launcher's
        assert launcher.wait(PATIENCE_S) == 130
    finally:
        launcher.kill()
    assert log.read_text().endswith("continue with: gossamer launch --resume run\n")
    saved = max(int(path.name[6:]) for path in folder.glob("run/worker-*/round-*"))
    assert saved >= RunFolder(folder / "run").events("round")[-1]["round"] >= 2


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
def test_a_killed_worker_comes_back_and_a_stopped_run_goes_on_with_more(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    log = folder / "log"
    # Paced: each round that passes during the restart is trained again by the replay.
    changes = "train.rounds=1000", "measure.every=0", "run.play=true", "timing.step_time=60ms"
    arguments = ["launch", "r.toml", "--out", "run", *(f"--set={change}" for change in changes)]
    with log.open("w") as file:
        launcher = subprocess.Popen(
            [sys.executable, "-m", "gossamer", *arguments], stderr=file, stdout=file
        )
    try:
        wait_for(log, lambda _: rounds_done(folder / "run") >= 2, launcher)
        events = [json.loads(x) for x in (folder / "run/metrics.jsonl").read_text().splitlines()]
        place = next(e["place"] for e in events if e["kind"] == "started" and e["worker"] == 1)
        subprocess.run(["kill", "-9", place.removeprefix("process ")], check=True)
        wait_for(log, lambda text: "worker 1 takes part from round" in text, launcher)
        launcher.send_signal(signal.SIGHUP)  # as where its terminal is closed
        code = launcher.wait(PATIENCE_S)
    finally:
        launcher.kill()
    text = log.read_text()
    assert code == 130, text
    assert "worker 1 has died (killed by SIGKILL)" in text
    assert text.splitlines()[-1].endswith("continue with: gossamer launch --resume run")
    assert "trained so far: about" in text
    stopped_at = RunFolder(folder / "run").events("round")[-1]["round"]
    rounds = max(int(p.name[6:]) for p in (folder / "run/worker-000").glob("round-*"))
    assert rounds >= stopped_at
    assert command("launch", "--resume", "run", "--rounds", str(rounds - 1)) == 2
    assert command("launch", "--resume", "run", "--workers", "3", "--rounds", str(rounds + 6)) == 0
    run = RunFolder(folder / "run")
    summary = run.summary()
    assert summary["workers"] == 3 and summary["rounds"] == rounds + 6
    assert summary["verdict"]["is_whole"]
    assert "resumed" in [event["code"] for event in run.events("note")]  # a worker's notice
    said = capsys.readouterr().err
    assert "worker 0 resumes after" in said
    assert "worker 0 says: worker 0" not in said
    told = [event["round"] for event in run.events("round")]
    assert told == list(range(1, rounds + 7))  # each round once, over both sessions
    assert run.worker_parameters().shape[0] in (2, 3)  # the third may have come too late
    assert command("replay", "run", "--out", "again") == 0  # both sessions, and the kill
    again = RunFolder(folder / "again").worker_parameters()
    assert torch.equal(again, run.worker_parameters())
