"""A training loop of one's own: two processes, and the turns that two threads take."""

import asyncio
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import gossamer as gm
from gossamer import cli
from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.coordinator.clock import Clock
from gossamer.cluster.net.certs import COORDINATOR, Credentials, issue
from gossamer.cluster.site_name import site_name
from gossamer.cluster.transport.pacing import RateLimiter
from gossamer.errors import ConfigError, Interrupted, NonFiniteError, TooLate
from gossamer.methods import build_method
from gossamer.program.engine.handoff import EndOfPart
from gossamer.program.state.optimizer import UserOptimizer
from gossamer.runtime.membership.protocol import Report
from gossamer.runtime.membership.state_machine import Membership
from gossamer.sim.simulate import simulate
from gossamer.training.settings import Training
from harnesses.engines import engine_of
from harnesses.joining import PATIENCE_S, coordinator, own_worker, train
from harnesses.notices import noticed
from harnesses.polling import wait_until
from harnesses.tiers import scheduled
from harnesses.toy_tasks import TinyMLP

EXAMPLE = Path(__file__).parents[2] / "examples" / "own_loop.py"

pytestmark = pytest.mark.filterwarnings("ignore:this worker has left the run after")


@pytest.mark.extended
@pytest.mark.processes
def test_grpc_before_gossamer_is_warned_of() -> None:
    """It has read its settings by then, and crashes processes that a data loader forks."""
    program = (
        "import grpc, torch, gossamer as gm; "
        "gm.join('127.0.0.1:7700', method=gm.DiLoCo(), model=torch.nn.Linear(1, 1))"
    )
    command = [sys.executable, "-W", "error::UserWarning", "-c", program]
    environment = {k: v for k, v in os.environ.items() if not k.startswith("GRPC")}
    ended = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert "import gossamer first" in ended.stderr


@pytest.mark.standard
@pytest.mark.usefixtures("warm_python")
def test_two_processes_agree(tmp_path: Path) -> None:
    """The example as it is, beside the same loop in this process, from other initial weights."""
    method = gm.DiLoCo(inner_steps=50)
    with coordinator(tmp_path, method, workers=2, rounds=3) as address:
        example = subprocess.Popen(
            [sys.executable, str(EXAMPLE), address], stdout=subprocess.PIPE, text=True
        )
        model = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 1))
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
        before = [id(parameter) for parameter in model.parameters()]
        run = gm.join(address, method=method, model=model, optimizer=optimizer)
        loader = run.prepare(torch.utils.data.DataLoader(torch.randn(6400, 16), 32, shuffle=True))
        for _ in run.epochs(10):
            assert run.num_workers == 2 and run.num_rounds == 3
            for inputs in loader:
                optimizer.zero_grad()
                loss = nn.functional.mse_loss(model(inputs).squeeze(1), inputs[:, 0])
                loss.backward()
                optimizer.step()
                run.step(loss, num_samples=32)
        out, _ = example.communicate(timeout=PATIENCE_S)
    assert example.returncode == 0
    checksum = sum(float(parameter.detach().sum()) for parameter in model.parameters())
    assert out.strip().endswith(f"checksum {checksum:.6f}")
    assert [id(parameter) for parameter in model.parameters()] == before
    assert run.summary["samples"] == 3 * 50 * 32
    assert run.summary["rounds_completed"] == 3


@pytest.mark.extended
def test_an_own_loop_does_what_the_simulator_does(tmp_path: Path) -> None:
    """DiLoCo with plain SGD: the same steps on the same batches, so the same parameters."""
    method = gm.DiLoCo(inner_steps=4)
    training = Training(
        workers=2, rounds=3, optimizer="sgd", learning_rate=0.05, schedule="constant",
        weight_decay=0.0, clip_norm=0.0,
    )  # fmt: skip
    task = TinyMLP(num_hidden=8)
    simulated = simulate(method=method, task=task, training=training, seed=0)
    start = simulate_start(task, training)

    with coordinator(tmp_path, method, workers=2, rounds=3) as address:

        def work(worker: int) -> torch.Tensor:
            model = task.build()
            # Only worker 0 has the simulator's start: the other takes it over.
            if worker == 0:
                model.load_state_dict(start)
            optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
            with gm.join(
                address, method=method, model=model, optimizer=optimizer, worker=worker
            ) as run:
                train(run, model, optimizer, lambda: 3)
            return flat_of(model)

        with ThreadPoolExecutor(2) as threads:
            ends = list(threads.map(work, range(2)))
    assert torch.equal(ends[0], ends[1])
    torch.testing.assert_close(ends[0], simulated.parameters[0], rtol=1e-5, atol=1e-6)


def flat_of(model: nn.Module) -> torch.Tensor:
    """In the order of the layout."""
    own = engine_of(model)
    return own.replica.parameters.clone()


