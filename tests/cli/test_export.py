"""`gossamer export`, and which of the workers' files make up the model of a run."""

import asyncio
import json
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import Tensor, nn

import gossamer as gm
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.coordinator.server import Coordinator
from gossamer.cluster.export import export_averaged
from gossamer.cluster.model.results import write_final, write_summary
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.process.worker import WorkerProcess
from gossamer.comm.context import MethodState
from gossamer.core.files.run_files import worker_folder
from gossamer.deployment import coordinator_of, job_of
from gossamer.errors import ConfigError
from gossamer.recipe.loading import load_recipe
from harnesses.engines import engine_of

Command = Callable[..., Any]
RUN = "a" * 32
RECIPE = """
[task]
name = "text"
model = "llama-nano"
eval_sequences = 2
[train]
workers = 3
rounds = 2
batch_size = 1
sequence_length = 8
[method]
name = "GlobalM1"
inner_steps = 1
"""


class Run:
    """The folders of workers that were started by hand; each model has one value throughout."""

    def __init__(self, path: Path) -> None:
        self.path, self.recipe = path / "run", path / "nano.toml"
        self.recipe.write_text(RECIPE)
        self.job = job_of(load_recipe(self.recipe))
        _, (self._replica,) = self.job.build_engine().new_replicas(1)

    def save(
        self, worker: int, rounds: int, value: float, generation: int = 0, run_id: str = RUN
    ) -> None:
        checkpoints = WorkerCheckpoints(self._folder(worker, value), run_id)
        checkpoints.generation = generation
        checkpoints.save(self._replica, MethodState(rounds_completed=rounds))
        checkpoints.release()

    def finish(self, worker: int, rounds: int, value: float, **summary: Any) -> None:
        folder = self._folder(worker, value)
        write_final(folder, self._replica)
        write_summary(folder, {"run_id": RUN, "rounds_completed": rounds, **summary})

    def _folder(self, worker: int, value: float) -> Path:
        self._replica.parameters.fill_(value)
        folder = worker_folder(self.path, worker)
        folder.mkdir(parents=True, exist_ok=True)
        start = {"kind": "start", "settings": self.job.configuration}
        (folder / "metrics.jsonl").write_text(json.dumps(start) + "\n")
        return folder


@pytest.fixture
def run(folder: Path) -> Run:
    return Run(folder)


def value_in(folder: Path) -> float:
    (value,) = torch.cat([t.flatten() for t in read(folder).values()]).unique().tolist()
    return float(value)


def read(folder: Path) -> dict[str, Tensor]:
    return load_file(folder / "model.safetensors")


def check(gossamer: Command, run: Run, value: float, rounds: int, workers: Sequence[int]) -> str:
    """The command and the function give that model; returns why workers are left out."""
    told = gossamer("export", run.path, "--json").json
    assert (told["round"], told["workers"]) == (rounds, list(workers))
    assert value_in(run.path / "export") == value
    assert value_in(export_averaged(run.path, run.job, Path("again"))) == value
    return "; ".join(f"{row['worker']}: {row['reason']}" for row in told["left_out"])


@pytest.mark.parametrize("has_finished", [True, False])
def test_results_of_a_shorter_run_are_left_out(
    gossamer: Command, run: Run, has_finished: bool
) -> None:
    for worker in range(3):
        run.save(worker, 2, 100.0)
        run.finish(worker, 2, 100.0)
    for worker in range(2):
        run.save(worker, 12, 1.0 + worker, generation=1)
        if has_finished:
            run.finish(worker, 12, 1.0 + worker)
    assert check(gossamer, run, 1.5, 12, [0, 1]) == "2: its newest model is of round 2"


def test_an_older_generation_is_left_out_however_far_it_came(gossamer: Command, run: Run) -> None:
    run.save(0, 4, 1.0, generation=1)
    for worker, rounds in ((1, 4), (2, 9)):
        run.save(worker, rounds, 100.0)
    assert "1: its model is from before the run went back" in check(gossamer, run, 1.0, 4, [0])


def test_superseded_and_spoilt_results_are_left_out(gossamer: Command, run: Run) -> None:
    run.finish(0, 2, 1.0, left_out=[1])
    run.finish(1, 2, 100.0)
    run.finish(2, 2, 100.0, failure="it has not mixed")
    assert check(gossamer, run, 1.0, 2, [0]) == (
        "1: the others have repeated the last average without it; 2: it has not mixed"
    )


def test_the_last_round_counts_even_if_most_were_lost_in_it(gossamer: Command, run: Run) -> None:
    for worker in range(3):
        run.save(worker, 1, 100.0)
    run.finish(2, 2, 1.0)
    told = gossamer("export", run.path).out.splitlines()
    assert told[0].endswith("export has the model of round 2 (the end of the run), from worker 2")
    assert told[1:] == [f"worker {w} is left out: its newest model is of round 1" for w in (0, 1)]
    assert "not an empty folder" in gossamer("export", run.path).error_line


def test_two_runs_in_one_folder_are_refused(gossamer: Command, run: Run) -> None:
    run.save(0, 2, 1.0)
    run.save(1, 2, 100.0, run_id="b" * 32)
    assert "run bbbbbbbb in worker-001" in gossamer("export", run.path).error_line
    with pytest.raises(ConfigError, match="files of 2 runs"):
        export_averaged(run.path, run.job, Path("model"))
    assert f"one of the runs in it: {run.path}" in gossamer("export", run.path.parent).error_line


