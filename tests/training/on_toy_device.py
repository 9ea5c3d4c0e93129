"""Everything that trains, on a device that is not the CPU; `test_devices.py` runs it.

    python tests/toy_device.py tests/training/on_toy_device.py [PYTEST OPTIONS]

The device computes with the bits of the CPU, so each run has to give what it gives there.
"""

import asyncio
import gc
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest
import torch
import torch._dynamo  # optimizers import it; imported here, it stays out of garbage collections
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.tensor import DeviceMesh, DTensor, Shard

import gossamer as gm
from gossamer.cluster.checkpoints.host_copies import HostCopies
from gossamer.cluster.checkpoints.tensor_file import write_tensors
from gossamer.cluster.full_device import MARK_VARIABLE
from gossamer.cluster.job import Job
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.process.reports.logged import LoggedValues, checked_values
from gossamer.cluster.process.syncers.syncer import SyncerProcess
from gossamer.cluster.process.trainer import ProcessProgress
from gossamer.cluster.process.worker import WorkerProcess
from gossamer.cluster.transport.copier import Copier, Copy
from gossamer.comm.checks import checksum
from gossamer.comm.codec.partial.formats import PartialFormat
from gossamer.comm.codec.partial.tile_values import TileBatch
from gossamer.comm.context import Outgoing
from gossamer.comm.mixing.fragments import equal_fragments
from gossamer.comm.state import shared_tensors, tensors_by_name
from gossamer.comm.traffic import Tag
from gossamer.core.seeding import torch_stream
from gossamer.core.tensors.streams import on_stream
from gossamer.decoupled.vectors import answers, partial_merge
from gossamer.errors import ConfigError, NonFiniteError
from gossamer.launch.local.measurer import Measurer
from gossamer.methods import METHODS, RECOMMENDED, Method, build_method
from gossamer.program.ending.held_weights import HeldWeights
from gossamer.program.engine.step_figures import SampleCounts
from gossamer.program.projections.search import ProjectionSearch
from gossamer.program.ranks.process_group import GroupSite
from gossamer.program.ranks.site import ALONE
from gossamer.program.state.parameters import UserParameters
from gossamer.program.state.state_device import ANYWHERE, note_full_device
from gossamer.program.trainer_best import GradientCheck
from gossamer.runtime import memory as runtime_memory
from gossamer.runtime.compiling import prepare_kernels
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import CrashAt, Faults
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.tasks.convex import HardConvex, LogisticRegression
from gossamer.tasks.images import ImageTask
from gossamer.tasks.text import TextTask
from gossamer.tasks.toy import PureNoise
from gossamer.training import devices
from gossamer.training.batches import each_tensor, moved
from gossamer.training.device_room import OF_RANK, DeviceRoom, slices_on
from gossamer.training.engine import Engine
from gossamer.training.layout import ParameterLayout
from gossamer.training.model.watch import StateWatch
from gossamer.training.settings import Training
from gossamer.training.sharding import gathered
from gossamer.training.turn import Turn
from harnesses.coordinators import running
from harnesses.joining import coordinator, coordinator_and_syncers
from harnesses.notices import noticed
from harnesses.polling import wait_until
from harnesses.shard_groups import shard_groups, sharded
from harnesses.thread_sites import LOOP_THREAD, ThreadSite, thread_sites, train_sites
from harnesses.tiers import scheduled
from harnesses.toy_tasks import Quadratic, TinyMLP
from harnesses.turns import (
    FIRST,
    SECOND,
    THIRD,
    added,
    check_writes_and_copies,
    levels,
    looping,
    vectors,
)
from toy_device import (
    Event,
    Module,
    Stream,
    ToyTensor,
    crossings,
    default_stream,
    sanitized,
    unset_threads,
    with_storages,
)

TIMING = Timing(step_time=1.0, speeds=[1.0, 0.8, 1.3])


CRASH = Faults(crashes=[CrashAt(worker=2, start=3.5, return_after=1.0)])


class Pair(NamedTuple):
    """A batch's inputs and a share of nothing."""

    inputs: Tensor
    name: str


class Tied(nn.Module):
    """An embedding that is the output layer too, halves, dropout, and buffers of both kinds."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(12, 6)
        self.norm, self.dropout = nn.BatchNorm1d(6), nn.Dropout(0.3)
        self.hidden = nn.Linear(6, 6, dtype=torch.bfloat16)
        self.frozen = nn.Linear(6, 6).requires_grad_(False)
        self.head = nn.Linear(6, 12, bias=False)
        self.head.weight = self.embedding.weight
        self.register_buffer("cache", torch.ones(6), persistent=False)

    def forward(self, tokens: Tensor) -> Tensor:
        x = self.dropout(self.norm(self.embedding(tokens))) * self.cache
        x = x + self.hidden(x.bfloat16()).float() + self.frozen(x)
        return self.head(x)


class Words:
    """Batches are tables with tuples in them."""

    def build(self) -> nn.Module:
        return Tied()

    def train_batch(self, worker: int, step: int) -> dict[str, Any]:
        tokens = torch.randint(12, (8, 2), generator=torch_stream(0, worker, step))
        return {"pair": Pair(tokens[:, 0], "words"), "targets": [tokens[:, 1]]}

    def eval_batches(self) -> Iterable[Any]:
        return [self.train_batch(99, 0)]

    def loss(self, model: nn.Module, batch: Any) -> Tensor:
        return F.cross_entropy(model(batch["pair"].inputs), batch["targets"][0])

    def predict(self, model: nn.Module, batch: Any) -> Tensor:
        return model(batch["pair"].inputs)

    def probe_batch(self) -> Any:
        return self.train_batch(99, 1)


def run(method: Method, device: str, *, task: Any = None, **more: Any) -> SimulationResult:
    clipped = {} if method.makes_own_steps else {"clip_norm": 0.3}
    training = more.pop("training", {"learning_rate": 0.05, **clipped})
    more.setdefault("rounds", 3)
    return simulate(
        method=method, task=task or Words(), workers=3, seed=3, timing=TIMING,
        training=Training(**training, device=device),
        measure=Measure(every=4, inner_consensus=True), **more,
    )  # fmt: skip


def assert_same(one: SimulationResult, other: SimulationResult) -> None:
    assert one.summary == other.summary
    assert one.history == other.history
    assert torch.equal(one.parameters, other.parameters)
    assert list(one.averaged) == list(other.averaged)
    for name, value in one.averaged.items():
        assert torch.equal(value, other.averaged[name]), name


# Each way in which workers exchange vectors, and each codec.
HYPERPARAMETERS: dict[str, dict[str, Any]] = {
    "factored_gossip": {"js_threshold": 0.0, "norm_ratio_max": 1.5},
    "diloco": {"codec": "int4", "error_feedback": True},
    "noloco": {"codec": "int8"},
    "gasloc": {"codec": "bf16"},
    "streaming_diloco": {"codec": "e3m0"},
    "data_parallel": {"codec": "topk:0.3"},
    "local_mixvr": {},
    "a2cid2": {},
    "sgp": {"codec": "int8"},
    "eager_diloco": {},
    "sparseloco": {"overlap": True, "norm_ratio_max": 1.05},
    "async_diloco": {},
    "decoupled_diloco": {"due_steps": 1, "codec_down": "int8"},
}


@pytest.mark.sampled
@pytest.mark.parametrize("name", list(HYPERPARAMETERS))
def test_a_method_gives_what_it_gives_on_the_cpu(name: str) -> None:
    """With a crash, after which a worker takes over another's state."""
    assert name in METHODS
    method = METHODS[name](inner_steps=2, **HYPERPARAMETERS.get(name, {}))
    on_toy = run(method, "toy", rounds=5, faults=CRASH)
    assert any(event["kind"] == "joined" for event in on_toy.history)
    assert_same(on_toy, run(method, "cpu", rounds=5, faults=CRASH))