def simulate_start(task: TinyMLP, training: Training) -> dict[str, torch.Tensor]:
    from gossamer.training.engine import Engine

    engine = Engine(task, training, seed=0, total_steps=12, real=True)
    return {name: value.clone() for name, value in engine.model.state_dict().items()}


@pytest.mark.extended
def test_one_leaves_and_comes_back_with_the_others_state(tmp_path: Path) -> None:
    """Whoever leaves the `with` early leaves the run; the same worker joins again from a donor."""
    method = gm.LocalSGD(inner_steps=60)  # rounds long enough for news to get around
    joined: list[dict[str, Any]] = []
    due_s = time.monotonic() + PATIENCE_S

    def goal() -> float:
        """Three rounds after the one that the newcomer begins with."""
        assert time.monotonic() < due_s
        return joined[0]["round"] + 3 if joined else float("inf")

    def hear(kind: str, fields: dict[str, Any]) -> None:
        if kind == "joined":
            joined.append(fields)

    with (
        coordinator(tmp_path, method, workers=2, rounds=10**6) as address,
        ThreadPoolExecutor(1) as threads,
    ):
        staying = threads.submit(own_worker, address, method, goal, worker=0, seed=1)
        own_worker(address, method, lambda: 3, worker=1, seed=2)
        assert not staying.done()
        seen, steps = own_worker(address, method, goal, worker=1, seed=3, events=hear)
        others, _ = staying.result(PATIENCE_S)
    first = joined[0]["round"]
    assert len(joined) == 1 and joined[0]["donor"] == 0 and first > 3
    assert steps == 60 * (first + 3)  # counted on from the donor's
    # After the very last round one of them may have left before the other had heard of it.
    for rounds in (first + 1, first + 2):
        assert torch.equal(seen[rounds], others[rounds])


@pytest.mark.extended
@pytest.mark.parametrize("source", ["donor", "checkpoint"])
def test_a_worker_that_comes_back_goes_on_in_the_schedule(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, source: str
) -> None:
    """Its rates are those of its steps. A listener that raises ends nothing, and is heard of."""
    method, joined = gm.LocalSGD(inner_steps=20), threading.Event()
    is_alone = source == "checkpoint"

    def hear(kind: str, fields: dict[str, Any]) -> None:
        joined.set()
        raise ZeroDivisionError(kind)

    def work(worker: int, is_done: Callable[[Any, int], bool], **options: Any) -> int:
        model = nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 / (1 + step))
        with gm.join(
            address, method=method, model=model, worker=worker,
            optimizer=optimizer, scheduler=scheduler, **options,
        ) as run:  # fmt: skip
            first = run.steps_completed
            due_s = time.monotonic() + PATIENCE_S
            while not is_done(run, first):
                assert time.monotonic() < due_s
                assert optimizer.param_groups[0]["lr"] == 0.1 * (1 / (1 + run.steps_completed))
                optimizer.step()
                scheduler.step()
                assert run.step(1.0)
        return int(first)

    with (
        coordinator(tmp_path, method, workers=2 - is_alone, rounds=10**6) as address,
        ThreadPoolExecutor(1) as threads,
    ):
        last = 2 - is_alone - 1
        leaves: dict[str, Any] = {"folder": tmp_path / "out"} if is_alone else {}
        back = threading.Event()
        staying = None
        if not is_alone:
            staying = threads.submit(work, 0, lambda run, first: back.is_set())
        assert work(last, lambda run, first: run.rounds_completed >= 3, **leaves) == 0
        first = work(
            last, lambda run, first: run.steps_completed > first + 45, events=hear, **leaves
        )
        back.set()
        if staying is not None:
            staying.result(PATIENCE_S)
    assert first >= 60 and joined.is_set()
    told = [r for r in caplog.records if r.getMessage().startswith("`events=` has raised ZeroDivi")]
    assert len(told) == 1 and "Traceback" in told[0].getMessage()


def test_places_are_known_before_with_and_nobody_waits_for_them(tmp_path: Path) -> None:
    """Three programs for three places; one ends before it takes part, and another comes."""
    method = gm.LocalSGD(inner_steps=2)
    few = {"min_workers": 1, "start_timeout": 0.0}

    def program() -> Any:
        return gm.join(address, method=method, model=nn.Linear(2, 1))

    with coordinator(tmp_path, method, workers=3, rounds=3, **few) as address:
        runs = [program() for _ in range(3)]
        assert [(run.worker, run.num_workers, run.num_rounds) for run in runs] == [
            (0, 3, 3), (1, 3, 3), (2, 3, 3),
        ]  # fmt: skip
        runs[1]._reservation.holder.close()  # as when the process ends
        late = program()
        assert late.worker == 1
        with runs[2] as run:  # alone, as the others have not entered
            assert run.worker == 2
            while run.step(1.0):
                pass
        assert run.summary["worker"] == 2
        for run in (runs[0], late):
            run._reservation.holder.close()