def test_a_folder_without_settings_asks_for_the_recipe(gossamer: Command, run: Run) -> None:
    run.finish(0, 2, 1.0)
    (run.path / "worker-000/metrics.jsonl").unlink()
    assert "--recipe FILE" in gossamer("export", run.path).error_line
    elsewhere = RECIPE.replace("[train]", 'data = "gone.txt"\n[train]\ndevice = "cuda:7"')
    run.recipe.write_text(elsewhere)  # neither the data nor the GPU is needed
    assert gossamer("export", run.path, "--recipe", run.recipe, "--out", "model").code == 0
    assert value_in(Path("model")) == 1.0


@pytest.mark.parametrize("more", [(), ("--out", "model")])
def test_a_url_without_a_run_is_named(gossamer: Command, more: tuple[str, ...]) -> None:
    line = gossamer("export", "file:///nowhere/run", *more).error_line
    assert "file:///nowhere/run has no result" in line


@pytest.mark.extended
def test_a_simulation_gives_the_model_of_its_newest_round(gossamer: Command, run: Run) -> None:
    assert gossamer("train", run.recipe, "--out", "sim").code == 0
    trained = gm.load("sim")[0].folder.averaged_model()
    assert gossamer("export", "sim", "--out", "finished", "--json").json["finished"]
    for name in ("summary.json", "workers.safetensors"):  # as a resumed run is, until its end
        Path("sim", name).unlink()
    save_file({n: t + 1 for n, t in trained.items()}, "sim/model.safetensors")
    assert "gossamer export sim writes" in gossamer("sample", "sim").error_line
    told = gossamer("export", "sim", "--out", "stopped", "--json").json
    assert (told["round"], told["finished"], told["workers"]) == (2, False, [0, 1, 2])
    assert gossamer("export", "sim/checkpoints", "--out", "bare").code == 0
    for out in ("finished", "stopped", "bare"):
        state = read(Path(out))
        assert state.keys() == dict(run.job.task.build().named_parameters()).keys()
        assert all(torch.equal(state[name], trained[name]) for name in state)


def test_a_worker_that_was_started_by_hand_leaves_what_transformers_needs(
    gossamer: Command, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from transformers import AutoModelForCausalLM

    monkeypatch.setenv("XDG_CACHE_HOME", str(folder / "cache"))
    sizes = {"n_embd": 8, "n_layer": 1, "n_head": 1, "n_positions": 8, "vocab_size": 2048}
    Path("config.json").write_text(json.dumps({"model_type": "gpt2", **sizes}))
    Path("own.txt").write_text("To be, or not to be, that is the question.\n" * 200)
    task = '"causal_lm"\nmodel = "config.json"\ndata = "own.txt"'
    Path("own.toml").write_text(RECIPE.replace('"text"\nmodel = "llama-nano"', task))
    recipe = load_recipe(Path("own.toml"), ["train.workers=1", "run.tape=false"])
    job = job_of(recipe)

    async def train() -> None:
        store, listen = folder / "run.sqlite", "127.0.0.1:0"
        hub = Coordinator(coordinator_of(recipe, job.configuration, store=store, listen=listen))
        link = ProcessLink(await hub.start())
        await WorkerProcess(job, link, folder="run", worker=0, journal=True).run()
        await hub.close(0.0)

    asyncio.run(train())
    for name in ("own.txt", "own.toml"):
        Path(name).unlink()
    assert gossamer("export", "run").code == 0
    embedding = AutoModelForCausalLM.from_pretrained("run/export").transformer.wte.weight
    trained = load_file("run/worker-000/final.safetensors")["parameters"]
    assert torch.equal(embedding.flatten(), trained[: embedding.numel()])


def program_model(value: float) -> nn.Module:
    model = nn.Sequential(nn.Linear(2, 3), nn.BatchNorm1d(3), nn.Linear(3, 1), nn.BatchNorm1d(1))
    for index, tensor in enumerate(model.state_dict().values()):
        tensor.fill_(value + index)
    return model


def test_the_model_of_programs_is_exported_by_name(gossamer: Command, folder: Path) -> None:
    """From checkpoints, and from the differing models that earlier releases saved after gossip."""
    for worker, value in enumerate((2.0, 4.0)):
        own = engine_of(program_model(value))
        own.begin()
        own.close()
        checkpoints = WorkerCheckpoints(worker_folder(folder, worker), RUN)
        checkpoints.save(own.replica, MethodState(rounds_completed=1))
        checkpoints.release()
    assert "strict=False" in gossamer("export", folder, "--out", "stopped").err
    for worker, value in enumerate((2.0, 4.0)):
        saved = worker_folder(folder, worker) / "model"
        saved.mkdir()
        save_file(program_model(value).state_dict(), saved / "model.safetensors")
        (saved / "config.json").write_text("{}")
        write_summary(saved.parent, {"run_id": RUN, "rounds_completed": 2})
    shutil.copytree(folder / "worker-000", folder / "worker-000.old")
    assert gossamer("export", folder, "--out", "finished", "--json").json["round"] == 2
    assert (folder / "finished/config.json").is_file()
    for out in ("stopped", "finished"):
        state = read(folder / out)
        for name, mean in program_model(3.0).state_dict().items():
            assert torch.equal(state[name], mean if mean.is_floating_point() else mean + 1)
