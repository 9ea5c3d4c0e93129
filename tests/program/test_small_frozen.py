"""Small frozen tensors that sites have drawn at random come from one site, as under DDP."""

import copy
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file, save_file
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard

import gossamer as gm
from gossamer.cluster.model.adapters import not_in_base_files
from gossamer.errors import ConfigError
from gossamer.program.ending.saving import save_user_model
from gossamer.program.state.models import tensors_to_save
from gossamer.runtime.identity import description
from gossamer.runtime.identity.description import likely_to_differ, small_differences
from harnesses.engines import engine_of
from harnesses.joining import PATIENCE_S, coordinator_and_syncers, with_syncers
from harnesses.notices import Notices

LOCAL_SGD = gm.LocalSGD(inner_steps=2)
COPY = "head.original_module.weight"


def classifier(*, head: float, base: float = 1.0) -> nn.Module:
    """A frozen base of 400 values, a trained head of 20, and PEFT's frozen copy of that."""
    layers = {"original_module": nn.Linear(20, 1, bias=False), "trained": nn.Linear(20, 1, False)}
    model = nn.ModuleDict({"base": nn.Linear(20, 20, bias=False), "head": nn.ModuleDict(layers)})
    for name, value in (("base.weight", base), (COPY, head)):
        nn.init.constant_(model.get_parameter(name).requires_grad_(False), value)
    return model


def about(model: nn.Module) -> dict[str, Any]:
    return engine_of(model).values.about()


def train(folder: Path, method: Any, models: list[nn.Module], rounds: int) -> list[float]:
    """Run a site for each model; return the value in each one's frozen copy at the end."""

    def site(worker: int) -> float:
        model = models[worker]
        with gm.join(address, method=method, model=model, worker=worker, folder=folder) as run:
            while run.step():
                pass
        assert run.rounds_completed == rounds
        return model.get_parameter(COPY).unique().item()

    count = len(models)
    with (
        ThreadPoolExecutor(count) as threads,
        # Steps that take no time end before the syncer has started, and wait a deadline for it.
        with_syncers(folder, method, count, rounds, deadline_s=120.0) as (address, _),
    ):
        return list(threads.map(site, range(count), timeout=PATIENCE_S))


def test_only_a_small_part_of_a_model_may_differ(monkeypatch: pytest.MonkeyPatch) -> None:
    own = about(classifier(head=1))
    assert small_differences(about(classifier(head=2)), own, 20) == [COPY]
    assert small_differences(about(classifier(head=1).bfloat16()), own, 20) == []
    assert small_differences(about(classifier(head=2, base=2)), own, 20) == []
    assert small_differences({"values": None}, own, 20) == []
    monkeypatch.setattr(description, "VALUES_MAX", 19)
    assert small_differences(about(classifier(head=2)), own, 20) == []


def test_a_lone_site_keeps_pefts_copies_or_a_small_frozen_part() -> None:
    own = about(classifier(head=1))
    assert likely_to_differ(own, 20) == [COPY]
    assert likely_to_differ(own, 4000) == ["base.weight", COPY]


@pytest.mark.standard("local_sgd")
@pytest.mark.extended
@pytest.mark.parametrize("method", [LOCAL_SGD, gm.DecoupledDiLoCo()], ids=lambda m: m.name)
def test_all_sites_have_the_first_ones_values_also_after_a_resume(
    method: Any, notices: Notices, tmp_path: Path
) -> None:
    first = [classifier(head=value) for value in (1, 2, 3)]
    assert train(tmp_path, method, first, rounds=2) == [1, 1, 1]
    assert {*notices.codes} & {"frozen_replaced", "state_not_averaged"} == {"frozen_replaced"}
    assert all(COPY in text and "worker 0" in text for text in notices.texts("frozen_replaced"))
    restarted = [classifier(head=value) for value in (4, 5, 6)]
    assert train(tmp_path, method, restarted, rounds=4) == [1, 1, 1]


@pytest.mark.extended
def test_a_new_ema_takes_the_replaced_values_and_keeps_its_other_frozen_ones(
    tmp_path: Path,
) -> None:
    def site(worker: int) -> tuple[float, float]:
        model = classifier(head=1 + worker, base=1 / 3)
        ema = copy.deepcopy(model)
        model["base"].bfloat16()  # the EMA's copy has more digits
        with gm.join(address, method=LOCAL_SGD, model=model, ema=ema, worker=worker) as run:
            while run.step():
                pass
        return ema.get_parameter(COPY).unique().item(), ema["base"].weight.unique().item()

    with (
        ThreadPoolExecutor(2) as threads,
        coordinator_and_syncers(tmp_path, LOCAL_SGD, workers=2, rounds=2) as address,
    ):
        assert list(threads.map(site, range(2))) == [(1, pytest.approx(1 / 3))] * 2


@pytest.mark.extended
def test_a_site_that_is_added_to_a_lone_one_takes_its_values(tmp_path: Path) -> None:
    assert train(tmp_path, LOCAL_SGD, [classifier(head=1)], rounds=2) == [1]
    restarted = [classifier(head=2), classifier(head=3)]
    assert train(tmp_path, LOCAL_SGD, restarted, rounds=8) == [1, 1]


