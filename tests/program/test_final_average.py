"""Programs with `gm.join` end with one model, also after methods whose workers differ."""

import asyncio
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn

import gossamer as gm
from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.model.averaging import read_vectors
from gossamer.comm.context import Context
from gossamer.comm.traffic import STATE_KINDS, Tag
from gossamer.core.files.run_files import worker_folder
from gossamer.errors import LinkFailed, RunFailed
from gossamer.methods import Method, build_method
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.ending import model_agreement
from gossamer.runtime.ending.final_average import average_replicas
from harnesses.joining import PATIENCE_S, coordinator
from harnesses.tiers import scheduled

pytestmark = [
    pytest.mark.extended,
    pytest.mark.filterwarnings(
        "ignore:(resuming run|the coordinator holds run|the run is over|the final average)",
        "ignore:worker . repeats an average",
    ),
]

State = dict[str, Tensor]
STREAMING = build_method("streaming_diloco", {"inner_steps": 4, "fragments": 2, "due_steps": 1})


def build() -> nn.Module:
    return nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))


def train(
    address: str, method: Method, folder: Path, worker: int, at_step: Callable[[gm.Run], None]
) -> State:
    model, data = build(), torch.Generator().manual_seed(worker)
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    with gm.join(
        address, method=method, model=model, optimizer=optimizer, worker=worker, folder=folder
    ) as run:
        while not run.over:
            optimizer.zero_grad()
            for _ in range(1 + worker):  # so that the counters of the batch norm differ
                inputs = torch.randn(5, 3, generator=data) + worker
                # Calls of single layers are not repeated, so the statistics stay the workers' mean.
                loss = model[2](model[1](model[0](inputs))).sub(1).square().mean()
            loss.backward()
            optimizer.step()
            at_step(run)
            run.step(loss)
    return model.state_dict()


def run_all(
    folder: Path,
    method: Method,
    *,
    rounds: int = 2,
    workers: Sequence[int] = (0, 1, 2),
    at_step: Callable[[gm.Run], None] = lambda run: None,
) -> list[Future[State]]:
    with (
        coordinator(folder, method, workers=3, rounds=rounds, linger_s=0.0) as address,
        ThreadPoolExecutor(3) as threads,
    ):
        return [threads.submit(train, address, method, folder, w, at_step) for w in workers]


def flat(state: State) -> Tensor:
    """The parameters in the order of the flat vector: matrices first."""
    names = ["0.weight", "2.weight", "0.bias", "1.weight", "1.bias", "2.bias"]
    return torch.cat([state[name].flatten() for name in names])


def check_is_mean(folder: Path, states: Sequence[State], rounds: int = 2) -> None:
    """The first workers hold and have saved the mean of their last checkpoints."""
    folders = [worker_folder(folder, worker) for worker in range(len(states))]
    own = [read_vectors(f / f"round-{rounds:06d}/worker.safetensors") for f in folders]
    parameters, buffers, counters = (torch.stack(vectors) for vectors in zip(*own, strict=True))
    assert not torch.allclose(parameters[0], parameters[1], atol=1e-3)
    first = states[0]
    assert torch.allclose(flat(first), parameters.mean(0), atol=1e-6)
    statistics = torch.cat([first["1.running_mean"], first["1.running_var"]])
    assert torch.allclose(statistics, buffers.mean(0), atol=1e-6)
    assert first["1.num_batches_tracked"] == counters.max()
    for state in [*states, *(load_file(f / "model/model.safetensors") for f in folders)]:
        assert all(torch.equal(state[name], first[name]) for name in first)


@pytest.mark.parametrize(
    "method",
    [
        build_method("GlobalM1", {"inner_steps": 2, "codec": "int8"}),
        *scheduled(build_method("eager_diloco", {"inner_steps": 2})),
    ],
    ids=lambda method: method.name,
)
def test_all_workers_end_with_the_mean_of_their_models(tmp_path: Path, method: Method) -> None:
    check_is_mean(tmp_path, [done.result() for done in run_all(tmp_path, method)])


