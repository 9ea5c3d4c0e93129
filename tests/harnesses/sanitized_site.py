"""A program with `run.prepare` on the toy device, under the stream sanitizer.

Each rank of site 0 is a process, as it has a device of its own. The coordinator, the syncers and a
second site, on the CPU, are threads of the test, which needs the fixture `warm_python`.
"""

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass, field
from functools import partial
from itertools import groupby, pairwise
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.data import DataLoader

import gossamer as gm
import toy_device
from gossamer.core.seeding import torch_stream
from gossamer.decoupled.default import message_size
from gossamer.methods import RECOMMENDED, build_method
from gossamer.training.batches import moved
from gossamer.training.device_room import DeviceRoom
from harnesses.joining import PATIENCE_S, coordinator_and_syncers

WIDTH = 384  # half of a matrix is long enough to pass through pinned memory
BATCH = 4
_PAUSE_S = 0.2


@dataclass(frozen=True)
class Case:
    """One run.

    Args:
        settings: of the method, besides `inner_steps`.
        fsdp: the ranks shard the model with `fully_shard`; otherwise each has all of it.
        rejoins: site 0 fails in its second round, and joins again with a new model.
        saves: each round has a checkpoint.
        free_bytes: those of the device; under "auto" the state moves there, or streams through.
        slow_link: merges are partial.
        without: full names of functions that do nothing at site 0.
    """

    method: str = RECOMMENDED
    settings: dict[str, Any] = field(default_factory=dict)
    inner_steps: int = 4
    rounds: int = 5
    ranks: int = 1
    fsdp: bool = False
    state_on: str = "device"
    rejoins: bool = False
    saves: bool = False
    free_bytes: int = 1 << 30
    slow_link: bool = False
    without: tuple[str, ...] = ()

    def patch_link(self, stack: ExitStack) -> None:
        """Let this process see the case's link until the stack ends."""
        if self.slow_link:
            stack.enter_context(patch.object(message_size, "_BYTES_LEAST", 1))
            stack.enter_context(patch.object(message_size.MessageSizes, "_dense_s", lambda *_: 1e4))

    def build_method(self) -> gm.Method:
        return build_method(self.method, {"inner_steps": self.inner_steps, **self.settings})


@dataclass(frozen=True)
class Checked:
    """What a rank of site 0 has found.

    Args:
        streams: the number of those that have run kernels.
        steps: of its last attempt: the rounds completed before each, and where the loop's thread
            has waited for the device since the step before.
        updates: the calls of `run.step` in that attempt that have changed the largest matrix.
        staged: the bytes that each of those calls has copied to pinned memory, for each byte of
            that matrix which it has changed.
        loans: the fragments of a state in host memory that were copied to the device.
        places: the types of the devices on which the state of that attempt has been, in order.
        weights: the sum of each parameter at the end.
    """

    races: dict[str, int]
    streams: int
    steps: list[tuple[int, list[str]]]
    updates: int
    staged: list[float]
    loans: int
    places: list[str]
    weights: list[float]

    def waits_by_round(self) -> list[tuple[list[str], int]]:
        """Return the waits of the loop's thread, without those of the first and the last round.

        Each comes with the rounds that it is of, as a slow site skips some within one `run.step`.
        """
        rounds = sorted({round_ for round_, _ in self.steps})[1:]
        return [
            ([at for own, waits in self.steps if own == first for at in waits], following - first)
            for first, following in pairwise(rounds)
        ]


