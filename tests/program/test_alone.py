"""A program without a launcher or address trains alone."""

import copy
import json
import os
import subprocess
import sys
import threading

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader

import gossamer as gm
from gossamer.cluster.environment import REAPER
from gossamer.program import Run

DATA = torch.linspace(-1, 1, 44).view(22, 2)


def closure_of(model, batch):
    def closure():
        model.zero_grad()
        loss = (model(batch) - 1).square().mean()
        loss.backward()
        return loss

    return closure


@pytest.mark.parametrize("by_closure", [False, True])
def test_it_ends_with_the_bits_of_plain_training(tmp_path, notices, by_closure):
    model = nn.Linear(2, 1)
    plain, memory, threads = copy.deepcopy(model), model.weight.data_ptr(), threading.enumerate()
    optimizer = torch.optim.Adam(plain.parameters(), 0.1)
    losses = [optimizer.step(closure_of(plain, batch)).item() for batch in DATA.split(5) * 4]

    optimizer, kinds = torch.optim.Adam(model.parameters(), 0.1), []
    run = gm.join(
        model=model, optimizer=optimizer, folder=tmp_path, evaluate=lambda own: own.bias.item(),
        events=lambda kind, _: kinds.append(kind), rate="1Mbit/s", method=gm.DiLoCo(inner_steps=2),
    )  # fmt: skip
    loader = run.prepare(DataLoader(DATA, batch_size=5))
    for _ in run.epochs(4):
        for batch in loader:
            run.log({"step": run.steps_completed})
            closure = closure_of(model, batch)
            run.step(closure if by_closure else optimizer.step(closure))
        with run.busy("validation", at_most="1min"):
            assert set(threading.enumerate()) <= set(threads)

    assert torch.equal(model.weight, plain.weight) and model.weight.data_ptr() == memory
    assert load_file(tmp_path / "worker-000/model/model.safetensors")["weight"].equal(plain.weight)
    summary = json.loads((tmp_path / "worker-000/summary.json").read_text())
    assert summary == run.summary and summary["samples"] == 88
    assert summary["train_loss"] == pytest.approx(sum(losses[-2:]) / 2)
    assert summary["eval_loss"] == plain.bias.item()
    assert summary["history"][-1]["logged"] == {"step": 18.5}
    assert kinds == ["boundary", "held_out"] * 10 + ["end"]
    (line,) = notices.texts("trains_alone")
    assert line.endswith("not used: method=, rate=")
    assert set(notices.codes) <= {"trains_alone", "overshoot"}  # the bias may rise
    assert (run.worker, run.num_workers, run.progress) == (0, 1, 1)
    assert [name for name in dir(Run) if name[0] != "_" and not hasattr(run, name)] == []


def test_it_ends_early_and_leaves_the_folder_of_a_run_of_sites_as_it_is(tmp_path):
    (tmp_path / "worker-000/round-000003").mkdir(parents=True)
    run = gm.join(model=nn.Linear(1, 1), folder=tmp_path, evaluate=lambda _: run.end_early() or 0)
    assert [run.step(1.0) for _ in run.steps(30)] == [True, True, False]
    assert [own.parent.name for own in tmp_path.glob("*/model")] == ["alone"]


def test_its_model_is_copied_to_a_url(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    model = nn.Linear(1, 1)
    run = gm.join(model=model, folder=f"file://{tmp_path}/far")
    for _ in run.steps(1):
        run.step()
    assert load_file("far/worker-000/model/model.safetensors")["bias"].equal(model.bias)


def test_a_program_without_a_length_or_with_an_index_needs_an_address():
    run = gm.join(model=nn.Linear(1, 1))
    for use in (run.start().finish, run.step, lambda: run.num_steps, lambda: gm.join(worker=1)):
        with pytest.raises(gm.ConfigError, match=r"^address: give"):
            use()


@pytest.mark.parametrize("name", ["GOSSAMER_WORKER", "GOSSAMER_FOLDER"])
def test_one_variable_of_a_launcher_forbids_it(monkeypatch, name):
    monkeypatch.setenv(name, "0")
    with pytest.raises(gm.ConfigError, match=f"{name} is set"):
        gm.join(model=nn.Linear(1, 1))


@pytest.mark.extended
@pytest.mark.processes
def test_a_launcher_is_seen_through_wrappers_that_drop_all_variables():
    program = [sys.executable, "-c", "import gossamer; gossamer.join()"]
    words = [sys.executable, "-m", REAPER, ".", "timeout", "100", "env", "-i", *program]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as own:
        assert "`gossamer launch` has started it" in own.stderr.read()


RANK = """
import sys, torch, torch.distributed as dist, gossamer as gm
from torch.distributed.fsdp import fully_shard
dist.init_process_group("gloo", f"file://{sys.argv[1]}/store", rank=int(sys.argv[2]), world_size=2)
for name, wrap in [("ddp", torch.nn.parallel.DistributedDataParallel), ("fsdp", fully_shard)]:
    torch.manual_seed(0)
    model = wrap(torch.nn.Linear(2, 3))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    run = gm.join(model=model, folder=f"{sys.argv[1]}/{name}", evaluate=lambda _: dist.get_rank())
    rows = torch.linspace(-1, 1, 44).view(22, 2)
    rows = rows[dist.get_rank() :: 2] if name == "fsdp" else rows  # the rank's part, or all
    loader = run.prepare(torch.utils.data.DataLoader(rows, 2))
    for epoch in run.epochs(2):
        for batch in loader:
            optimizer.zero_grad()
            (model(batch) - 1).square().mean().backward()
            optimizer.step()
            run.step()
    assert (run.summary["samples"], run.summary["eval_loss"]) == (44, 0.5)
dist.destroy_process_group()
"""


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
def test_ranks_with_ddp_or_fsdp2_train_as_one_process_with_their_whole_batch(tmp_path):
    on_cpu = os.environ | {"GLOO_SOCKET_IFNAME": "lo", "CUDA_VISIBLE_DEVICES": ""}
    words = [sys.executable, "-c", RANK, tmp_path]
    ranks = [subprocess.Popen([*words, n], stderr=subprocess.PIPE, env=on_cpu) for n in "01"]
    said = b"".join(rank.communicate()[1] for rank in ranks).decode()
    assert said.count("training alone") == 2 and "Traceback" not in said, said
    torch.manual_seed(0)
    plain = nn.Linear(2, 3)
    for batch in DATA.split(4) * 2:
        torch.optim.SGD(plain.parameters(), 0.1).step(closure_of(plain, batch))
    for name in ("ddp", "fsdp"):
        saved = load_file(tmp_path / name / "worker-000/model/model.safetensors")
        torch.testing.assert_close(saved, dict(plain.state_dict()))
