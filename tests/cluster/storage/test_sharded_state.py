"""Checkpoints, donations and final models of sites: the bytes of one process, from any ranks."""

import json
import logging
import threading
import zlib
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from gossamer.cluster.checkpoints import host_copies, tensor_file
from gossamer.cluster.checkpoints.checkpoint import Snapshot
from gossamer.cluster.checkpoints.host_copies import HostCopies
from gossamer.cluster.checkpoints.tensor_file import CLOSES, TemporaryTensors
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.model import writing
from gossamer.cluster.model.results import read_final, write_final
from gossamer.cluster.process.trainer import ProcessProgress
from gossamer.comm.manifest import Item, Writing, parts_of, round_as_sent_
from gossamer.comm.state import check_state, state_tensors
from gossamer.core.files.run_files import FINAL
from gossamer.core.process.heartbeat import beat, listening
from gossamer.errors import ConfigError, EncodingError
from gossamer.methods.diloco import DiLoCoState
from gossamer.runtime.transfer.donor import digest
from gossamer.runtime.transfer.fetch import digests_of
from gossamer.training.layout import ParameterLayout, Slot
from gossamer.training.replica import Replica
from gossamer.training.sharding import Placement, ShardedTensor, ShardGroup, gathered, placed
from gossamer.training.sharding import group as group_module
from gossamer.training.sharding.crc import crc32
from gossamer.training.sharding.tensor import _own_bytes
from harnesses.shard_groups import shard_groups, sharded

SHAPES = {"embedding": (51, 50), "bias": (2,), "head": (7, 401)}
SIZES = [2550, 2, 2807]
Sites = dict[int, list[ShardGroup]]


@pytest.fixture(scope="module")
def sites() -> Iterator[Sites]:
    with shard_groups(2) as two, shard_groups(3) as three:
        yield {2: two, 3: three}


def by_rows(group: ShardGroup | None, values: Tensor) -> Tensor:
    if group is None:
        return values
    return placed(group, values, Placement.by_rows(values.shape, group.size))


class Moments:
    """An optimizer that only keeps what it is given."""

    def __init__(self, tensors: dict[str, Tensor]) -> None:
        self.tensors = tensors

    def step(self, learning_rate: float) -> None:
        raise NotImplementedError

    def state_tensors(self) -> dict[str, Tensor]:
        return self.tensors

    def load_state_tensors(self, tensors: dict[str, Tensor], *, copy: bool = True) -> None:
        self.tensors = tensors


def worker_of(group: ShardGroup | None, seed: int) -> tuple[Replica, DiLoCoState]:
    """Random values that depend on the seed alone; seed 0 has no moments and no residual yet."""
    random = partial(torch.randn, generator=torch.Generator().manual_seed(seed))

    def vector() -> Tensor:
        values = random(sum(SIZES))
        return values if group is None else sharded(group, values, SIZES[:-1])

    offsets = (0, SIZES[0], sum(SIZES[:2]))
    slots = zip(SHAPES.items(), offsets, strict=True)
    layout = ParameterLayout(tuple(Slot(*s, at, torch.float32, decay=True) for s, at in slots))
    moments = {f"{n}.exp_avg": by_rows(group, random(s).bfloat16()) for n, s in SHAPES.items()}
    optimizer = Moments({**moments, "head.step": torch.tensor(7.0)} if seed else {})
    replica = Replica(0, layout, vector(), random(3), torch.tensor([seed]), optimizer)
    state = DiLoCoState(anchor=replica.parameters.clone(), momentum=vector(), rounds_completed=1)
    state.residuals = {"outer": vector()} if seed else {}
    return replica, state


def assert_equal(first: dict[str, Tensor], second: dict[str, Tensor]) -> None:
    assert first.keys() == second.keys()
    for name, tensor in first.items():
        assert tensor.dtype == second[name].dtype
        assert torch.equal(gathered(tensor), gathered(second[name])), name