def run_sanitized(folder: Path, case: Case) -> tuple[list[Checked], list[float]]:
    """Run a case; return the findings of each rank, and the other site's `weights`."""
    (folder / "steps").touch()
    with ExitStack() as stack:
        case.patch_link(stack)
        peer = stack.enter_context(ThreadPoolExecutor(1))
        address = stack.enter_context(
            coordinator_and_syncers(folder, case.build_method(), workers=2, rounds=None)
        )
        command = [sys.executable, "-m", __name__, json.dumps(asdict(case)), address, str(folder)]
        ranks = []
        for rank in range(case.ranks):
            process = subprocess.Popen([*command, str(rank)], cwd=Path(__file__).parents[1])
            ranks.append(stack.enter_context(process))
            stack.callback(process.kill)
        pace = _Pace(folder / "steps")
        trained = peer.submit(_train, case, address, _model(), pace, worker=1)
        codes = [process.wait(PATIENCE_S) for process in ranks]
        pace.has_failed = any(codes)
        assert not any(codes)
        weights = trained.result(PATIENCE_S)
    files = (folder / f"rank-{rank}.json" for rank in range(case.ranks))
    return [Checked(**json.loads(file.read_bytes())) for file in files], weights


class _Pace:
    """Keeps site 1 in step with site 0, which adds a byte to a file for each of its steps.

    Without one it goes on ever more slowly: a rejoin needs rounds to end, and must find some left.
    """

    def __init__(self, steps: Path) -> None:
        self.has_failed = False
        self._steps, self._followed, self._pause_s = steps, 0, _PAUSE_S

    def __call__(self, run: gm.Run, loss: Any) -> None:
        run.step(loss)
        until_s = time.monotonic() + self._pause_s
        while self._steps.stat().st_size <= self._followed:
            assert not self.has_failed
            if time.monotonic() > until_s:
                self._pause_s = min(1.12 * self._pause_s, 10.0)
                return
            time.sleep(0.005)
        self._followed, self._pause_s = self._followed + 1, _PAUSE_S


def _model() -> nn.Module:
    torch.manual_seed(0)
    frozen = nn.Linear(8, WIDTH).requires_grad_(False)
    return nn.Sequential(
        frozen, nn.BatchNorm1d(WIDTH), nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, 8)
    )


