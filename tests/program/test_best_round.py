"""The round with the lowest held-out loss is kept, named and exported."""

import random
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import gossamer as gm
from gossamer.cluster.bucket import remote
from gossamer.cluster.checkpoints.checkpoint import Snapshot
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.process.saving.retention import Keeper
from gossamer.errors import RunFailed
from gossamer.runtime.measure.rising_loss import overshoot_warning
from gossamer.runtime.membership.lineage import ALL_SITES
from gossamer.runtime.membership.protocol import BestRound, BestVerdict
from harnesses.command_line import folder, gossamer
from harnesses.joining import PATIENCE_S, coordinator

__all__ = ["folder", "gossamer"]
METHOD = gm.DiLoCo(inner_steps=1, outer_learning_rate=1.0, outer_momentum=0.0)


def new_model() -> nn.Linear:
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    return model


def train(rounds: int, home: str = "run", every: int = 1, **options: Any) -> list[str]:
    """Train a weight that counts the rounds; the sites like 2 and 6 best. Return the warnings."""

    def site(worker: int) -> None:
        model = new_model()
        with gm.join(
            address, method=METHOD, model=model, folder=home, worker=worker,
            evaluate=lambda model: (model.weight.item() - 2 - 4 * worker) ** 2, **options,
        ) as run:  # fmt: skip
            while not run.over:
                with torch.no_grad():
                    model.weight += 1
                run.step(1.0 + worker)

    told: list[dict[str, Any]] = []
    more: Any = {"measure_every": every, "listener": lambda _, fields: told.append(fields)}
    with (
        ThreadPoolExecutor() as threads,
        coordinator(Path(f"store-{rounds}"), METHOD, workers=2, rounds=rounds, **more) as address,
    ):
        list(threads.map(site, range(2), timeout=PATIENCE_S))
    return [fields["message"] for fields in told if fields.get("code") == "overshoot"]


def exported(gossamer: Any, run: str, option: str = "--best") -> tuple[int, float, float]:
    shutil.rmtree("model", ignore_errors=True)
    outcome = gossamer("export", run, option, "--out=model", "--json")
    assert outcome.code == 0, outcome.err
    weight = load_file("model/model.safetensors")["weight"].item()
    return outcome.json["round"], weight, outcome.json.get("eval_loss")


@pytest.mark.extended
def test_the_best_round_outlasts_fast_rounds_and_all_disks(folder: Path, gossamer: Any) -> None:
    url = (folder / "bucket").as_uri()
    (warning,) = train(12, url)
    assert "--best` writes the model of round 4" in warning
    assert exported(gossamer, url) == (4, 4.0, 4.0)
    shutil.rmtree("runs")
    train(18, url)  # with a new store
    assert exported(gossamer, url) == (4, 4.0, 4.0)
    assert exported(gossamer, url, "--round=18") == (18, 18.0, None)


@pytest.mark.extended
def test_saved_rounds_are_evaluated(folder: Path, gossamer: Any) -> None:
    train(21, every=4, checkpoint_every=5)
    assert exported(gossamer, "run") == (5, 5.0, 5.0)
    assert "can be 5, " in gossamer("export", "run", "--round=4").error_line
    for record in folder.rglob("best.json"):
        record.unlink()
    assert "leave --best out" in gossamer("export", "run", "--best").error_line


def test_the_final_model_may_be_the_best(folder: Path, gossamer: Any) -> None:
    assert not train(3, checkpoint_every=0)
    assert exported(gossamer, "run") == (3, 3.0, 5.0)


@pytest.mark.extended
def test_a_final_model_that_was_not_compared_is_named(folder: Path, gossamer: Any) -> None:
    train(6)
    assert "not compared" not in gossamer("export", "run", "--best", "--out=all").err
    for record in folder.rglob("best.json"):  # as a Trainer leaves it, without its last evaluation
        record.write_text(record.read_text().replace('"judged":6', '"judged":5'))
    said = " ".join(gossamer("export", "run", "--best", "--out=some").err.split())
    assert "after round 5, so the final model (round 6) was not compared" in said


def test_a_final_model_that_misses_its_bucket_is_a_failure(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise OSError("the bucket is gone")

    monkeypatch.setattr(remote, "LAST_PAUSES_S", ())
    monkeypatch.setattr("fsspec.implementations.local.LocalFileSystem.put_file", refuse)
    with pytest.raises(RunFailed, match="has not reached file:"):
        train(2, (folder / "bucket").as_uri())


def test_the_best_few_rounds_wait_for_a_verdict(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossamer.cluster.process.saving.retention.CANDIDATES_MAX", 2)
    checkpoints = WorkerCheckpoints(tmp_path, "a" * 32)
    for number in range(1, 13):
        checkpoints.write(Snapshot(number, {"x": torch.ones(1)}, {ALL_SITES: number < 3}))
        keeper = Keeper(checkpoints, None)  # as after a restart
        keeper.hold(number, abs(number - 5.2))
    assert checkpoints.numbers() == (2, 5, 6, 10, 11, 12)
    best = BestRound(round=6, loss=1.0, workers=(0,))
    keeper.take_verdict(BestVerdict(generation=0, judged=12, best=best))
    checkpoints.write(Snapshot(13, {"x": torch.ones(1)}, {}))
    assert checkpoints.numbers() == (2, 6, 11, 12, 13)


class Counting:
    """A task whose weight grows by 1 in each step, and is best at 4."""

    build = staticmethod(new_model)

    def train_batch(self, worker: int, step: int) -> torch.Tensor:
        return torch.zeros(1)

    def eval_batches(self) -> list[torch.Tensor]:
        return [torch.ones(1)]

    def loss(self, model: Any, batch: torch.Tensor) -> Any:
        return ((model.weight - 4) ** 2 + 1 if batch.item() else 100 - model.weight).sum()


def test_a_simulation_keeps_its_best_model(folder: Path, gossamer: Any) -> None:
    training = gm.Training(optimizer="sgd", learning_rate=1.0, clip_norm=0, schedule="constant")
    more: Any = {"task": Counting(), "training": training, "measure": gm.Measure(every=1)}
    history = gm.simulate(method=METHOD, workers=2, rounds=12, out="run", **more).history
    lowest = min((e["eval_loss"], e["round"]) for e in history if e["kind"] == "measure")
    number, weight, loss = exported(gossamer, "run")
    assert (loss, number) == lowest and number < 12
    assert (weight - 4) ** 2 + 1 == pytest.approx(loss)


def measured(losses: list[float], replicas: int = 0) -> list[dict[str, Any]]:
    rows = enumerate(losses)
    return [
        {"kind": "measure", "round": n, "eval_loss": x, "replica": n < replicas} for n, x in rows
    ]


@pytest.mark.parametrize(("rise", "expected"), [(0.0, range(3)), (0.03, range(95, 101))])
def test_a_rise_is_told_from_noise(rise: float, expected: range) -> None:
    draw = random.Random(0).gauss
    runs = ([1 + 0.5**n + rise * n + draw(0, 0.05) for n in range(30)] for _ in range(100))
    assert sum(bool(overshoot_warning(measured(run), {})) for run in runs) in expected


def test_an_average_is_not_blamed_for_fitting_own_data_less_than_a_site() -> None:
    assert not overshoot_warning(measured([0.3, 0.2, 0.9], 2), {}, has_own_data=True)
    assert overshoot_warning(measured([0.2, 0.3, 0.9], 2), {}, has_own_data=True)