@pytest.fixture
def gathers(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The bytes of each tensor that moves between the ranks, or through rank 0."""
    sizes, move, call = [], group_module.move_values, ShardGroup.call

    def counted(backend: Any, tag: int, source: Any, target: Any) -> None:
        if backend.rank() == 0:
            sizes.append(source.placement.numel * source.local.element_size())
        move(backend, tag, source, target)

    def counted_call(group: ShardGroup, function: Any, *args: Any) -> Any:
        if function is _own_bytes:
            sizes.append(args[0].nbytes)
        return call(group, function, *args)

    monkeypatch.setattr(group_module, "move_values", counted)
    monkeypatch.setattr(ShardGroup, "call", counted_call)
    return sizes


# -------------------------------------------------------------------------------------- files


def test_ranks_write_the_files_of_one_process_and_any_number_reads_them(
    tmp_path: Path, sites: Sites, gathers: list[int]
) -> None:
    plain = WorkerCheckpoints(tmp_path / "one").save(*worker_of(None, 1))
    replica, state = worker_of(sites[3][0], 1)
    loaded, blank = worker_of(sites[2][0], 0)
    gathers.clear()
    snapshot, checkpoints = Snapshot.at_boundary(replica, state, ()), WorkerCheckpoints(tmp_path)
    copy = snapshot._replace(tensors=HostCopies().of(snapshot.tensors))
    state.momentum.zero_()  # as training goes on
    folder = checkpoints.write(copy)
    write_final(tmp_path, replica)
    state_of_two = checkpoints.load(1, loaded, blank)
    assert gathers == []
    for name in ("worker.safetensors", "state.json"):
        assert (folder / name).read_bytes() == (plain / name).read_bytes()
    expected = load_file(plain / "worker.safetensors")
    tensors = Snapshot.of_worker(loaded, state_of_two).tensors
    assert_equal(tensors, expected)
    large = [tensor for tensor in tensors.values() if tensor.numel() > 2500]
    assert len(large) == 6 and all(isinstance(tensor, ShardedTensor) for tensor in large)
    joiner, _ = worker_of(sites[2][0], 0)
    assert checkpoints.load_moments(joiner) == 1
    read_final(tmp_path / FINAL, joiner)
    tensors = Snapshot.of_worker(joiner, state_of_two).tensors
    assert_equal(tensors, expected)
    assert isinstance(tensors["moments.head.exp_avg"], ShardedTensor)


def test_a_rank_that_does_not_see_the_folder_is_relayed_in_pieces(
    tmp_path: Path,
    sites: Sites,
    gathers: list[int],
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """On its machine an old file has the same name."""
    stale = tmp_path / "stale"
    stale.write_bytes(b"of an earlier run")
    for function in (tensor_file._identity, tensor_file._write_own, tensor_file._read_own):

        def elsewhere(group: ShardGroup, name: str, *args: Any, work: Any = function) -> Any:
            return work(group, str(stale) if group.rank == 1 else name, *args)

        monkeypatch.setitem(group_module._FUNCTIONS, group_module._name_of(function), elsewhere)
    monkeypatch.setattr(tensor_file, "PIECE_BYTES", 1000)
    tensor_file._warn_of_relay.cache_clear()
    plain = WorkerCheckpoints(tmp_path / "one").save(*worker_of(None, 1))
    saved, (loaded, blank) = worker_of(sites[3][0], 1), worker_of(sites[3][0], 0)
    gathers.clear()
    with caplog.at_level(logging.WARNING):
        folder = WorkerCheckpoints(tmp_path).save(*saved)
        state = WorkerCheckpoints(tmp_path).load(1, loaded, blank)
    assert max(gathers) == 1000 and stale.read_bytes() == b"of an earlier run"
    assert caplog.text.count("rank 1 of this site cannot open") == 1
    assert (folder / "state.json").read_bytes() == (plain / "state.json").read_bytes()
    assert_equal(Snapshot.of_worker(loaded, state).tensors, load_file(plain / "worker.safetensors"))


def test_a_full_disk_on_one_rank_leaves_no_checkpoint(
    tmp_path: Path, sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(group: ShardGroup, *args: Any) -> int:
        if group.rank == 2:
            raise OSError(28, "No space left on device")
        return tensor_file._write_own(group, *args)

    name = group_module._name_of(tensor_file._write_own)
    monkeypatch.setitem(group_module._FUNCTIONS, name, write)
    with pytest.raises(OSError, match=r"cannot write checkpoint .* No space .* rank 2"):
        WorkerCheckpoints(tmp_path).save(*worker_of(sites[3][0], 1))
    assert list(tmp_path.glob("*round*")) == []


def test_only_the_progress_of_ranks_is_a_heartbeat(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Waiting for a rank whose disk stands still would otherwise look like progress."""
    disk, progress = threading.Event(), ProcessProgress()

    def write(group: ShardGroup) -> None:
        disk.wait()
        beat()

    monkeypatch.setitem(group_module._FUNCTIONS, group_module._name_of(write), write)
    job = sites[2][0].start(write)
    with progress.working("saving"):
        before = progress.counter
        assert job.poll() is None and progress.counter == before
        disk.set()
    beats: list[None] = []
    with listening(lambda: beats.append(None)):
        job.result()
    assert beats


def test_the_copies_of_all_ranks_on_a_machine_count(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    tensors, copies = {"values": sharded(sites[3][0], torch.ones(3000))}, HostCopies()
    monkeypatch.setattr(host_copies, "free_host_bytes", lambda: 24_000)
    assert copies.shortage(tensors, workers_here=1) is None
    assert copies.shortage(tensors, workers_here=2) == (24_000, 24_000)
    copy = copies.of(tensors)
    monkeypatch.setattr(host_copies, "free_host_bytes", lambda: 12_000)  # the copy has the rest
    assert copies.shortage(tensors, workers_here=1) is None
    assert copies.of(tensors)["values"] is copy["values"]


def test_a_state_that_is_a_view_of_sharded_parameters_is_refused(sites: Sites) -> None:
    replica, state = worker_of(sites[2][0], 1)
    assert check_state(state, replica) is state
    with pytest.raises(ConfigError, match="anchor is the replica's own memory"):
        check_state(replace(state, anchor=replica.parameters[:]), replica)


# ---------------------------------------------------------------------------------- donations


@pytest.mark.extended
@pytest.mark.parametrize("writing", ["exact", "fp24", "bf16", "log8"])
def test_parts_have_the_same_bytes_with_any_number_of_ranks(
    tmp_path: Path, sites: Sites, monkeypatch: pytest.MonkeyPatch, writing: Writing
) -> None:
    monkeypatch.setattr("gossamer.comm.manifest.PART_VALUES", 2000)
    three, two = sites[3][0], sites[2][0]
    plain = {f"moments.{name}.exp_avg": torch.randn(shape) for name, shape in SHAPES.items()}
    mixed = {n: by_rows(three, t) if t.numel() > 2 else t for n, t in plain.items()}
    parts = parts_of([Item.of(n, t, {"*": writing}) for n, t in plain.items()], sum(SIZES))
    kept = TemporaryTensors(tmp_path, [partial(part.of, mixed) for part in parts])
    results = [{n: by_rows(g, t * 0) for n, t in plain.items()} for g in (None, None, two, three)]
    for part, read in zip(parts, kept.reads(), strict=True):
        expected, payload = part.of(plain), read()
        assert isinstance(payload, ShardedTensor) and torch.equal(gathered(payload), expected)
        assert crc32(payload) == zlib.crc32(expected.view(torch.uint8).numpy().data)
        for given, result in zip((expected, payload) * 2, results, strict=True):
            part.put(given, result)
    for result in results[1:]:
        assert_equal(result, results[0])
    if writing in ("fp24", "bf16"):
        for tensor in mixed.values():
            round_as_sent_(tensor.view(-1), writing)
        assert_equal(mixed, results[0])
    assert all(group.kept for group in sites[3])
    del kept, read
    CLOSES.wait()
    assert not any(group.kept for group in sites[3])


@pytest.mark.parametrize("writing", ["fp24", "log8"])
def test_a_value_that_is_not_finite_on_the_last_rank_is_refused(
    sites: Sites, writing: Writing
) -> None:
    values = torch.cat([torch.ones(8), torch.tensor([float("nan")])])
    named = {"parameters": sharded(sites[3][0], values)}
    (part,) = parts_of([Item.of("parameters", values, {"*": writing})], 9)
    with pytest.raises(EncodingError, match="not finite"):
        part.put(part.of(named), named)


def test_the_digest_of_a_state_gathers_no_vector(sites: Sites, gathers: list[int]) -> None:
    expected = digest(list(state_tensors(worker_of(None, 1)[1]).values()))
    tensors = list(state_tensors(worker_of(sites[3][0], 1)[1]).values())
    gathers.clear()
    assert digest(tensors) == expected and not gathers
    tensors[0][-1:].add_(1)
    assert digest(tensors) != expected


def test_a_site_has_the_digests_of_a_single_process(sites: Sites) -> None:
    values = torch.arange(9000.0)
    pieces = [slice(0, 7), slice(7, 5000), slice(5000, 9000)]
    assert digests_of(sharded(sites[3][0], values), pieces) == digests_of(values, pieces)


# ------------------------------------------------------------------------------- final models


def test_a_model_is_written_by_its_ranks(tmp_path: Path, sites: Sites, gathers: list[int]) -> None:
    model = nn.Sequential(nn.Linear(5, 7), nn.BatchNorm1d(7))
    state = {name: by_rows(sites[3][0], value) for name, value in model.state_dict().items()}
    gathers.clear()
    writing.save_model(tmp_path / "model", model, state)
    assert gathers == []
    assert_equal(load_file(tmp_path / "model/model.safetensors"), model.state_dict())


def test_a_transformers_model_is_gathered_file_by_file(
    tmp_path: Path, sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    transformers = pytest.importorskip("transformers")
    config = transformers.LlamaConfig(
        vocab_size=40,
        hidden_size=8,
        intermediate_size=12,
        num_hidden_layers=2,
        num_attention_heads=2,
        tie_word_embeddings=True,
    )
    model = transformers.LlamaForCausalLM(config)
    state = {name: by_rows(sites[3][0], value) for name, value in model.state_dict().items()}
    monkeypatch.setattr(writing, "_FILE_BYTES_MIN", 0)
    writing.save_model(tmp_path / "model", model, state)
    index = json.loads((tmp_path / "model/model.safetensors.index.json").read_text())
    assert len(set(index["weight_map"].values())) == 4  # embedding, two layers, norm
    loaded = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    assert_equal(loaded.state_dict(), model.state_dict())


class PeftModel(nn.Module):
    """A frozen matrix with an adapter in use, and one that is not."""

    peft_config = ("default", "other")

    def __init__(self) -> None:
        super().__init__()
        self.base = nn.Linear(4, 4).requires_grad_(False)
        self.lora = nn.ParameterDict({name: torch.randn(4, 2) for name in self.peft_config})
        self.lora["other"].requires_grad_(False)

    def save_pretrained(self, save_directory: str, **more: Any) -> None:
        self.given = more["state_dict"]


def test_the_frozen_matrices_below_adapters_are_not_gathered(tmp_path: Path, sites: Sites) -> None:
    model = PeftModel()
    expected = model.state_dict()
    state = {name: by_rows(sites[2][0], value) for name, value in expected.items()}
    writing.save_model(tmp_path / "model", model, state)
    del expected["base.weight"]
    assert_equal(model.given, expected)
    assert not any(isinstance(tensor, ShardedTensor) for tensor in model.given.values())