def _train(
    case: Case, address: str, model: nn.Module, step: Callable[[gm.Run, Any], None], **options: Any
) -> list[float]:
    method, device = case.build_method(), next(model.parameters()).device
    ranks = case.ranks if options.get("site") else 1
    trained = [own for own in model.parameters() if own.requires_grad]
    optimizer = torch.optim.SGD(trained, 0.01, momentum=0.0 if method.makes_own_steps else 0.5)
    examples = 2 * BATCH * case.inner_steps * case.rounds
    points = torch.randn(examples, 8, generator=torch_stream(0, "points"))

    def loss_of(batch: Tensor) -> Tensor:
        batch = moved(batch, device)
        return (model(batch) - batch).square().mean()

    def backward(batch: Tensor) -> Tensor:
        optimizer.zero_grad()
        (loss := loss_of(batch)).backward()
        for own in trained if ranks > 1 and not case.fsdp else ():
            dist.all_reduce(own.grad.div_(ranks))
        # FSDP2 makes gradients in a stream of its own, which waits before it allocates again. The
        # sanitizer wants that order when they are freed.
        for own in trained if ranks > 1 and case.fsdp else ():
            own.grad.to_local().record_stream(toy_device.default_stream)
        return loss

    options["evaluate"] = lambda _: loss_of(points[:BATCH])
    run = gm.join(address, method=method, model=model, optimizer=optimizer, **options)
    loader = run.prepare(DataLoader(points, BATCH // ranks, shuffle=True))
    for _ in run.epochs(1):
        for batch in loader:
            closure = partial(backward, batch)
            step(run, closure if method.makes_own_steps else optimizer.step(closure))
    whole = (own.full_tensor() if hasattr(own, "full_tensor") else own for own in trained)
    return [float(own.detach().cpu().double().sum()) for own in whole]


def _shard(model: nn.Module) -> None:
    from torch.distributed.fsdp import fully_shard

    # FSDP2 resizes the storages of whole parameters, and a toy tensor's values are not in its own.
    for name in ("alloc_storage", "free_storage"):
        patch(f"torch.distributed.fsdp._fully_shard._fsdp_param.{name}", lambda _: None).start()
    mesh = dist.DeviceMesh.from_group(dist.group.WORLD, "toy")
    for module in (model[2], model):
        fully_shard(module, mesh=mesh)


def _peek(model: nn.Module) -> Tensor:
    """Return this rank's values of the largest matrix, unseen by the sanitizer."""
    weight = model[2].weight
    return getattr(weight, "_local_tensor", weight).raw.clone()


class _PlannedError(Exception):
    """Ends the first attempt of a site that rejoins."""


def _noted_loans() -> list[bool]:
    """Let even a small device have a room, and return whether each request for it was granted."""
    loans, lend = [], DeviceRoom.lend

    def noting(*args: Any) -> Tensor | None:
        memory = lend(*args)
        loans.append(memory is not None)
        return memory

    patch("gossamer.training.device_room._SPARE_BYTES_LEAST", 0).start()
    patch.object(DeviceRoom, "lend", noting).start()
    return loans


def _be_rank(case: Case, address: str, folder: Path, rank: int) -> Checked:
    steps: list[tuple[int, list[str]]] = []
    updated: list[int] = []  # the numbers of steps
    staged: list[float] = []
    places: list[str] = []
    options: dict[str, Any] = {"worker": 0, "state_on": case.state_on}
    if case.saves:
        options |= {"folder": folder, "checkpoint_every": 1}
    if case.ranks > 1:
        dist.init_process_group("gloo", f"file://{folder}/ranks", rank=rank, world_size=case.ranks)
        options["site"] = dist.group.WORLD

    def attempt(*, fails: bool) -> list[float]:
        def step(run: gm.Run, loss: Any) -> None:
            round_, before = run.rounds_completed, _peek(model)
            places.append(run.engine.values.device.type)
            toy_device.staged.clear()
            run.step(loss)
            changed = before[before != _peek(model)]
            if changed.numel():
                staged.append(sum(toy_device.staged) / changed.nbytes)
                updated.append(len(steps))
            waits, sanitizer.waits = sanitizer.waits, []
            steps.append((round_, [at for thread, at in waits if thread == "MainThread"]))
            if rank == 0:
                with (folder / "steps").open("ab") as file:
                    file.write(b".")
            if fails and round_:
                raise _PlannedError
            # Or a learner on a busy machine would end before its first update.
            if (late := len(steps) - max(updated, default=0) - case.inner_steps) > 0:
                time.sleep(min(0.02 * 2**late, 5.0))

        for noted in (steps, updated, staged, places):
            noted.clear()
        model = _model().to("toy")
        if case.fsdp:
            _shard(model)
        return _train(case, address, model, step, **options)

    toy_device.register().free_bytes = case.free_bytes
    torch.autograd.set_multithreading_enabled(False)  # the warm Python has no thread for the device
    assert gm.join  # imports the modules whose branches for CUDA are to run
    patch("gossamer.core.tensors.streams.BYTES_LEAST", 1).start()  # as in a large model
    patch("gossamer.runtime.guard.updates._ESTIMATED_MIN", 0).start()
    case.patch_link(ExitStack())
    loans = _noted_loans()
    for name in case.without:
        patch(name, lambda *_, **__: None).start()
    with toy_device.sanitized() as sanitizer:
        if case.rejoins:
            with suppress(_PlannedError):
                attempt(fails=True)
        weights = attempt(fails=False)
    races = dict(sanitizer.races)
    counts = len(sanitizer.kernels), steps, len(updated), staged, sum(loans)
    return Checked(races, *counts, [place for place, _ in groupby(places)], weights)


if __name__ == "__main__":
    _case, _address, _folder, _rank = sys.argv[1:]
    _found = _be_rank(Case(**json.loads(_case)), _address, Path(_folder), int(_rank))
    Path(_folder, f"rank-{_rank}.json").write_text(json.dumps(asdict(_found)), encoding="utf-8")
    os._exit(0)  # at its end, Python would take the device from threads of PyTorch's