def test_a_certified_place_at_a_fixed_port_is_known_before_with(tmp_path: Path) -> None:
    """The port is taken while the place is kept, and then by the transport."""
    certs, method = tmp_path / "certs", gm.LocalSGD(inner_steps=2)
    issue(certs, 2)
    with socket.create_server(("127.0.0.1", 0)) as free:
        listen = f"127.0.0.1:{free.getsockname()[1]}"
    few = {"min_workers": 1, "start_timeout": 0.0}
    of_coordinator = Credentials.load(certs, COORDINATOR)
    with coordinator(
        tmp_path, method, workers=2, rounds=2, credentials=of_coordinator, **few
    ) as address:
        run = gm.join(
            address, method=method, model=nn.Linear(2, 1), certificates=certs, worker=1,
            listen=listen,
        )  # fmt: skip
        assert run.worker == 1
        with (
            run._reservation.holder.dup(),
            run,
        ):  # a data loader's processes have it too, forked by now
            while run.step(1.0):
                pass
    assert run.summary["worker"] == 1


def test_a_program_that_is_stopped_exits_with_130_and_without_a_traceback(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """With another code, whatever restarts failed programs would undo a drain."""
    method = gm.DiLoCo(inner_steps=1)
    with (
        coordinator(tmp_path, method, workers=1, rounds=10**6, linger_s=0.0) as address,
        pytest.raises(Interrupted) as caught,
        gm.join(address, method=method, model=nn.Linear(1, 1)) as run,
    ):
        assert cli.run(["stop", address]) == 0
        while run.step():
            pass
    assert isinstance(caught.value, SystemExit) and caught.value.code == 130
    assert "shut down" in caplog.text


@pytest.mark.extended
@pytest.mark.parametrize("are_equal", [True, False])
def test_workers_with_the_same_batches_are_told_once(tmp_path: Path, are_equal: bool) -> None:
    method = gm.DiLoCo(inner_steps=2)

    def work(worker: int) -> list[str]:
        told: list[str] = []
        model = nn.Linear(6, 9)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)

        def hear(kind: str, fields: dict[str, Any]) -> None:
            if kind == "warning":
                told.append(fields["message"])

        with gm.join(address, method=method, model=model, worker=worker, events=hear) as run:
            while not run.over:
                optimizer.zero_grad()
                noisy_loss(model, 0 if are_equal else worker, run.steps_completed).backward()
                optimizer.step()
                run.step()
        return told

    told_to_users = noticed("same_batches", match="train on the same batches")
    with (
        coordinator(tmp_path, method, workers=2, rounds=4) as address,
        ThreadPoolExecutor(2) as threads,
        told_to_users if are_equal else nullcontext(),
    ):
        told = list(threads.map(work, range(2)))
    assert [len(messages) for messages in told] == [are_equal, are_equal]


async def wait_for_worker(address: str, worker: int, *, in_round: int = -1) -> None:
    """Until the coordinator has given it a place, and has heard that it began this round."""
    client = Client(address)
    try:
        async with asyncio.timeout(PATIENCE_S):
            while not any(
                seat.worker == worker and seat.round >= in_round
                for seat in (await client.status()).workers
            ):
                await asyncio.sleep(0.02)
    finally:
        await client.close()


def late_weights(address: str, method: gm.Method, **options: Any) -> torch.Tensor:
    model = TinyMLP(num_hidden=8).build()
    nn.init.ones_(next(model.parameters()))
    with gm.join(address, method=method, model=model, **options) as run:
        assert run.over and run.summary["came_late"] and run.steps_completed == 4
    return nn.utils.parameters_to_vector(model.parameters())


def test_who_comes_too_late_gets_the_model_from_a_worker(tmp_path: Path) -> None:
    """A change of members takes two rounds, and the run has no more."""
    method, out = gm.DiLoCo(inner_steps=2), tmp_path / "out"
    few = {"min_workers": 1, "start_timeout": 0.0}
    model = TinyMLP(num_hidden=8).build()
    with (
        coordinator(tmp_path, method, workers=2, rounds=2, **few) as address,
        ThreadPoolExecutor(1) as threads,
    ):
        with gm.join(address, method=method, model=model, worker=0, folder=out) as run:
            asyncio.run(wait_for_worker(address, 0, in_round=0))  # before that nobody is late
            late = threads.submit(late_weights, address, method, worker=1)
            asyncio.run(wait_for_worker(address, 1))
            while run.step():
                pass
        final = nn.utils.parameters_to_vector(model.parameters())
        assert torch.equal(late.result(PATIENCE_S), final)