def test_a_finished_run_keeps_its_average_and_a_longer_one_goes_on_from_checkpoints(
    tmp_path: Path,
) -> None:
    run_all(tmp_path, STREAMING)
    (tmp_path / "run.sqlite").unlink()
    check_is_mean(tmp_path, [done.result() for done in run_all(tmp_path, STREAMING)])
    own = read_vectors(tmp_path / "worker-001/round-000002/worker.safetensors")[0]
    first: list[Tensor] = []

    def look(run: Any) -> None:
        if run.worker == 1 and not first:
            model = run.engine.values.model  # before the step that was just made
            first.append(flat({n: p.data + 0.05 * p.grad for n, p in model.named_parameters()}))

    longer = run_all(tmp_path, STREAMING, rounds=3, at_step=look)
    check_is_mean(tmp_path, [done.result() for done in longer], rounds=3)
    assert torch.allclose(first[0], own, atol=1e-6)


def test_a_worker_that_dies_in_the_average_is_left_out_and_saves_no_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, notices
) -> None:
    died: list[int] = []

    async def dying(ctx: Context, *more: Any, **named: Any) -> tuple[int, ...]:
        if ctx.worker == 2 and not died:
            died.append(ctx.worker)
            send = ctx.send

            def send_until_means(dst: int, tag: Any, *more: Any) -> Any:
                if (tag.step, tag.phase) == (1, 1):
                    raise RunFailed("its machine is gone")
                return send(dst, tag, *more)

            monkeypatch.setattr(ctx, "send", send_until_means)
        return await average_replicas(ctx, *more, **named)

    monkeypatch.setattr(model_agreement, "average_replicas", dying)
    *others, lost = run_all(tmp_path, STREAMING)
    assert isinstance(lost.exception(), RunFailed) and "final_average_incomplete" in notices.codes
    check_is_mean(tmp_path, [done.result() for done in others])
    (tmp_path / "run.sqlite").unlink()  # and with it what the others have said of this worker
    *others, back = run_all(tmp_path, STREAMING)
    check_is_mean(tmp_path, [done.result() for done in others])
    assert torch.equal(flat(back.result()), flat(others[0].result()))
    assert not (tmp_path / "worker-002/model").exists()


@pytest.mark.filterwarnings("ignore:an exchange")
def test_a_worker_that_has_drifted_gets_the_mean_of_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The links of worker 2 fail in all rounds, and work again in the final average."""
    received = WorkerContext._received

    async def cut_off(ctx: WorkerContext, src: int, tag: Tag, wait_s: float) -> Tensor:
        if 2 in (ctx.worker, src) and tag.round_index < 2 and tag.kind not in STATE_KINDS:
            raise LinkFailed("the firewall has dropped it")
        return await received(ctx, src, tag, wait_s)

    monkeypatch.setattr(WorkerContext, "_received", cut_off)
    *others, drifted = run_all(tmp_path, build_method("gasloc", {"inner_steps": 2}))
    assert "worker 2 has not mixed" in str(drifted.exception())
    states = [done.result() for done in others]
    own = [read_vectors(f)[0] for f in sorted(tmp_path.glob("worker-*/round-000002/worker.*"))]
    assert not torch.allclose(own[2], own[0], atol=1e-3)
    for state in [*states, load_file(tmp_path / "worker-002/model/model.safetensors")]:
        assert torch.allclose(flat(state), (own[0] + own[1]) / 2, atol=1e-6)


def test_a_stop_in_the_last_rounds_leaves_the_average_to_be_made(tmp_path: Path) -> None:
    async def stop(address: str) -> None:
        client = Client(address)
        assert await client.drain(None) == 2
        await client.close()

    def stop_once(run: Any) -> None:
        if run.worker == 0 and run.steps_completed == 7:
            asyncio.run(asyncio.wait_for(stop(run.options.address), PATIENCE_S))

    ends = run_all(tmp_path, STREAMING, at_step=stop_once)
    check_is_mean(tmp_path, [done.result() for done in ends])
