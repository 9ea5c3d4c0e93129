"""Sites that draw other initial weights, build another model, or read the same batches."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import combinations
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import gossamer as gm
from gossamer import cli
from gossamer.cluster.coordinator.monitoring.adviser import are_alike
from gossamer.cluster.job import Job
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.process.syncers.syncer import SyncerProcess
from gossamer.cluster.process.worker import WorkerProcess
from gossamer.cluster.settings import CoordinatorSettings
from gossamer.errors import ConfigError
from gossamer.methods import Method, build_method
from gossamer.training.settings import Training
from harnesses.joining import PATIENCE_S, coordinator, coordinator_and_syncers, serving


class Still:
    """A task without a gradient, whose weights stay where they begin."""

    def __init__(self, start: float, last: type[nn.Module] = nn.ReLU) -> None:
        self.start, self.last = start, last

    def build(self) -> nn.Module:
        model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2), self.last())
        for parameter in model.parameters():
            nn.init.constant_(parameter, self.start)
        return model

    def loss(self, model: nn.Module, batch: Any) -> Any:
        return 1 + 0 * model(batch).sum()

    def train_batch(self, worker: int, step: int) -> Tensor:
        return torch.ones(1, 2)

    def eval_batches(self) -> list[Tensor]:
        return [torch.ones(1, 2)]


def ends_of(folder: Path, method: Method, *tasks: Still) -> list[Any]:
    """Run two workers, and a syncer for a third task; return their weights or errors."""
    training = Training(workers=2, rounds=4, weight_decay=0.0, device="cpu")
    jobs = [Job(method, task, training, step_time_s=0.02) for task in tasks]
    settings = CoordinatorSettings(
        store=folder / "run.sqlite",
        workers=2,
        rounds=4,
        deadline=jobs[0].deadline_s,
        syncers=method.num_syncers,
        configuration=jobs[0].configuration,
    )

    async def run(link: ProcessLink) -> list[Any]:
        workers = [WorkerProcess(jobs[i], link, worker=i) for i in (0, 1)]
        syncers = [SyncerProcess(job, link, folder=folder) for job in jobs[2:]]
        running = asyncio.gather(*(p.run() for p in (*workers, *syncers)), return_exceptions=True)
        errors = [e for e in await asyncio.wait_for(running, PATIENCE_S) if not isinstance(e, dict)]
        return errors or torch.cat([w._replica.parameters for w in workers]).unique().tolist()

    with serving(settings) as address:
        return asyncio.run(run(ProcessLink(address)))


@pytest.mark.extended
@pytest.mark.parametrize(
    "method",
    [
        gm.DiLoCo(inner_steps=2),
        gm.AsyncDiLoCo(inner_steps=2),
        gm.DecoupledDiLoCo(inner_steps=2, fragments=2),
    ],
)
def test_a_recipe_begins_with_the_first_workers_weights(tmp_path: Path, method: Method) -> None:
    tasks = [Still(1 + index) for index in range(2 + method.num_syncers)]
    assert ends_of(tmp_path, method, *tasks) == [1]


def test_a_recipes_worker_with_another_function_is_refused(tmp_path: Path) -> None:
    (error,) = ends_of(tmp_path, gm.DiLoCo(inner_steps=2), Still(1), Still(1, nn.Tanh))
    assert isinstance(error, ConfigError) and "ReLU there, and Tanh here" in str(error)


SYSTEMS: dict[str, dict[str, Any]] = {
    "factored_gossip": {},
    "gasloc": {},
    "decoupled_diloco": {"fragments": 2, "inner_steps": 40},  # merges depend on timing
    "local_mixvr": {},
}


@pytest.mark.extended
@pytest.mark.matrix
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("are_same", [True, False])
@pytest.mark.parametrize("name", SYSTEMS)
def test_the_same_batches_are_noticed_despite_rounding(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, name: str, are_same: bool
) -> None:
    method = build_method(name, {"inner_steps": 16, **SYSTEMS[name]})
    torch.manual_seed(0)
    models = [nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 1)) for _ in range(2)]

    def work(worker: int) -> None:
        model, data = models[worker], torch.Generator().manual_seed(0 if are_same else worker)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)

        def closure(batch: Tensor) -> Any:
            optimizer.zero_grad()
            with torch.autocast("cpu", enabled=worker == 1):
                loss = (model(batch) - batch[:, :1]).square().mean()
            loss.backward()
            return loss

        with gm.join(
            address, method=method, model=model, optimizer=optimizer, worker=worker
        ) as run:
            while not run.over:
                step = partial(closure, torch.randn(32, 8, generator=data))
                run.step(step if method.makes_own_steps else optimizer.step(step), num_samples=32)

    with (
        coordinator_and_syncers(tmp_path, method, workers=2, rounds=3) as address,
        ThreadPoolExecutor(2) as threads,
    ):
        list(threads.map(work, range(2)))
    assert ("workers 0 and 1 have the same losses" in caplog.text) is are_same


@pytest.mark.matrix
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("noise", [1e-4, 1e-3, 1e-2, 0.3])
def test_a_common_trend_is_no_sign_of_the_same_batches(noise: float, dtype: torch.dtype) -> None:
    drawn = torch.randn(20, 16, generator=torch.Generator().manual_seed(0))
    for rate in (1.0, 0.98, 0.8):
        losses = (5 + 6 * rate ** torch.arange(16) + noise * drawn).to(dtype).tolist()
        assert not any(are_alike(*pair) for pair in combinations(losses, 2))


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_status_shows_versions_and_device(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    method = gm.LocalSGD(inner_steps=1)
    with (
        coordinator(tmp_path, method, workers=1, rounds=100_000) as address,
        gm.join(address, method=method, model=nn.Linear(1, 1)) as run,
    ):
        while f"torch {torch.__version__}" not in (shown := capsys.readouterr().out):
            assert run.step()
            cli.run(["status", address])
    assert "worker 0: gossamer" in shown and "on cpu" in shown