@pytest.mark.extended
@pytest.mark.parametrize("has_bucket", [False, True])
def test_who_comes_after_the_end_gets_the_model_from_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_bucket: bool
) -> None:
    method = gm.GASLoC(inner_steps=2) if has_bucket else gm.DiLoCo(inner_steps=2)
    out = f"memory://{tmp_path.name}" if has_bucket else tmp_path / "out"
    few = {"min_workers": 1, "start_timeout": 0.0, "linger_s": PATIENCE_S}
    monkeypatch.chdir(tmp_path)
    with coordinator(tmp_path, method, workers=2, rounds=2, **few) as address:
        seen, _ = own_worker(address, method, lambda: 9, worker=0, folder=out)
        assert torch.equal(late_weights(address, method, worker=1, folder=out), seen[2])
        with (
            noticed("too_late", match="model is in .*worker-000/model"),
            pytest.raises(SystemExit) as end,
        ):
            late_weights(address, method, worker=1)
        assert end.value.code == 3


def test_a_worker_that_comes_back_after_the_end_holds_the_final_model(tmp_path: Path) -> None:
    """It has the last round's checkpoint. A step of its loop on the final model leaves no trace."""
    method, out = gm.DiLoCo(inner_steps=2), tmp_path / "out"
    with coordinator(tmp_path, method, workers=1, rounds=3, linger_s=PATIENCE_S) as address:
        seen, _ = own_worker(address, method, lambda: 9, worker=0, folder=out)
        model = TinyMLP(num_hidden=8).build()  # with other values
        optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
        with ExitStack() as stack:
            with noticed("run_is_over", match="nothing is left to train.*another `folder=`"):
                run = stack.enter_context(
                    gm.join(address, method=method, model=model, worker=0, folder=out)
                )
            goes_on = True
            while goes_on:
                nn.utils.parameters_to_vector(model.parameters()).square().sum().backward()
                optimizer.step()
                goes_on = run.step()
        with pytest.raises(TooLate, match="came too late"):
            own_worker(address, method, lambda: 9, worker=0)  # without its folder
    assert torch.equal(nn.utils.parameters_to_vector(model.parameters()), seen[3])
    assert run.summary["rounds_completed"] == 3 and run.summary["train_loss"] is not None


Move = Callable[[nn.Module], object]
MOVES: dict[str, Move] = {
    "to fp64": lambda model: model.double(),
    "to bf16 and back": lambda model: model.bfloat16().float(),
    "to bf16": lambda model: model.bfloat16(),
    "other parameters": lambda model: model.load_state_dict(
        {name: value.clone() for name, value in model.state_dict().items()}, assign=True
    ),
}


@pytest.mark.extended
@pytest.mark.parametrize("move", MOVES.values(), ids=MOVES.keys())
def test_a_model_that_is_moved_after_joining_still_agrees(tmp_path: Path, move: Move) -> None:
    """Worker 1 moves its model in the middle of the first round."""
    method = gm.DiLoCo(inner_steps=2)

    def work(worker: int) -> nn.Module:
        torch.manual_seed(worker)
        model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
        with gm.join(address, method=method, model=model, worker=worker) as run:
            while not run.over:
                if worker == 1 and run.steps_completed == 1:
                    move(model)
                inputs = torch.randn(8, 3).to(model[0].weight.dtype)
                model.zero_grad()
                loss = model(inputs).square().mean()
                loss.backward()
                torch.optim.SGD(model.parameters(), lr=0.1).step()
                run.step(loss)
        return model

    with coordinator(tmp_path, method, workers=2, rounds=3) as address, ThreadPoolExecutor(2) as t:
        still, moved = t.map(work, range(2))
    others = moved.state_dict()
    for name, value in still.state_dict().items():
        assert torch.equal(value.to(others[name].dtype), others[name]), name


class SGDWithMasterWeights(torch.optim.Optimizer):
    """Steps fp32 copies, and writes them over the weights."""

    def __init__(self, model: nn.Module, lr: float) -> None:
        super().__init__(model.parameters(), {"lr": lr})
        self.copies = {name: p.detach().float().clone() for name, p in model.named_parameters()}
        self._parameters = dict(model.named_parameters())

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for name, parameter in self._parameters.items():
            self.copies[name].sub_(parameter.grad, alpha=self.param_groups[0]["lr"])
            parameter.copy_(self.copies[name])


def noisy_loss(model: nn.Module, worker: int, step: int) -> torch.Tensor:
    generator = torch.Generator().manual_seed(1000 * worker + step)
    inputs = torch.randn(8, 6, generator=generator).to(next(model.parameters()).dtype)
    return (model(inputs) - inputs[:, :1] - worker).square().mean()


def two_layers(*, first: str = "a", base: float = 1.0) -> nn.Module:
    """Two trained layers of one shape, in either order, and a frozen one."""
    names = ["a", "b"] if first == "a" else ["b", "a"]
    model = nn.ModuleDict({name: nn.Linear(2, 2) for name in names})
    model["base"] = nn.Linear(2, 2).requires_grad_(False)
    nn.init.constant_(model["base"].weight, base)
    nn.init.zeros_(model["base"].bias)
    return model