def test_a_sampled_js_distance_is_that_of_the_cpu() -> None:
    class ManyClasses(Words):
        def predict(self, model: nn.Module, batch: Any) -> Tensor:
            return super().predict(model, batch).repeat(40, 10)

    method = gm.FactoredGossip(inner_steps=2, js_threshold=0.0)
    on_toy, on_cpu = (
        run(method, device, task=ManyClasses(), rounds=2) for device in ("toy", "cpu")
    )
    assert any(0 < event.get("trigger_js_distance", 0) < 1 for event in on_toy.history)
    assert_same(on_toy, on_cpu)


@pytest.mark.parametrize("codec", ["ternary:30", "int4:32"])
def test_merges_in_few_bits_give_what_they_give_on_the_cpu(
    codec: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossamer.comm.codec.blocks.DEVICE_BLOCK_VALUES", 100)
    method = gm.DecoupledDiLoCo(inner_steps=2, codec=codec, codec_down=codec)
    assert_same(run(method, "toy"), run(method, "cpu"))


def test_averages_of_slices_give_what_they_give_on_the_cpu() -> None:
    method = gm.FactoredGossip(inner_steps=2, merge_every="auto")
    network = gm.Network(bandwidth="1kbit/s")
    on_toy, on_cpu = (run(method, device, network=network) for device in ("toy", "cpu"))
    assert on_toy.ledger.total(kind="slice")
    assert_same(on_toy, on_cpu)


def test_slices_over_a_slow_link_give_what_they_give_on_the_cpu() -> None:
    method = gm.GASLoC(inner_steps=2, local_steps="by_time", codec="int8")
    network = gm.Network(bandwidth="1MB/s", workers=[{"worker": 2, "bandwidth": "400bit/s"}])
    on_toy, on_cpu = (run(method, device, network=network) for device in ("toy", "cpu"))
    assert any(event.get("slow_edges") for event in on_toy.history)
    assert_same(on_toy, on_cpu)


@pytest.mark.parametrize("name", ["diloco", "decoupled_diloco"])
def test_a_run_goes_on_from_a_checkpoint_on_either_device(name: str, tmp_path: Path) -> None:
    method = METHODS[name](inner_steps=2, codec="int8" if name == "diloco" else "none")
    whole = run(method, "toy", checkpoint_every=1, checkpoint_dir=tmp_path)
    for device in ("toy", "cpu"):
        again = run(
            method, device, resume=tmp_path / "round-000002",
            checkpoint_every=1, checkpoint_dir=tmp_path / device,
        )  # fmt: skip
        assert torch.equal(again.parameters, whole.parameters)
        assert again.summary["trace_hash"] == whole.summary["trace_hash"]


def test_all_crash_and_come_back_with_their_own_checkpoints() -> None:
    faults = Faults(crashes=[CrashAt(worker=w, start=5.5, return_after=2.0 + w) for w in range(3)])
    results = [
        run(gm.DiLoCo(inner_steps=2), device, faults=faults, checkpoint_every=1)
        for device in ("toy", "cpu")
    ]
    assert [event["kind"] for event in results[0].history].count("resumed") > 0
    assert_same(*results)


@pytest.mark.parametrize(
    "training",
    [
        {"optimizer": "muon"},
        {"optimizer": "torch.optim:Adam"},
        {"optimizer": "sgd", "momentum": 0.9, "accumulate": 3},
    ],
    ids=lambda training: training["optimizer"],
)
def test_optimizers_keep_their_state_on_the_device(training: dict[str, Any]) -> None:
    results = [
        run(gm.DiLoCo(inner_steps=2), device, rounds=5, training=training, faults=CRASH)
        for device in ("toy", "cpu")
    ]
    assert any(event["kind"] == "joined" for event in results[0].history)
    assert_same(*results)


TASKS = {
    "quadratic": lambda: Quadratic(num_workers=3),
    "noise": PureNoise,
    "convex": lambda: HardConvex(8),
    "regression": lambda: LogisticRegression(num_samples=40, num_parameters=5),
    "images": lambda: ImageTask.from_files("digits", model="cnn", batch_size=2),
    "text": lambda: TextTask(
        model="llama-nano", batch_size=2, sequence_length=16, eval_sequences=2, probe_sequences=1
    ),
}


@pytest.mark.parametrize("name", list(TASKS))
def test_shipped_tasks(name: str) -> None:
    """Attention has another kernel there, so that a text's results are only close."""
    method = gm.LocalSGD(inner_steps=1)
    on_toy, on_cpu = (
        run(method, device, task=TASKS[name](), rounds=2) for device in ("toy", "cpu")
    )
    if name == "text":
        assert torch.allclose(on_toy.parameters, on_cpu.parameters, atol=1e-3)
        assert on_toy.summary["eval_loss"] == pytest.approx(on_cpu.summary["eval_loss"], rel=1e-4)
    else:
        assert_same(on_toy, on_cpu)


@contextmanager
def default_device(name: str) -> Iterator[None]:
    torch.set_default_device(name)
    try:
        yield
    finally:
        torch.set_default_device(None)


@pytest.mark.parametrize("device", ["toy", *scheduled("cpu")])
def test_a_default_device_changes_no_simulation(device: str, tmp_path: Path) -> None:
    """With a codec, votes, letters, a donor's state, and a checkpoint that is read again."""
    for method in (gm.DiLoCo(inner_steps=2, codec="int4"), gm.DecoupledDiLoCo(inner_steps=2)):
        saved = {"checkpoint_every": 1, "checkpoint_dir": tmp_path / method.name}
        # With checkpoints too, as a returning learner keeps the optimizer state on its disk.
        on_cpu = saved | {"checkpoint_dir": tmp_path / f"{method.name}-cpu"}
        expected = run(method, "cpu", task=TinyMLP(), rounds=5, faults=CRASH, **on_cpu)
        with default_device("toy"):
            whole = run(method, device, task=TinyMLP(), rounds=5, faults=CRASH, **saved)
            last = max(saved["checkpoint_dir"].glob("round-*"))
            saved["checkpoint_dir"] /= "again"
            again = run(
                method, device, task=TinyMLP(), rounds=5, faults=CRASH, resume=last, **saved
            )
        assert torch.equal(whole.parameters, expected.parameters)
        assert torch.equal(again.parameters, expected.parameters)


@pytest.mark.parametrize("name", list(TASKS))
def test_a_default_device_changes_no_batch(name: str) -> None:
    def batches() -> list[Tensor]:
        job = Job(gm.LocalSGD(inner_steps=1), TASKS[name](), Training(workers=3, device="cpu"))
        task = job.build_engine().task
        return list(each_tensor([task.train_batch(1, 0), *task.eval_batches()]))

    with default_device("toy"):
        found = batches()
    for batch, expected in zip(found, batches(), strict=True):
        assert batch.is_cpu
        assert torch.equal(batch, expected)


def test_a_parameter_that_is_pointed_at_host_memory_leaves_the_device() -> None:
    """As on a GPU, where the mistake shows only in the next forward pass."""
    layer = nn.Linear(2, 2).to("toy")
    layer.weight.data = torch.ones(2, 2)
    with pytest.raises(RuntimeError, match="one device"):
        layer(torch.ones(1, 2, device="toy"))


def test_all_of_a_replica_is_on_the_device_and_results_are_in_host_memory() -> None:
    engine = Engine(Words(), Training(device="toy"), seed=0, total_steps=4, real=True)
    rows, (replica, _) = engine.new_replicas(2)
    engine.train(replica, 2)
    assert replica.optimizer is not None
    mine = (replica.parameters, replica.buffers, replica.counters)
    tensors = [rows, *mine, *replica.optimizer.state_tensors().values(), *engine.model.parameters()]
    points = engine.gradients(replica, [replica.parameters], 2)[0]
    tensors += [*points, engine.gradient(replica)[0], engine.predict(*mine)]
    assert all(isinstance(tensor, ToyTensor) for tensor in tensors)
    assert not any(isinstance(value, ToyTensor) for value in engine.state_dict(*mine).values())


def test_a_loss_that_is_not_finite_is_found_with_its_step() -> None:
    """It is read after all steps, and names the one that it was in."""

    class Breaking(TinyMLP):
        def train_batch(self, worker: int, step: int) -> tuple[Tensor, Tensor]:
            inputs, targets = super().train_batch(worker, step)
            return inputs * (float("inf") if step == 2 else 1.0), targets

    messages = []
    for device in ("toy", "cpu"):
        engine = Engine(Breaking(), Training(device=device), seed=0, total_steps=9, real=True)
        with pytest.raises(NonFiniteError) as caught:
            engine.train(engine.new_replicas(1)[1][0], 5)
        messages.append(str(caught.value))
    assert messages[0] == messages[1]


def test_a_run_that_the_device_has_no_room_for_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Module, "free_bytes", 4000)
    with pytest.raises(ConfigError, match=r"toy:0 has 4 kB free.*lower train.workers") as caught:
        run(gm.DiLoCo(inner_steps=4), "toy", task=TinyMLP())
    assert "\n" not in str(caught.value)