@pytest.mark.extended
def test_another_base_is_refused(notices: Notices, tmp_path: Path) -> None:
    models = [classifier(head=1), classifier(head=2, base=2)]
    with pytest.raises(ConfigError, match=r"another model: frozen parameter 'base\.weight'"):
        train(tmp_path, LOCAL_SGD, models, rounds=2)
    assert "frozen_replaced" not in notices.codes


SHARDED_SITE = """
import os, sys, torch, torch.distributed as dist, gossamer as gm
from torch.distributed.fsdp import fully_shard
address, store, worker = *sys.argv[1:3], int(sys.argv[3])
child = os.fork()
dist.init_process_group("gloo", f"file://{store}", rank=int(not child), world_size=2)
tensors = dict(trained=torch.zeros(400, 2), drawn=torch.arange(8.0) + worker)
model = torch.nn.ParameterDict(tensors)
model["drawn"].requires_grad_(False)
model = fully_shard(torch.nn.Sequential(model))
given = dict(model=model, worker=worker, site=dist.group.WORLD)
with gm.join(address, method=gm.LocalSGD(inner_steps=2), **given) as run:
    while run.step():
        pass
assert model[0]["drawn"].full_tensor().tolist() == list(range(8))
os._exit(bool(child and os.wait()[1]))
"""


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.usefixtures("warm_python")
def test_sites_of_several_ranks_send_and_take_sharded_values(tmp_path: Path) -> None:
    def site(worker: int) -> None:
        arguments = [address, str(tmp_path / f"store-{worker}"), str(worker)]
        command = [sys.executable, "-c", SHARDED_SITE, *arguments]
        subprocess.run(command, check=True, timeout=PATIENCE_S)

    with (
        ThreadPoolExecutor(2) as threads,
        coordinator_and_syncers(tmp_path, LOCAL_SGD, workers=2, rounds=2) as address,
    ):
        list(threads.map(site, range(2)))


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore")
def test_an_adapter_brings_along_what_its_sites_have_drawn_at_random(tmp_path: Path) -> None:
    import peft  # here, as the other tests need none of these libraries

    from harnesses.architectures import build

    def base(seed: int) -> Any:
        model = build("bert")
        nn.init.normal_(model.classifier.weight, generator=torch.Generator().manual_seed(seed))
        return model

    def site(worker: int) -> None:
        with gm.join(address, model=models[worker], worker=worker, folder=tmp_path) as run:
            while run.step():
                pass

    adapter = {"r": 2, "target_modules": ["value"]}
    models = [peft.get_peft_model(base(seed), peft.LoraConfig(**adapter)) for seed in (1, 2)]
    with (
        ThreadPoolExecutor(2) as threads,
        coordinator_and_syncers(tmp_path, LOCAL_SGD, workers=2, rounds=2) as address,
    ):
        list(threads.map(site, range(2), timeout=PATIENCE_S))
    for worker in range(2):
        loaded = peft.PeftModel.from_pretrained(base(3), tmp_path / f"worker-00{worker}/model")
        assert loaded.classifier.weight.equal(base(1).classifier.weight)


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore")
def test_an_adapter_brings_along_what_the_files_of_its_base_lack(tmp_path: Path) -> None:
    import peft
    import transformers

    from harnesses.architectures import build

    def base(seed: int) -> Any:
        torch.manual_seed(seed)
        return transformers.BertModel.from_pretrained(tmp_path / "base")

    config = build("bert").config
    transformers.BertModel(config, add_pooling_layer=False).save_pretrained(tmp_path / "base")
    model = peft.get_peft_model(base(1), peft.LoraConfig(r=2, target_modules=["value"]))
    save_user_model(tmp_path / "model", model, tensors_to_save(model))
    stored = load_file(tmp_path / "model/adapter_model.safetensors")
    assert all("lora_" in name or "pooler" in name for name in stored)
    loaded = peft.PeftModel.from_pretrained(base(2), tmp_path / "model")
    torch.testing.assert_close(loaded.state_dict(), model.state_dict(), rtol=0, atol=0)


@pytest.fixture
def one_rank(tmp_path: Path) -> Iterator[DeviceMesh]:
    dist.init_process_group("gloo", f"file://{tmp_path}/store", rank=0, world_size=1)
    yield init_device_mesh("cpu", (1,))
    dist.destroy_process_group()


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("name", ["bert", "vit", "mixtral"])
def test_the_files_of_a_sharded_base_show_what_they_lack(
    tmp_path: Path, one_rank: DeviceMesh, name: str
) -> None:
    """The files have a prefix, other names, or experts that the loader fuses."""
    import peft
    import transformers

    from harnesses.architectures import build

    build(name).save_pretrained(tmp_path / "base")
    path = tmp_path / "base/model.safetensors"
    stored = {key: own for key, own in load_file(path).items() if "pooler" not in key}
    save_file(stored, path, {"format": "pt"})
    base, report = transformers.AutoModel.from_pretrained(path.parent, output_loading_info=True)
    target = next(key for key, own in base.named_modules() if isinstance(own, nn.Linear))
    model = peft.get_peft_model(base, peft.LoraConfig(r=2, target_modules=[target]))
    fully_shard(model, mesh=one_rank)
    lacked = {key.removeprefix("base_model.model.") for key in not_in_base_files(model)}
    assert lacked == set(report["missing_keys"]) and bool(lacked) == (name != "mixtral")