OTHERS: dict[str, Callable[[], nn.Module]] = {
    r"parameter 0 is 'a.weight' of shape \[2, 2\] there, and 'b.weight' of": lambda: two_layers(
        first="b"
    ),
    r"frozen parameter 'base.weight' is of norm \S+ there, and of norm 3 ": lambda: two_layers(
        base=1.5
    ),
}


@pytest.mark.extended
@pytest.mark.parametrize("joins", ["at first", "later"])
@pytest.mark.parametrize("error", OTHERS)
def test_a_worker_with_another_model_is_told_the_first_difference(
    tmp_path: Path, error: str, joins: str
) -> None:
    """Nothing of it gets into the others' model, which goes on."""
    method, refused = gm.LocalSGD(inner_steps=2), threading.Event()
    few = {"min_workers": 1, "start_timeout": 0.0} if joins == "later" else {}

    def first() -> int:
        with gm.join(address, method=method, model=two_layers(), worker=0) as run:
            while not refused.is_set():
                assert run.step()
            return int(run.rounds_completed)

    with (
        coordinator(tmp_path, method, workers=2, rounds=10**6, **few) as address,
        ThreadPoolExecutor(1) as threads,
    ):
        goes_on = threads.submit(first)
        if joins == "later":
            asyncio.run(wait_for_worker(address, 0))
        try:
            with (
                pytest.raises(ConfigError, match="worker 0 has another model: .*" + error),
                gm.join(address, method=method, model=OTHERS[error](), worker=1),
            ):
                pass
        finally:
            refused.set()
        goes_on.result(PATIENCE_S)


@pytest.mark.parametrize("differ", [True, False])
def test_start_values_are_sent_only_where_they_differ(tmp_path: Path, differ: bool) -> None:
    method = gm.LocalSGD(inner_steps=1)

    def work(worker: int) -> tuple[int, torch.Tensor]:
        model = nn.Linear(100, 100)
        nn.init.constant_(model.weight, worker if differ else 0.5)
        nn.init.zeros_(model.bias)
        with gm.join(address, method=method, model=model, worker=worker) as run:
            while run.step():
                pass
        return run.summary["bytes_by_kind"].get("weights", 0), model.weight.detach()

    with coordinator(tmp_path, method, workers=2, rounds=1) as address, ThreadPoolExecutor(2) as t:
        (sent, first), (_, second) = t.map(work, range(2))
    assert torch.equal(first, second)
    assert sent // 100 == (400 if differ else 0)  # the weight, and not the bias of 400 bytes


def test_a_checkpoint_of_another_model_is_told_the_first_difference(tmp_path: Path) -> None:
    """The program was changed since, and the vector is as long as before."""
    method, out = gm.LocalSGD(inner_steps=2), tmp_path / "out"
    with coordinator(tmp_path, method, workers=1, rounds=9) as address:
        with gm.join(address, method=method, model=two_layers(), folder=out) as run:
            while run.rounds_completed < 2:
                assert run.step()
        other = gm.join(address, method=method, model=two_layers(first="b"), folder=out)
        with (
            pytest.raises(ConfigError, match=r"safetensors has another model: .* is 'a.wei"),
            other,
        ):
            pass


@pytest.mark.extended
@pytest.mark.matrix
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=["fp32", "bf16"])
@pytest.mark.parametrize("is_told", [True, False], ids=["told", "not told"])
def test_master_weights_follow_the_agreement_or_end_the_worker(
    tmp_path: Path, dtype: torch.dtype, is_told: bool
) -> None:
    """Alone it is the outer step that leads away from the worker's own weights."""
    method = gm.DiLoCo(inner_steps=20)
    num_workers = 2 if is_told else 1

    def work(worker: int) -> tuple[dict[str, torch.Tensor], dict[str, torch.Tensor]]:
        torch.manual_seed(worker)
        model = nn.Linear(6, 1).to(dtype)
        optimizer = SGDWithMasterWeights(model, 0.01)
        options: Any = {"master_weights": lambda: optimizer.copies} if is_told else {}
        with gm.join(address, method=method, model=model, worker=worker, **options) as run:
            while not run.over:
                optimizer.zero_grad()
                loss = noisy_loss(model, worker, run.steps_completed)
                loss.backward()
                optimizer.step()
                run.step(loss)
        return optimizer.copies, dict(model.named_parameters())

    with (
        coordinator(tmp_path, method, workers=num_workers, rounds=4) as address,
        ThreadPoolExecutor(2) as threads,
    ):
        if not is_told:
            with pytest.raises(ConfigError, match=r"overwritten the average .* `master_weights=`"):
                work(0)
            return
        (copies, weights), (others, _) = threads.map(work, range(2))
    for name, copy in copies.items():
        assert torch.equal(copy, others[name])
        assert torch.equal(copy.to(dtype), weights[name])