# ------------------------------------------------------------------------------- between processes


def test_workers_with_different_devices_train_in_one_run(tmp_path: Path) -> None:
    """One on the device and one on the CPU, by real messages. Without dropout, whose generator
    two workers of one process would share.
    """
    method, jobs = gm.DiLoCo(inner_steps=3, codec="int8"), []
    for device in ("toy", "cpu"):
        training = Training(workers=2, rounds=3, device=device)
        jobs.append(Job(method=method, task=TinyMLP(), training=training))
    assert jobs[0].configuration == jobs[1].configuration
    about = {"configuration": jobs[0].configuration, "workers": 2, "rounds": 3, "deadline": 60.0}

    async def both() -> list[Tensor]:
        async with running(tmp_path, **about) as (_, address):
            processes = [
                WorkerProcess(job, ProcessLink(address), worker=worker, folder=tmp_path / "run")
                for worker, job in enumerate(jobs)
            ]
            await asyncio.gather(*(process.run() for process in processes))
            return [process._replica.parameters for process in processes]

    simulated = simulate(method=method, task=TinyMLP(), training=jobs[1].training)
    unset_threads.clear()
    on_toy, on_cpu = asyncio.run(both())
    # The main thread has built the model; PyTorch's own, for backward passes, set their device.
    assert {name for name in unset_threads if not name.startswith("Dummy")} <= {"MainThread"}
    assert isinstance(on_toy, ToyTensor)
    assert torch.equal(on_toy.cpu(), simulated.parameters[0])
    assert torch.equal(on_cpu, simulated.parameters[1])


def test_the_launcher_evaluates_without_a_replicas_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On the device if the model fits twice; on the CPU if not, or if its memory runs out."""

    class Hungry(TinyMLP):
        def loss(self, model: nn.Module, batch: Any) -> Tensor:
            if isinstance(batch[0], ToyTensor):
                raise torch.OutOfMemoryError("toy out of memory. Tried to allocate")
            return super().loss(model, batch)

    job = Job(gm.DiLoCo(), TinyMLP(), Training(device="toy"))
    engine = job.on_host().build_engine()
    _, (replica,) = engine.new_replicas(1)
    vectors = replica.parameters, replica.buffers, replica.counters
    size = replica.parameters.nbytes
    cases = ((TinyMLP(), 2 * size, "toy"), (TinyMLP(), size, "cpu"), (Hungry(), 2 * size, "cpu"))
    for task, free_bytes, device in cases:
        monkeypatch.setattr(Module, "free_bytes", free_bytes)
        measurer = Measurer(replace(job, task=task), tmp_path, gm.Measure())
        measurer.workers_have_ended = True
        with noticed() as notices:
            measured = asyncio.run(measurer.of([vectors]))
        said = notices.texts("evaluation_device")
        measurer.close()
        assert measured["eval_loss"] == engine.evaluate(*vectors).loss
        assert measurer.engine.device.type == device
        assert all(parameter.grad is None for parameter in measurer.engine.model.parameters())
        assert ["on the CPU" in line for line in said] == [True] * (device == "cpu")


def test_the_launcher_leaves_the_device_to_the_workers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It has the device before and after them, and beside them if frozen weights fit as well."""
    evaluated: list[tuple[str, weakref.ref[nn.Module]]] = []

    class Tuned(TinyMLP):
        def build(self) -> nn.Sequential:
            model = super().build()
            model.base = nn.Parameter(torch.zeros(10_000), requires_grad=False)
            return model

        def predict(self, model: nn.Module, batch: Any) -> Tensor:
            evaluated.append((batch[0].device.type, weakref.ref(model)))
            return super().predict(model, batch)

    job = Job(gm.DiLoCo(), Tuned(), Training(device="toy", workers=1))
    _, (replica,) = job.on_host().build_engine().new_replicas(1)
    at_start: list[object] = []
    with closing(Measurer(job, tmp_path, gm.Measure())) as measurer:
        asyncio.run(measurer.of_start(lambda: at_start.append(evaluated[0][1]())))
        for free_bytes, have_ended in ((30_000, False), (50_000, True)):
            monkeypatch.setattr(Module, "free_bytes", free_bytes)
            measurer.workers_have_ended = have_ended
            asyncio.run(measurer.of([(replica.parameters, replica.buffers, replica.counters)]))
    assert at_start == [None]
    assert [device for device, _ in evaluated] == ["toy", "cpu", "toy"]


@pytest.mark.parametrize("by_rows", [True, False])
def test_offloaded_moments_are_loaded_into_host_memory(by_rows: bool) -> None:
    """With CPU offload a parameter's mesh is of GPUs, and its shard is on the CPU."""
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        mesh = DeviceMesh.from_group(dist.group.WORLD, "toy")
        parameter = DTensor.from_local(torch.zeros(3, 2), mesh, [Shard(0)]).cpu()
        site = GroupSite(dist.group.WORLD)
        site._holds_share = lambda own, shape=None: by_rows
        moment = site.hold(torch.arange(6.0), parameter.shape, parameter).to_local()
    finally:
        dist.destroy_process_group()
    assert moment.is_cpu
    assert moment.tolist() == [[0, 1], [2, 3], [4, 5]]


def test_a_syncer_needs_no_room_on_the_device(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Module, "free_bytes", 0)
    job = Job(gm.DecoupledDiLoCo(inner_steps=4), TinyMLP(), Training(device="toy"))
    syncer = SyncerProcess(job, ProcessLink("127.0.0.1:1"), folder=tmp_path)
    assert syncer._replica.parameters.is_cpu
    assert syncer.job.configuration == job.configuration


