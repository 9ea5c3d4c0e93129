"""Host memory under `gm.join`: forks keep none of the worker's, and frozen bases are not copied."""

import ctypes
import mmap
import multiprocessing
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn

import gossamer as gm
from gossamer.cluster.model.writing import save_model
from gossamer.comm.state import state_tensors
from gossamer.core.tensors.host_memory import return_unused_memory
from gossamer.methods import METHODS
from gossamer.program.ranks.site import ALONE, Site
from gossamer.program.state.models import tensors_to_save
from gossamer.program.state.optimizer import UserOptimizer
from gossamer.program.state.parameters import UserParameters
from gossamer.training.layout import copy_of
from harnesses.joining import coordinator_and_syncers
from harnesses.thread_sites import thread_sites
from harnesses.tiers import scheduled

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="pages are dropped on Linux only"),
    pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning"),
]
NUMEL = 600_000


def resident_share(tensor: Tensor) -> float:
    pages = (ctypes.c_ubyte * (tensor.nbytes // mmap.PAGESIZE))()
    start = ctypes.c_void_p(tensor.data_ptr() // mmap.PAGESIZE * mmap.PAGESIZE)
    assert not ctypes.CDLL(None).mincore(start, ctypes.c_size_t(len(pages) * mmap.PAGESIZE), pages)
    return sum(page & 1 for page in pages) / len(pages)


def in_fork(work: Callable[[], Any]) -> Any:
    here, there = multiprocessing.Pipe(duplex=False)
    child = multiprocessing.get_context("fork").Process(target=lambda: there.send(work()))
    child.start()
    there.close()
    with here:
        result = here.recv()
    child.join()
    assert child.exitcode == 0
    return result


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.parametrize(
    ("name", "dtype"),
    [
        ("factored_gossip", torch.bfloat16),
        ("decoupled_diloco", torch.float32),
        *scheduled(
            ("diloco", torch.float32), ("gasloc", torch.bfloat16), ("local_mixvr", torch.float32)
        ),
    ],
)
def test_a_fork_has_the_users_tensors_and_no_page_of_the_workers(
    name: str, dtype: torch.dtype, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    states, init = [], METHODS[name].init
    monkeypatch.setattr(METHODS[name], "init", lambda *a: states.append(init(*a)) or states[-1])
    method = METHODS[name](inner_steps=2)
    model = nn.ParameterList(torch.ones(NUMEL, dtype=dtype) for _ in range(2))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)

    def backward() -> float:
        for own in model:
            own.grad = torch.ones_like(own)
        return 1.0

    with (
        coordinator_and_syncers(tmp_path, method, workers=1, rounds=1) as address,
        gm.join(address, method=method, model=model, optimizer=optimizer) as run,
        ThreadPoolExecutor(1) as thread,
    ):
        freed = list(thread.map(copy_of, [torch.ones(NUMEL)] * 2))  # as payloads that have arrived
        other = torch.optim.SGD([weight := torch.ones(NUMEL)], momentum=0.9)
        UserOptimizer(other).load_state_tensors({"0.momentum_buffer": freed.pop()}, copy=False)
        users = [*model, other.state[weight]["momentum_buffer"], copy_of(weight)]
        ours = [own for state in states for own in state_tensors(state).values()]
        ours = [own for own in ours if own.is_cpu and own.numel() >= NUMEL]
        assert ours
        ours += [run.engine.values.flat] * run.engine.proxy.copies_parameters

        def look() -> tuple[float, bool]:
            torch.set_num_threads(1)
            held = max(map(resident_share, (*ours, freed.pop())))
            return held, all(bool((own == 1).all()) for own in (*users, copy_of(weight)))

        assert in_fork(look) == (pytest.approx(0, abs=0.01), True)
        assert (freed[0] == 1).all()
        while not run.over:
            run.step(
                backward if method.makes_own_steps else optimizer.step(backward), num_samples=1
            )
    assert in_fork(lambda: resident_share(freed[0])) == 1


def test_no_rank_copies_a_model_before_the_run_is_entered() -> None:
    def shares(site: Site) -> tuple[float, float]:
        with closing(site):
            model = nn.ParameterList([torch.ones(2 * NUMEL, dtype=torch.bfloat16)])
            values = UserParameters(model, None, site)
            before = resident_share(values.flat)
            values.read()
            site.barrier()
            return before, resident_share(values.flat)

    return_unused_memory()
    with ThreadPoolExecutor(2) as two:
        assert list(two.map(shares, thread_sites(2))) == [(0, 1)] * 2


@pytest.mark.slow
@pytest.mark.parametrize("how", ["get_peft_model", "add_adapter", "inject_adapter_in_model"])
def test_the_base_below_adapters_is_not_fetched(how: str, tmp_path: Path) -> None:
    peft, transformers = map(pytest.importorskip, ("peft", "transformers"))
    sizes = {"hidden_size": 8, "intermediate_size": 8, "vocab_size": 8}
    config = transformers.LlamaConfig(num_hidden_layers=1, num_attention_heads=2, **sizes)
    model = transformers.LlamaForCausalLM(config)
    lora = peft.LoraConfig(r=2, target_modules=["q_proj"], modules_to_save=["down_proj"])
    if how == "add_adapter":
        model.add_adapter(lora)
    else:
        model = getattr(peft, how)(model=model, peft_config=lora)
    state = UserParameters(model, None, ALONE).state_dict(tensors_to_save(model))
    assert not any("k_proj" in name for name in state)
    save_model(tmp_path / "ours", model, state)
    saved = load_file(tmp_path / "ours/adapter_model.safetensors")
    prefix = "" if how == "get_peft_model" else "base_model.model."
    adapters = peft.get_peft_model_state_dict(model)
    torch.testing.assert_close(saved, {prefix + name: adapters[name] for name in adapters})