def test_an_error_of_the_users_own_leaves_the_run(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "gossamer.cluster.coordinator.hosted_run")
    method = gm.LocalSGD(inner_steps=2)
    model = TinyMLP(num_hidden=8).build()
    earlier = set(threading.enumerate())
    with coordinator(tmp_path, method, workers=1, rounds=2) as address:
        with pytest.raises(ZeroDivisionError), gm.join(address, method=method, model=model) as run:
            run.step(1.0)
            raise ZeroDivisionError("of its own")
        with pytest.raises(ConfigError, match="has a summary when"):
            _ = run.summary
        # Nothing is left running in this process, and another takes the place.
        added = set(threading.enumerate()) - earlier
        assert not [t.name for t in added if t.name.startswith("gossamer")]
        own_worker(address, method, lambda: 2, worker=0)
    assert "ZeroDivisionError" in caplog.text  # for those who look after the run
    assert "of its own" not in caplog.text  # which may be private


def test_a_loop_that_does_not_end_with_the_run_is_told(tmp_path: Path) -> None:
    """Its model stays the run's result. One that ends before the run is told, too."""
    method, model = gm.LocalSGD(inner_steps=2), nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with coordinator(tmp_path, method, workers=1, rounds=3) as address:
        early = pytest.warns(UserWarning, match="after 1 of 6 steps.* lacks the final model")
        with early, gm.join(address, method=method, model=model) as run:
            run.step()
        results = []
        with gm.join(address, method=method, model=model) as run:
            for _ in range(8):
                optimizer.zero_grad()
                model(torch.ones(1, 2)).sum().backward()
                optimizer.step()
                too_many = pytest.warns(UserWarning, match="this loop continues, though")
                with too_many if run.over else nullcontext():
                    if not run.step():
                        results.append(model.weight.detach().clone())
    assert len(results) == 3 and all(torch.equal(result, results[0]) for result in results)


@pytest.mark.extended
@pytest.mark.parametrize("slow_step", [3, *scheduled(0)], ids=["evaluation", "first step"])
def test_the_others_wait_for_one_that_is_at_work(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    slow_step: int,
) -> None:
    """It works for longer than the deadline, by the coordinator's clock, and then fails."""
    caplog.set_level("INFO", "gossamer.cluster.coordinator.hosted_run")
    method, report = gm.LocalSGD(inner_steps=2), Membership.report
    ahead_s = 0.0
    heard = threading.Event()  # the one that is busy

    def noted(self: Membership, request: Report, now_s: float) -> None:
        report(self, request, now_s)
        if request.worker == 1:
            heard.set()

    monkeypatch.setattr(Membership, "report", noted)
    monkeypatch.setattr(Clock, "now", lambda _: time.monotonic() + ahead_s)

    def told_by_the_other() -> list[str]:
        messages = [record.getMessage() for record in caplog.records]
        return [message for message in messages if message.startswith("this worker waits for")]

    def take_long() -> None:
        nonlocal ahead_s
        for seconds in (0.0, 0.0, 8.0, 8.0, 8.0, 0.0):  # of a deadline of 20 s
            ahead_s += seconds
            heard.clear()
            assert heard.wait(PATIENCE_S)
        wait_until(lambda: not slow_step or told_by_the_other())
        raise ArithmeticError

    def work(worker: int) -> int:
        model = TinyMLP(num_hidden=8).build()
        with gm.join(address, method=method, model=model, worker=worker) as run:
            goes_on = True
            while goes_on:
                if worker == 1 and run.steps_completed == slow_step:
                    evaluation = run.busy("evaluation", at_most="9min")
                    with pytest.raises(ArithmeticError), evaluation if slow_step else nullcontext():
                        take_long()
                goes_on = run.step()
        return int(run.summary["rounds_completed"])

    with coordinator(tmp_path, method, workers=2, rounds=3) as address, ThreadPoolExecutor(2) as t:
        assert list(t.map(work, range(2))) == [3, 3]
    told = [record.getMessage() for record in caplog.records]
    host = site_name()
    busy = f"busy {{'worker': 1, 'reason': 'evaluation', 'at_most_s': 540.0, 'machine': {host!r}}}"
    assert told.count(busy) == (slow_step > 0)
    line = f"this worker waits for worker 1 ({host}), which is busy with evaluation"
    line += ", for at most 540 s"
    assert told_by_the_other() == [line] * (slow_step > 0)
    assert not [message for message in told if message.startswith("lost")]


@pytest.mark.parametrize("at_most", [0, -1.0, "2d", float("inf"), float("nan"), "long", None])
def test_nobody_is_busy_without_a_bound(at_most: Any) -> None:
    run = gm.join("127.0.0.1:1", method=gm.LocalSGD(), model=nn.Linear(1, 1))
    with pytest.raises(ConfigError, match=r"^at_most: "), run.busy("evaluation", at_most=at_most):
        pytest.fail("began")
    with pytest.raises(ConfigError, match=r"inside .with"), run.busy("evaluation", at_most=1):
        pytest.fail("began")