def test_a_site_talks_in_host_memory_whatever_the_default_device() -> None:
    """A rank that used the group of the GPUs would wait for ever for one that uses gloo's."""

    def talk(site: ThreadSite) -> tuple[object, object]:
        with torch.device("toy"), closing(site):
            return site.broadcast(lambda: {"steps": 3}), site.sum([1.0])

    default_stream.users.clear()
    with ThreadPoolExecutor(2) as two:
        assert list(two.map(talk, thread_sites(2))) == [({"steps": 3}, [2.0])] * 2
    assert not default_stream.users


@pytest.mark.parametrize(
    ("name", "codec"),
    [("factored_gossip", "none"), *scheduled(("diloco", "int4"), ("local_mixvr", "none"))],
)
def test_the_ranks_of_a_site_work_on_streams_of_their_own(
    name: str, codec: str, tmp_path: Path
) -> None:
    """On the default stream Mix1 would wait for the training steps that are queued there."""
    method = METHODS[name](inner_steps=2, codec=codec)
    expected = train_sites(tmp_path / "cpu", method, (1, 1)).weights
    default_stream.users.clear()
    assert torch.equal(train_sites(tmp_path / "toy", method, (2, 1), "toy").weights, expected)
    assert default_stream.users
    assert all(thread.startswith(LOOP_THREAD) for thread in default_stream.users)


def test_ranks_wait_for_no_stream_while_idle_or_writing_copies(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Such a wait would fail the user's capture of a CUDA graph."""
    waits: list[Event] = []
    monkeypatch.setattr(Event, "synchronize", lambda event: waits.append(event))  # noqa: PLW0108
    monkeypatch.setattr("gossamer.training.sharding.group.TICK_S", 0.01)
    sites = thread_sites(2)

    def work(site: ThreadSite) -> None:
        with closing(site):
            site.combine(torch.ones(2), ((4,),))  # a base, which an adapter replaces
            whole = site.combine(torch.ones(2, device="toy"), ((4,),), sets_device=True)
            site.barrier()
            if site.is_leader:
                assert whole.new_zeros(4).lies_like(whole)
                copies = HostCopies().of({"vector": whole})
                assert waits
                waits.clear()
                write_tensors(tmp_path / "copies", copies)
                served = sites[1]._shards._num_served
                wait_until(lambda: sites[1]._shards._num_served > served + 2)
                assert not waits
            site.sum([0.0])

    with ThreadPoolExecutor(2) as two:
        list(two.map(work, sites))


def test_streams_hand_a_sites_values_over_when_they_are_done() -> None:
    def hand_over(site: ThreadSite) -> None:
        with closing(site), on_stream(training := Stream()):
            whole = site.combine(torch.ones(2, device="toy"), ((4,),))
            assert not training.is_done
            site.barrier()
            assert training.is_done
            (share,) = site.divide([(whole.add_(1), ((4,),))] if site.is_leader else [])
            assert site._shards._stream.users and site._shards._stream.is_done
            assert share.tolist() == [2, 2]

    with ThreadPoolExecutor(2) as two:
        list(two.map(hand_over, thread_sites(2)))


@pytest.mark.parametrize("is_default", [True, *scheduled(False)])
def test_a_loop_of_ones_own_on_the_device(is_default: bool, tmp_path: Path) -> None:
    """Two threads join, one with its model on the device, which may be its default device."""
    method, task = gm.DiLoCo(inner_steps=3), Words()
    models = []
    for device in ("toy", "cpu"):
        torch.manual_seed(0)
        models.append(task.build().to(device))

    def train(worker: int) -> None:
        model, device = models[worker], torch.device(("toy", "cpu")[worker])
        optimizer = torch.optim.AdamW(model.parameters(), 0.01)
        batches = [moved(task.train_batch(worker, step), device) for step in range(9)]
        if is_default:
            torch.set_default_device(device)  # of this thread
        with gm.join(
            address,
            method=method,
            model=model,
            optimizer=optimizer,
            worker=worker,
            folder=tmp_path / "run",
            state_on="device",
        ) as run:
            while not run.over:
                optimizer.zero_grad()
                loss = task.loss(model, batches[run.steps_completed])
                loss.backward()
                optimizer.step()
                run.step(loss)

    with (
        coordinator(tmp_path, method, workers=2, rounds=3) as address,
        ThreadPoolExecutor(2) as two,
    ):
        for done in [two.submit(train, worker) for worker in range(2)]:
            done.result()
    on_toy, on_cpu = (model.state_dict() for model in models)
    for name, value in on_toy.items():
        assert isinstance(value, ToyTensor)
        assert torch.equal(value.cpu(), on_cpu[name]), name


def test_a_long_payload_goes_to_the_device_and_back_in_pieces() -> None:
    values, progress = torch.arange(9_000_001, dtype=torch.float32), ProcessProgress()
    copier = Copier(torch.device("toy", 0), progress.run)

    async def made(copy: Tensor | Copy) -> Tensor:
        assert isinstance(copy, Copy)
        return await copy.made(1.0, lambda: asyncio.sleep(0))

    there = asyncio.run(made(copier.incoming(values)))
    back = asyncio.run(made(copier.outgoing(Outgoing(1, Tag("mix", 0), there))))
    copier.close()
    assert isinstance(there, ToyTensor) and back.is_cpu
    assert torch.equal(back, values)


@pytest.mark.parametrize("waits", [True, False])
def test_pieces_pass_through_pinned_memory(waits: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The loops for CUDA; without their waits the host reads pieces that have not arrived."""
    monkeypatch.setattr(devices, "_PIECE_VALUES", 30_000)
    if not waits:
        monkeypatch.setattr(Event, "synchronize", lambda _: None)
    values = torch.arange(70_000.0)
    with sanitized() as sanitizer:
        back = devices.to_host(devices.to_device(values, torch.device("toy", 0)))
    assert torch.equal(back, values) == waits
    assert not sanitizer.races


# What follows a write on the default stream; whether another stream may then read; the waits.
ORDERS: dict[str, tuple[Callable[[Tensor, Stream], object], bool, int]] = {
    "nothing": (lambda *_: None, False, 0),
    "wait_stream": (lambda _, other: other.wait_stream(default_stream), True, 0),
    "wrong way": (lambda _, other: default_stream.wait_stream(other), False, 0),
    "early event": (lambda own, other: (other.wait_stream(default_stream), own.neg_()), False, 0),
    "event": (lambda *_: default_stream.record_event().synchronize(), True, 1),
    "failed query": (lambda *_: default_stream.record_event().query(), False, 0),
    "polling": (lambda *_: list(iter(default_stream.record_event().query, True)), True, 0),
    "device": (lambda *_: torch.toy.synchronize(), True, 1),
    "item": (lambda own, _: own[0].item(), True, 1),
    "tolist": (lambda own, _: own.tolist(), True, 1),
    "equal": (lambda own, _: torch.equal(own, own), True, 1),
    "mask": (lambda own, _: own[own > 0], True, 1),
    "download": (lambda own, _: own.cpu(), True, 1),
    "upload": (lambda own, _: own.copy_(torch.ones(2)), True, 1),
    "non-blocking": (lambda own, _: own.to("cpu", non_blocking=True), False, 0),
    "not pinned": (lambda own, _: torch.empty(2).copy_(own, non_blocking=True), True, 1),
    "batch": (lambda own, _: moved(torch.ones(70_000), own.device), False, 0),
}


@pytest.mark.parametrize("name", list(ORDERS))
def test_the_sanitizer_orders_streams_as_cuda_does(name: str) -> None:
    between, is_ordered, waits = ORDERS[name]
    vector, other = torch.zeros(4, device="toy"), Stream()
    with sanitized() as sanitizer:
        between(vector[:2].add_(1), other)
        with torch.toy.stream(other):
            vector[2:].sum()
            assert not sanitizer.races
            vector[1:].sum()
    assert (not sanitizer.races, len(sanitizer.waits)) == (is_ordered, waits)


@pytest.mark.parametrize("is_careful", [True, False])
def test_the_sanitizer_finds_memory_that_is_reused_too_early(is_careful: bool) -> None:
    with sanitized() as sanitizer:
        pinned, there = torch.zeros(2, pin_memory=True), torch.empty(2, device="toy")
        with on_stream(other := Stream()):
            there.copy_(pinned, non_blocking=True)
            if is_careful:
                there.record_stream(other)
            else:
                pinned += 1
            del there
    assert len(sanitizer.races) == (0 if is_careful else 2)


def test_a_checksum_is_computed_on_the_device() -> None:
    values = torch.randn(10_001, generator=torch_stream(0, "checksum"))
    for own in (values, values.bfloat16()):
        there = own.to("toy")
        for part in (slice(None), slice(1, None), slice(3, -2)):
            crossings.clear()
            assert checksum(there[part]) == checksum(own[part])
            assert sum(crossings) < 16


# ------------------------------------------------------------------- bytes between device and host

WIDTH = 128
MODEL_BYTES = 8 * WIDTH * WIDTH * 4
ROUNDS = 3
BY_FRAGMENTS = [
    *scheduled(
        gm.StreamingDiLoCo(inner_steps=4, fragments=2, fragmentation="balanced", due_steps=1)
    ),
    gm.DecoupledDiLoCo(inner_steps=4, fragments=2, quorum=2, due_steps=0),
]


class Deep:
    """Eight equal matrices, and batches of next to no bytes."""

    def build(self) -> nn.Module:
        return nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(8)))

    def train_batch(self, worker: int, step: int) -> Tensor:
        return torch.randn(1, WIDTH, generator=torch_stream(0, worker, step))

    def eval_batches(self) -> Iterable[Tensor]:
        return [self.train_batch(99, 0)]

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        return F.mse_loss(model(batch), batch)


def models_per_round(crossed: dict[int, int]) -> float:
    """Of the bytes that had crossed at each boundary; the start and the end move more."""
    return (crossed[ROUNDS - 1] - crossed[1]) / (ROUNDS - 2) / MODEL_BYTES


def joined(folder: Path, method: Method, device: str, **options: Any) -> tuple[Tensor, float]:
    """Worker 0 on a device, and another on the CPU; its weights and `models_per_round`."""
    task, crossed = Deep(), dict[int, int]()
    torch.manual_seed(0)
    models = [task.build().to(device), task.build()]

    def train(worker: int) -> None:
        model = models[worker]
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with gm.join(address, method=method, model=model, worker=worker, **options) as run:
            while not run.over:
                optimizer.zero_grad()
                batch = task.train_batch(worker, run.steps_completed).to(model[0].weight.device)
                task.loss(model, batch).backward()
                optimizer.step()
                run.step(num_samples=1)
                if worker == 0:
                    crossed.setdefault(run.rounds_completed, sum(crossings))

    folder.mkdir()
    with (
        coordinator_and_syncers(folder, method, workers=2, rounds=ROUNDS) as address,
        ThreadPoolExecutor(2) as two,
    ):
        list(two.map(train, range(2)))
    weights = torch.cat([own.detach().cpu() for own in models[0].parameters()])
    return weights, models_per_round(crossed)


@pytest.mark.parametrize("method", BY_FRAGMENTS, ids=lambda method: method.name)
def test_a_loop_moves_only_what_it_sends(method: Method, tmp_path: Path) -> None:
    """A model's values leave, and as many arrive. With state on the host it takes twice that."""
    expected, _ = joined(tmp_path / "cpu", method, "cpu")
    weights, models = joined(tmp_path / "device", method, "toy", state_on="device")
    assert torch.equal(weights, expected)
    # One of the two fragments leaves just before or after a boundary, and some scalars cross too.
    assert 1.5 < models < 2.51
    weights, models = joined(tmp_path / "host", method, "toy", state_on="host")
    assert torch.equal(weights, expected)
    assert models < 5


@pytest.mark.parametrize("method", BY_FRAGMENTS, ids=lambda method: method.name)
def test_a_recipe_moves_only_what_it_sends(method: Method, tmp_path: Path) -> None:
    """With a tape, which has a checksum of each boundary, and without checkpoints."""
    jobs = [
        Job(method, Deep(), Training(workers=2, rounds=ROUNDS, device=device), checkpoint_every=0)
        for device in ("toy", "cpu")
    ]
    about = {"configuration": jobs[0].configuration, "workers": 2, "rounds": ROUNDS}
    crossed: dict[int, int] = {}

    def note(kind: str, fields: dict[str, Any]) -> None:
        if kind == "boundary":
            crossed.setdefault(fields["round"], sum(crossings))

    async def train() -> None:
        count = method.num_syncers
        async with running(tmp_path, **about, deadline=60.0, syncers=count) as (_, address):
            link, folder = ProcessLink(address), tmp_path / "run"
            processes = [
                WorkerProcess(jobs[0], link, worker=0, folder=folder, events=note, digests=False),
                WorkerProcess(jobs[1], link, worker=1),
                *(SyncerProcess(jobs[1], link, folder=folder) for _ in range(count)),
            ]
            await asyncio.gather(*(process.run() for process in processes))

    asyncio.run(train())
    assert 1.5 < models_per_round(crossed) <= 2.5


class OwnMethod(gm.DiLoCo):
    """A user's method, which may count on tensors of the CPU."""


@pytest.mark.parametrize(
    ("method", "spare_models", "state_on", "places", "why"),
    [
        (gm.DiLoCo, 20, "auto", ["cpu", "toy"], "only payloads"),
        (gm.DiLoCo, 19, "auto", ["cpu", "cpu"], "leave it only"),
        (partial(build_method, RECOMMENDED, {}), 10, "auto", ["cpu", "toy"], "only payloads"),
        (partial(build_method, RECOMMENDED, {}), 9, "auto", ["cpu", "cpu"], "leave it only"),
        (gm.DiLoCo, 0, "device", ["toy", "toy"], "only payloads"),
        (gm.DiLoCo, 1000, "host", ["cpu", "cpu"], 'state_on is "host"'),
        (OwnMethod, 1000, "auto", ["cpu", "cpu"], "of your own"),
        (OwnMethod, 1000, "device", ["toy", "toy"], "only payloads"),
    ],
)
def test_the_state_moves_to_a_device_whose_steps_leave_ample_room(
    monkeypatch: pytest.MonkeyPatch,
    *,
    method: Callable[[], Method],
    spare_models: int,
    state_on: Any,
    places: list[str],
    why: str,
) -> None:
    monkeypatch.setattr(Module, "free_bytes", 1 << 40)
    monkeypatch.setattr("gossamer.training.device_room._SPARE_BYTES_LEAST", 0)
    model = Deep().build().to("toy")
    joined = gm.join("127.0.0.1:1", method=method(), model=model, state_on=state_on)
    values = joined.given.program.values
    first = values.whole.device.type
    monkeypatch.setattr(Module, "returned_bytes", (1 << 40) - spare_models * MODEL_BYTES)
    with sanitized():
        if values.may_move:
            values.move_if_room()
    assert [first, values.whole.device.type] == places
    assert why in (values.device_note or "")


@pytest.mark.parametrize("rooms", [(1e9, 1e9), (1e9, 0), (0, 1e9)])
def test_a_sites_ranks_move_their_state_only_together(
    rooms: tuple[float, float], monkeypatch: pytest.MonkeyPatch
) -> None:
    room_here = threading.local()
    monkeypatch.setattr("gossamer.program.state.state_device.room_bytes", lambda _: room_here.size)

    def moves(site: ThreadSite, room: float) -> tuple[bool, str]:
        room_here.size = room
        values = UserParameters(vectors().to("toy"), None, site)
        return values.move_if_room(), values.flat.device.type

    sites = thread_sites(2)
    with sanitized(), ThreadPoolExecutor(2) as two:
        found = list(two.map(moves, sites, rooms))
        list(two.map(ThreadSite.close, sites))
    assert found == [(True, "toy") if all(rooms) else (False, "cpu")] * 2


def test_a_payload_that_has_come_before_the_states_move_follows_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    method, move = gm.FactoredGossip(inner_steps=2, mix1="pair"), UserParameters.move_if_room
    moves = []

    def late(values: UserParameters) -> bool:
        time.sleep(0.3)  # the other worker begins its next round with Mix1
        moves.append(move(values))
        return moves[-1]

    monkeypatch.setattr(UserParameters, "move_if_room", late)
    with sanitized() as sanitizer:
        weights, _ = joined(tmp_path / "device", method, "toy")
    assert moves == [True] and not sanitizer.races
    assert torch.equal(weights, joined(tmp_path / "cpu", method, "cpu")[0])


def test_a_model_on_several_devices_keeps_its_state_on_the_host() -> None:
    model = nn.Sequential(nn.Linear(2, 2).to("toy"), nn.Linear(2, 2))
    own = gm.join("127.0.0.1:1", method=gm.DiLoCo(), model=model).given.program
    assert own.values.whole.is_cpu
    with pytest.raises(ConfigError, match="on one device"):
        gm.join("127.0.0.1:1", method=gm.DiLoCo(), model=model, state_on="device")


def storages_of(run: Any) -> list[torch.UntypedStorage]:
    """Return the memory of a site's vectors; whoever holds it after their move has stale values."""
    ctx, state = run.network.process.measurements._running
    named = tensors_by_name(ctx.replica, shared_tensors(state))
    return [own.untyped_storage() for own in named.values() if own.is_floating_point()]


MOVING = ["factored_gossip", "gasloc", "local_mixvr", "decoupled_diloco", RECOMMENDED]
ONLY_IN_RECIPES = {"a2cid2", "ad_psgd", "data_parallel", "dsgd"}
FURTHER_MOVING = sorted(METHODS.keys() - ONLY_IN_RECIPES - {*MOVING})


@pytest.mark.parametrize("name", [*MOVING, *scheduled(*FURTHER_MOVING)])
def test_a_loop_whose_state_moves_to_the_device_ends_and_resumes(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Predictions, closures, buffers, checkpoints and the final model, as on the CPU."""
    if name != RECOMMENDED:  # small and large models take different paths
        monkeypatch.setattr("gossamer.comm.reuse.LARGE_VALUES", 0)
    method, task = build_method(name, {"inner_steps": 2, **HYPERPARAMETERS.get(name, {})}), Words()

    def train(device: str, rounds: int) -> dict[str, Tensor]:
        torch.manual_seed(0)
        model = task.build().to(device)
        model.dropout.p = 0.0
        kind = torch.optim.SGD if method.makes_own_steps else torch.optim.AdamW
        optimizer, folder = kind(model.parameters(), 0.01), tmp_path / device
        folder.mkdir(exist_ok=True)

        def closure() -> Tensor:
            optimizer.zero_grad()
            batch = moved(task.train_batch(0, run.steps_completed), torch.device(device))
            loss = task.loss(model, batch)
            loss.backward()
            return loss

        def predict(model: nn.Module) -> Tensor:
            return task.predict(model, moved(task.probe_batch(), torch.device(device)))

        with (
            sanitized() as sanitizer,
            coordinator_and_syncers(folder, method, workers=1, rounds=rounds) as address,
            gm.join(
                address, method=method, model=model, optimizer=optimizer, predict=predict,
                folder=folder,
            ) as run,
        ):  # fmt: skip
            is_watched = device == "toy" and run.rounds_completed == 0
            on_host = list(map(weakref.ref, storages_of(run))) if is_watched else []
            while not run.over:
                step = closure if method.makes_own_steps else optimizer.step(closure)
                run.step(step, num_samples=1)
                if on_host and run.rounds_completed == 2:  # a round after the move
                    gc.collect()  # the device's own code has cycles
                    assert not any(storage() is not None for storage in on_host)
                    on_host = []
            assert run.engine.values.flat.device.type == device and not on_host
        assert not sanitizer.races
        return {key: value.cpu() for key, value in model.state_dict().items()}

    for rounds in (3, 5)[: 1 if method.num_syncers else 2]:
        on_toy, on_cpu = train("toy", rounds), train("cpu", rounds)
        if name not in ("decoupled_diloco", RECOMMENDED):  # whose merges depend on timing
            assert all(torch.equal(value, on_cpu[key]) for key, value in on_toy.items())


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("state_on", ["device", "host"])
def test_a_turns_copies_need_no_wait_of_the_loop(dtype: torch.dtype, state_on: str) -> None:
    with sanitized() as sanitizer:
        model = vectors(dtype).to("toy")
        default_stream.synchronize()
        with on_stream(Stream()):
            check_writes_and_copies(model, place=ANYWHERE._replace(state_on=state_on))
    assert not sanitizer.races
    waits = [at for thread, at in sanitizer.waits if thread.startswith(LOOP_THREAD)]
    assert waits and not [at for at in waits if "exchange" in at or "write_checks" in at]


@pytest.mark.parametrize("state_on", ["device", "host"])
def test_the_device_holds_pruned_weights_without_a_wait_at_a_merge(state_on: str) -> None:
    def prune(model: Any) -> None:
        seen.append(model[1].detach().clone())
        if len(seen) == 2:
            model[1].data[::2] = 0

    seen: list[Tensor] = []
    with sanitized() as sanitizer:
        model = vectors(torch.float32).to("toy")
        default_stream.synchronize()
        with looping(model, prune, place=ANYWHERE._replace(state_on=state_on)) as network:
            network.take(Turn(limit=2))
            network.take(Turn(writes=added(0.5, FIRST, SECOND), limit=1))
    assert seen[-1][:4].tolist() == [0, 1.5, 0, 1.5] and levels(model[:1]) == [0.5]
    assert not [at for _, at in sanitizer.waits if "projections.pruning" in at]


AFTER_STEPS: dict[str, Callable[[Tensor], object]] = {
    "nothing": lambda w: None,
    "clamp": lambda w: w.clamp_(-0.1, 0.1),
    "unit rows": lambda w: w.div_(w.norm(dim=1, keepdim=True)),
    "uploaded mask": lambda w: w.copy_(w * torch.eye(4).to(w.device)),
}


@pytest.mark.parametrize("name", AFTER_STEPS)
def test_the_search_repeats_a_bound_on_the_device_and_only_then_waits(name: str) -> None:
    model = nn.Linear(4, 4).to("toy")
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    search = ProjectionSearch(UserParameters(model, None, ALONE), ALONE, lambda: True)
    merged = torch.randn(4, 4)
    with with_storages(), sanitized() as sanitizer, closing(search):
        search.begin()
        for step in range(3):
            optimizer.step()
            batch = torch.ones(2, 4, device="toy")
            memory = weakref.ref(batch.raw)
            with torch.no_grad():
                model(batch)
                AFTER_STEPS[name](model.weight)
            del batch
            gc.collect()  # the device leaves cycles around the arguments of an operation
            assert memory() is None
            search.after_step(step, steps_left=100)
        search.before_merge()
        assert bool(sanitizer.waits) == (name != "nothing")
        model.weight.data.copy_(merged)
        search.after_merge([0], trains_next=True)
    AFTER_STEPS[name](merged)
    assert torch.equal(model.weight.cpu(), merged) and not sanitizer.races


def test_weights_that_change_after_the_loop_are_read_from_the_device() -> None:
    model = nn.Linear(4, 4).to("toy")
    best = nn.Linear(4, 4).state_dict()
    with with_storages():
        held = HeldWeights(model, ["weight", "bias"])
        assert not held.changes()
        memory = weakref.ref(model.weight.untyped_storage())
        for name, weight in model.named_parameters():
            weight.data = best[name].to("toy")
        gc.collect()  # the device leaves cycles around the arguments of an operation
        assert memory() is None  # the program may need the device's memory back
        assert held.changes().keys() == best.keys()
        torch.testing.assert_close(held.read(held.changes()).shards, dict(best), rtol=0, atol=0)


def test_token_counts_and_logged_values_need_no_wait_in_a_step() -> None:
    tokens, counts, logged = [50, 3, 90, 20, 7, 40], SampleCounts(), LoggedValues()
    with sanitized() as sanitizer:
        first, *later = torch.tensor(tokens).to("toy")
        counted = [counts.count(first)]
        sanitizer.waits.clear()
        for own in later:
            counted.append(counts.count(own))
            logged.add("tokens", checked_values({"tokens": own})["tokens"])
            own.zero_()  # a loop may use the tensor again
        assert not sanitizer.waits and min(counted) > 0
        assert sum(counted) + counts.correction(sum(counted), waits=True) == sum(tokens)
        assert logged.take() == {"tokens": sum(tokens[1:]) / 5}


def test_a_trainers_gradients_are_checked_without_a_wait_for_the_step_under_way() -> None:
    run = SimpleNamespace(
        engine=SimpleNamespace(replica=SimpleNamespace()), site=ALONE, describe_position=str
    )
    check = GradientCheck(run)
    with sanitized() as sanitizer:
        weight = nn.Parameter(torch.zeros(2).to("toy"))
        weight.grad = torch.tensor([1, torch.nan]).to("toy")
        sanitizer.waits.clear()
        check.check([weight], has_scaler=False)
        assert not sanitizer.waits
        assert weight.grad.tolist() == [0, 0]
        weight.grad = torch.ones(2).to("toy")
        with noticed("step_skipped"):
            check.check([weight], has_scaler=False)
        assert weight.grad.tolist() == [1, 1]


def test_frozen_parameters_need_no_wait_each() -> None:
    with sanitized() as sanitizer:
        model = nn.ParameterList(torch.ones(n) for n in (3, 4, 300_000, 300_001)).to("toy")
        watch = StateWatch(model, ())
        for index, own in enumerate(model):
            own.data[-1:].add_(1)
            sanitizer.waits.clear()
            assert [each.name for each in watch.changes()] == [str(index)]
            assert len(sanitizer.waits) == 1


def test_a_learner_merges_factors_on_its_device_without_a_race() -> None:
    shapes = [(70, 90), (90,), (80, 70), (70, 90)]
    (part,) = equal_fragments(ParameterLayout.of(nn.ParameterList(map(torch.ones, shapes))), 1)

    def merge(anchor: Tensor, weights: Tensor) -> Tensor:
        answer = partial_merge.encode_answer(anchor, part, weights, PartialFormat(32, 3), {})
        merged, _ = partial_merge.merged_weights(anchor, part, answer)
        change = partial_merge.advance_anchor(anchor, part, merged, answer)
        return torch.cat([anchor, change]).cpu()

    vectors = torch.randn(2, part.numel)
    vectors[:, : 70 * 90 : 3] = 0  # a mask that is searched for, and one that is listed
    vectors[:, -200:-90] = 1
    with sanitized() as sanitizer:
        on_device = merge(*vectors.to("toy"))
    assert not sanitizer.races
    assert torch.equal(on_device, merge(*vectors))


@pytest.mark.parametrize("default_dtype", [torch.float32, torch.float16, torch.float64])
def test_a_device_that_flushes_tiny_numbers_is_refused(
    default_dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    method, parameters = build_method(RECOMMENDED, {}), torch.zeros(3, device="toy")
    request.addfinalizer(partial(torch.set_default_dtype, torch.float32))
    torch.set_default_dtype(default_dtype)
    prepare_kernels(method, parameters, 3)

    def flushing(base: Tensor, merged: Tensor, step: Tensor) -> None:
        torch.sub(base, step, out=merged)
        if not merged.is_cpu:
            merged.mul_(merged.abs() >= torch.finfo(merged.dtype).tiny)

    monkeypatch.setitem(partial_merge._PASSES, "subtract", flushing)
    with pytest.raises(ConfigError, match=r"toy:0 decodes an update to other bits.*state_on"):
        prepare_kernels(method, parameters, 3)


def rooms_on(device: torch.device) -> tuple[int | None, int]:
    """Return the bytes that a state could take on the device, and those for passing copies."""
    return runtime_memory.free_bytes(device)[device.type], devices.spare_bytes(device)


def test_a_devices_room_ends_at_the_programs_own_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    device = torch.device("toy", 0)
    monkeypatch.setattr(Module, "mem_get_info", lambda *_: (900, 1000))
    monkeypatch.setattr(Module, "memory_reserved", lambda *_: 100)
    monkeypatch.setattr(Module, "max_memory_reserved", lambda *_: 130)
    with sanitized():
        assert rooms_on(device) == (900, 870)
        monkeypatch.setattr(Module, "get_per_process_memory_fraction", lambda *_: 0.25)
        assert rooms_on(device) == (150, 120)


def test_an_allocator_without_statistics_has_no_room_to_spare(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    device = torch.device("toy", 0)
    monkeypatch.setattr(Module, "get_allocator_backend", lambda _: "pluggable")
    for name in "memory_reserved", "max_memory_reserved", "get_per_process_memory_fraction":
        monkeypatch.delattr(Module, name)
    with sanitized():
        assert rooms_on(device) == (Module.free_bytes, 0)


@pytest.mark.parametrize(("free_copies", "is_staged"), [(6, True), (5.9, False)])
def test_a_checkpoints_copy_leaves_a_device_with_room_only_later(
    free_copies: float, is_staged: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    values = torch.arange(100_000.0)
    monkeypatch.setattr(Module, "free_bytes", free_copies * values.nbytes)
    copies = HostCopies()
    with sanitized() as sanitizer:
        state = {"moment": values.to("toy"), "counter": torch.tensor(7)}
        crossings.clear()
        copied = copies.of(state, staging_workers=2)
        assert sum(crossings) == (0 if is_staged else values.nbytes)
        for tensor in state.values():  # the training goes on
            tensor.zero_()
        copies.finish()
    assert not sanitizer.races and sum(crossings) == values.nbytes
    assert torch.equal(copied["moment"], values) and copied["counter"] == 7


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(("room_values", "num_lent"), [(10**6, 3), (1600, 1), (0, 0)])
def test_a_turns_copies_use_the_room_that_the_steps_leave(
    dtype: torch.dtype, room_values: int, num_lent: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Module, "free_bytes", 1 << 40)
    monkeypatch.setattr(Module, "returned_bytes", (1 << 40) - 4 * 4 * room_values)
    monkeypatch.setattr("gossamer.training.device_room._SPARE_BYTES_LEAST", 0)
    with sanitized() as sanitizer:
        check_writes_and_copies(vectors(dtype).to("toy"))
        with looping(vectors(dtype).to("toy")) as network:
            reads = [[FIRST], [SECOND], [THIRD]]
            assert all(copy.is_cpu for copy in network.take(Turn(reads=reads, limit=2)))
            for _ in range(2):  # the first copies' room is free again
                copies = network.take(Turn(reads=reads))
                assert sum(not copy.is_cpu for copy in copies) == num_lent
                assert levels(copies) == [2, 3, 4]
                del copies
                network.take(Turn(limit=1, writes=added(-1, FIRST, SECOND, THIRD)))
                gc.collect()  # the device's own code has cycles
    assert not sanitizer.races


def run_out_of_memory(*_: object, **__: object) -> Tensor:
    raise torch.OutOfMemoryError


def test_a_room_that_another_process_has_taken_is_not_asked_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with sanitized():
        room = DeviceRoom(torch.device("toy", 0))
        assert room.lend(100, torch.float32) is not None
        with monkeypatch.context() as full:
            full.setattr(torch, "empty", run_out_of_memory)
            assert room.lend(100, torch.float32) is None
        assert room.lend(100, torch.float32) is None


def test_a_checkpoint_that_finds_no_room_is_copied_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    values = torch.arange(1000.0)
    with sanitized():
        state = {"moment": values.to("toy")}
        monkeypatch.setattr(type(state["moment"]), "clone", run_out_of_memory, raising=False)
        copied = HostCopies().of(state, staging_workers=1)
    assert torch.equal(copied["moment"], values)


def test_each_lack_of_memory_leaves_more_of_the_device(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(MARK_VARIABLE, str(tmp_path / "of-a-rank" / "mark"))

    def use() -> tuple[bool, bool]:
        model = Deep().build().to("toy")
        joined = gm.join("127.0.0.1:1", method=gm.DiLoCo(), model=model)
        values = joined.given.program.values
        with sanitized():
            return values.may_move, values.may_stream

    note_full_device(error := torch.OutOfMemoryError(), "device", is_resident=True)
    assert use() == (True, True) and 'state_on="host"' in error.__notes__[0]
    note_full_device(torch.OutOfMemoryError(), "auto", is_resident=True)
    assert use() == (False, True)
    note_full_device(torch.OutOfMemoryError(), "auto", is_resident=False)
    assert use() == (False, False)
    joined = gm.join(
        "127.0.0.1:1", method=gm.DiLoCo(), model=Deep().build().to("toy"), state_on="device"
    )
    assert joined.given.program.values.device.type == "toy"


def test_a_copy_has_the_update_that_found_no_room(monkeypatch: pytest.MonkeyPatch) -> None:
    """The update's exact values reach the host's vector only after the turn has been queued."""
    monkeypatch.setattr("gossamer.training.device_room._SPARE_BYTES_LEAST", 0)
    lend, asked = DeviceRoom.lend, []

    def all_but_the_first(*given: Any) -> Tensor | None:
        asked.append(given)
        return lend(*given) if len(asked) > 1 else None

    monkeypatch.setattr(DeviceRoom, "lend", all_but_the_first)
    with sanitized() as sanitizer:
        check_writes_and_copies(vectors().to("toy"))
    assert len(asked) > 1 and not sanitizer.races


def test_a_pinned_vector_has_its_slices_new_values_at_once() -> None:
    with sanitized() as sanitizer:
        vector = torch.zeros(6).pin_memory()
        slices = slice(0, 2), slice(4, 5)
        with slices_on(torch.device("toy", 0), vector, slices, writes=True) as (copy,):
            copy.add_(1)
        assert vector.tolist() == [1, 1, 0, 0, 1, 0]
    assert not sanitizer.races


@pytest.mark.parametrize("form", [None, PartialFormat(32, 3)])
def test_a_merge_that_streams_through_a_device_has_the_bits_of_the_cpu(form) -> None:
    layout = ParameterLayout.of(nn.ParameterList(map(torch.ones, [(70, 90), (80, 70)] * 3)))
    part = equal_fragments(layout, 2)[1]
    start, trained = torch.randn(layout.numel), torch.randn(part.numel)

    def merge(weights: Tensor, room: DeviceRoom | None) -> list[Tensor]:
        anchor = start.clone()
        if form is None:
            answer = answers.encode_answer(anchor, part.slices, weights, "ternary")
            merged, total = answers.merged_weights(anchor, part.slices, answer, "ternary", room)
            change = answers.advance_anchor(anchor, part.slices, merged, answer, "ternary")
        else:
            answer = partial_merge.encode_answer(anchor, part, weights, form, {})
            merged, total = partial_merge.merged_weights(anchor, part, answer, room)
            change = partial_merge.advance_anchor(anchor, part, merged, answer)
        assert answer.is_cpu and change.device == weights.device
        return [answer, anchor, change.cpu(), torch.tensor(total % 2**63)]

    with sanitized() as sanitizer:
        room = DeviceRoom(torch.device("toy", 0))
        streamed = room.run(lambda: merge(trained.to("toy"), room))
    assert not sanitizer.races and not torch.equal(streamed[1], start)
    assert all(map(torch.equal, streamed, merge(trained, None), strict=True))


@pytest.mark.parametrize("with_room", [(0,), (1,), (0, 1)])
def test_each_rank_with_room_streams_its_part_of_a_partial_merge(
    with_room: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    shapes = [(70, 90), (80, 70), (80, 70), (50,), (70, 90)]
    layout = ParameterLayout.of(nn.ParameterList(map(torch.ones, shapes)))
    (part,) = equal_fragments(layout, 1)
    start, trained = torch.randn(2, layout.numel, generator=torch_stream(0, "ranks"))
    start[:6300:3] = trained[:6300:3] = 0  # a mask that needs the weights
    devices, decode = [], TileBatch.decode

    def noting(batch: TileBatch, *given: Any) -> Tensor:
        devices.append(batch.body.device.type)
        return decode(batch, *given)

    def merge(anchor: Tensor, weights: Tensor) -> list[object]:
        answer = partial_merge.encode_answer(anchor, part, weights, PartialFormat(32, 3), {})
        update = partial_merge.encode_answer(weights, part, anchor, PartialFormat(32, 3), {})
        merged, total = partial_merge.merged_weights(anchor, part, update)
        change = partial_merge.advance_anchor(anchor, part, merged, answer)
        return [total, *(gathered(each).tolist() for each in (answer, change, anchor))]

    expected = merge(start.clone(), trained)
    monkeypatch.setattr(TileBatch, "decode", noting)
    with sanitized() as sanitizer, shard_groups(2) as groups:
        for rank in with_room:
            groups[rank].kept[OF_RANK] = DeviceRoom(torch.device("toy", 0))
        assert merge(*(sharded(groups[0], each.clone()) for each in (start, trained))) == expected
    assert not sanitizer.races
    assert set(devices) == ({"toy"} if len(with_room) == 2 else {"toy", "cpu"})