def test_a_run_of_another_method_is_refused_when_entering(tmp_path: Path) -> None:
    model = TinyMLP(num_hidden=8).build()
    with coordinator(tmp_path, gm.LocalSGD(inner_steps=2), workers=1, rounds=1) as address:
        other = gm.LocalSGD(inner_steps=3)
        with (
            pytest.raises(ConfigError, match="inner_steps") as refused,
            gm.join(address, method=other, model=model),
        ):
            pass
        assert len(refused.traceback) < 5  # of the network's thread it has nothing
        own_worker(address, gm.LocalSGD(inner_steps=2), lambda: 1, worker=0)


@pytest.mark.parametrize("guard", [True, False])
def test_parameters_that_are_not_finite_end_the_worker(tmp_path: Path, guard: bool) -> None:
    method = gm.LocalSGD(inner_steps=2, update_guard=guard)
    model = TinyMLP(num_hidden=8).build()
    with (
        coordinator(tmp_path, method, workers=1, rounds=2) as address,
        gm.join(address, method=method, model=model) as run,
    ):
        with torch.no_grad():
            next(iter(model.parameters())).fill_(float("nan"))
        assert run.step()
        with pytest.raises(NonFiniteError, match=r"a parameter .* after 2 inner steps"):
            run.step()
        assert run.over


def test_gradient_methods_are_refused_at_once() -> None:
    model = TinyMLP(num_hidden=8).build()
    with pytest.raises(ConfigError, match=r"^data_parallel averages the gradients of each step"):
        gm.join("127.0.0.1:1", method=gm.DataParallel(), model=model)
    for name in ("dsgd", "ad_psgd", "a2cid2"):
        with pytest.raises(ConfigError, match=f"^{name} mixes between a gradient and"):
            gm.join("127.0.0.1:1", method=build_method(name, {}), model=model)


@pytest.mark.parametrize("rate", [0, -1.0, float("inf"), float("nan"), "fast", "100M", True])
def test_a_rate_that_is_none_is_refused_at_once(rate: Any) -> None:
    model = TinyMLP(num_hidden=8).build()
    with pytest.raises(ConfigError, match=r"^rate: .*; got"):
        gm.join("127.0.0.1:1", method=gm.LocalSGD(), model=model, rate=rate)


def test_the_rate_of_the_line_is_the_transports(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rates: list[float | None] = []

    def noted(rate: float | None) -> RateLimiter:
        rates.append(rate)
        return RateLimiter(rate)

    monkeypatch.setattr("gossamer.cluster.transport.endpoint.RateLimiter", noted)
    method, model = gm.LocalSGD(inner_steps=2), TinyMLP(num_hidden=8).build()
    with (
        coordinator(tmp_path, method, workers=1, rounds=1) as address,
        gm.join(address, method=method, model=model, rate="100Mbit/s") as run,
    ):
        while run.step(1.0):
            pass
    assert rates == [12.5e6, 12.5e6]  # up and down


def test_the_end_is_the_last_event(tmp_path: Path) -> None:
    """A tracker sends what is left then, and its run is over there too."""
    heard: list[str] = []
    method = gm.LocalSGD(inner_steps=2)
    with coordinator(tmp_path, method, workers=1, rounds=1) as address:
        own_worker(
            address, method, lambda: 9, worker=0, events=lambda kind, fields: heard.append(kind)
        )
    assert heard[-1] == "end" and heard.count("end") == 1


# -------------------------------------------------------------------------------- one's own model


def test_parameters_become_views_and_others_are_copied_at_the_turns() -> None:
    model = nn.Sequential(nn.Linear(3, 2), nn.Linear(2, 1).to(torch.bfloat16))
    wide, narrow = model[0].weight, model[1].weight
    own = engine_of(model)
    own.values.read()
    views = own.values.layout.views(own.replica.parameters)
    wide.data.add_(1.0)
    assert torch.equal(views["0.weight"], wide)  # the same memory
    narrow.data.fill_(0.5)
    assert not torch.equal(views["1.weight"], narrow.float())
    own.values.take_parameters()
    assert torch.equal(views["1.weight"], narrow.float())
    views["1.weight"].fill_(0.25)
    own.values.give()
    assert model[1].weight is narrow and torch.all(narrow == 0.25)


def test_updates_smaller_than_narrow_weights_can_show_add_up() -> None:
    """A round changes a weight of 1 by 1e-3, where bf16 has steps of 2^-7."""
    model = nn.Linear(4, 3).to(torch.bfloat16)
    nn.init.ones_(model.weight)
    own = engine_of(model)
    own.values.read()
    flat = own.replica.parameters
    flat += 1e-4 * torch.randn(flat.shape, generator=torch.Generator().manual_seed(0))
    for _ in range(100):
        given = flat.clone()
        own.values.give()
        own.values.take_parameters()  # no inner step has changed anything
        assert torch.equal(flat, given)
        flat += 1e-3
    own.values.give()
    assert torch.all(model.weight == torch.tensor(1.1).bfloat16())
    model.weight.data += 0.5
    given = flat.clone()
    own.values.take_parameters()
    weight, before = (own.values.layout.views(vector)["weight"] for vector in (flat, given))
    torch.testing.assert_close(weight - before, torch.full((3, 4), 0.5), rtol=0, atol=1e-6)


def untie(model: nn.Module) -> None:
    model[1].weight = nn.Parameter(model[0].weight.detach().clone())


CHANGES: dict[str, Callable[[Any], object]] = {
    "'0.bias' is gone": lambda model: model[0].register_parameter("bias", None),
    r"'0.weight' had shape \[2, 2\] and now has \[3, 2\]": lambda model: setattr(
        model[0], "weight", nn.Parameter(torch.ones(3, 2))
    ),
    "'1.weight' was tied to '0.weight' and is a tensor of its own": untie,
    "'1.bias' was frozen and is trained now": lambda model: model[1].bias.requires_grad_(True),
}


@pytest.mark.parametrize("error", CHANGES)
def test_parameters_that_have_no_place_any_more_are_named(error: str) -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    model[1].weight = model[0].weight
    model[1].bias.requires_grad_(False)
    own = engine_of(model)
    own.values.take_parameters()
    CHANGES[error](model)
    with pytest.raises(ConfigError, match=error):
        own.values.take_parameters()


@pytest.mark.parametrize("kind", [torch.optim.AdamW, torch.optim.Adagrad, torch.optim.RMSprop])
def test_the_state_of_an_optimizer_moves_to_another(kind: Any) -> None:
    """After the same next step from the same state both models are equal, bit for bit."""
    models = [nn.Linear(4, 3) for _ in range(2)]
    optimizers = [kind(model.parameters(), lr=0.01) for model in models]

    def step(index: int, seed: int) -> None:
        optimizers[index].zero_grad()
        inputs = torch.randn(5, 4, generator=torch.Generator().manual_seed(seed))
        models[index](inputs).square().sum().backward()
        optimizers[index].step()

    for seed in range(3):
        step(0, seed)
    models[1].load_state_dict(models[0].state_dict())
    state = UserOptimizer(optimizers[0]).state_tensors()
    UserOptimizer(optimizers[1]).load_state_tensors(state)
    for index in range(2):
        step(index, 9)
    assert torch.equal(models[0].weight, models[1].weight)
    UserOptimizer(optimizers[1]).load_state_tensors({})
    assert not any(own.any() for state in optimizers[1].state.values() for own in state.values())


class Quantised(torch.Tensor):
    """Moments in few bits, with scales that are not among the elements."""

    def __tensor_flatten__(self) -> tuple[list[str], None]:
        return ["codes", "scales"], None


def test_an_optimizer_that_keeps_more_than_tensors_keeps_it_to_itself() -> None:
    """A Trainer gives its optimizer in any case, such as torchao's with moments in 8 bits."""
    model = nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for strange in ({1, 2}, torch.ones(2).as_subclass(Quantised)):
        own = UserOptimizer(optimizer)
        optimizer.state[model.weight]["schedule"] = [1, 2]
        own.check()
        assert own.state_tensors()
        optimizer.state[model.weight]["schedule"] = strange
        with noticed(
            "optimizer_state_not_kept", match=f"SGD keeps 'schedule' as {type(strange).__name__}, "
        ):
            own.check()
        own.check()  # tells it once
        assert own.state_tensors() == {}


def test_predictions_need_a_function_for_them() -> None:
    model = nn.Linear(2, 3)
    own = engine_of(model)
    replica = own.replica
    with pytest.raises(ConfigError, match="give `predict=`"):
        own.proxy.predict(replica.parameters, replica.buffers, replica.counters)
    own = engine_of(model, None, lambda model: model(torch.ones(4, 2)))
    replica = own.replica

    def predict() -> torch.Tensor:  # as the network's thread does
        try:
            return own.proxy.predict(replica.parameters, replica.buffers, replica.counters)
        finally:
            own.end(EndOfPart())

    with ThreadPoolExecutor(1) as thread:
        predicted = thread.submit(predict)
        assert not own.wait()
    given = predicted.result()
    torch.testing.assert_close(given.exp().sum(dim=1), torch.ones(4))
    assert model.training


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_processes_that_a_loop_forks_live(tmp_path: Path) -> None:
    """A `DataLoader` forks its workers while the run's connections are in use."""
    method, model = gm.LocalSGD(inner_steps=1), nn.Linear(1, 1)
    children = []
    with (
        coordinator(tmp_path, method, workers=1, rounds=20) as address,
        gm.join(address, method=method, model=model) as run,
    ):
        while run.step():
            child = get_context("fork").Process(target=time.sleep, args=(0.2,))
            child.start()
            children.append(child)
        for child in children:
            child.join()
    assert {child.exitcode for child in children} == {0}
