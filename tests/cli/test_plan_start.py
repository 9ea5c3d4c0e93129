"""The commands at the end of a plan start its run."""

import re
import shlex
import subprocess
import sys
import textwrap
from pathlib import Path
from typing import Any

import pytest

from harnesses.ports import reserve_port

TOY = ("plan", "--parameters", "1M", "--tokens", "600", "--inner-steps", "2", "--link", "1Gbit/s")
TOY += ("--set", "step_tokens=100", "--set", "step_time=1s", "--method", "diloco")
TOY += ("--set", "sequence_length=1", "--set", "codec=bf16")
BEFORE = """
import torch
model = torch.nn.Sequential(*(torch.nn.Linear(4, 4) for _ in range(3)))
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.LinearLR(optimizer)
loader = torch.utils.data.DataLoader(torch.arange(256.0).view(64, 4) / 256, batch_size=8)
def train_step(batch):
    optimizer.zero_grad()
    loss = model(batch).square().mean()
    loss.backward()
    optimizer.step()
    scheduler.step()
    return loss
"""


@pytest.fixture(autouse=True)
def _one_process(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("command", "network"):
        monkeypatch.setattr(f"gossamer.cli.plan.{module}.cores_to_fork_on", lambda: 1)


@pytest.mark.standard
@pytest.mark.processes
@pytest.mark.usefixtures("warm_python")
def test_the_printed_lines_train_two_closed_sites(gossamer: Any, tmp_path: Path) -> None:
    port = reserve_port()
    sites = ("--site", "1xH100:inbound=false", "--site", "1xH100-PCIe:inbound=false")
    out = gossamer(
        *TOY, *sites, "--set", f"port={port}", "--tokens=3000", "--method=recommended"
    ).out
    assert out.startswith("Recommended: the preset")
    *_, call, _, commands = map(textwrap.dedent, out.split("\n\n"))
    assert "loader, scheduler = run.prepare(loader, scheduler)" in call and "run.epochs(" in call
    assert "divides your batch by 2" in call and "run.accumulation(k)" in call
    (tmp_path / "train.py").write_text(BEFORE + call)
    # A site of one process needs no torchrun, which would take most of this test's time.
    script = re.sub("torchrun .* train.py", f"{shlex.quote(sys.executable)} train.py", commands)
    script += "\nwait"
    ended = subprocess.run(
        ["sh", "-c", script], cwd=tmp_path, capture_output=True, timeout=240, check=False
    )
    models = [
        path.read_bytes() for path in tmp_path.glob("runs/planned-*/worker-*/model/*.safetensors")
    ]
    assert len(models) == 2 and models[0] == models[1], ended.stderr.decode()


def test_a_plan_for_links_that_are_too_slow_gives_steps_that_fit(gossamer: Any) -> None:
    asked = (*TOY, "--site=8xH100", "--site=8xH100", "--tokens", "1M", "--json")
    asked += ("--set", "network.bandwidth=4Mbit/s")
    slow = gossamer(*asked).json
    assert slow["rows"][0]["goodput"] == pytest.approx(2 / (2 + 4), abs=0.02)  # 2 MB take 4 s
    (line,) = slow["advice"]["diloco"]
    fitting = gossamer(*asked, "--inner-steps", line.rpartition("inner_steps=")[2]).json
    assert fitting["rows"][0]["goodput"] > 0.8 and not fitting["advice"]["diloco"]


def test_the_coordinator_stands_at_the_relay_and_the_syncer_beside_it(gossamer: Any) -> None:
    sites = ["--site=1xH100:inbound=false", "--site=16xH100:host=b", "--site=1xH100:host=c"]
    asked = (*TOY, *sites, sites[0], "--relay", "2", "--start", "decoupled_diloco", "--json")
    start = gossamer(*asked, "--inner-steps", "24", "--tokens", "4800").json["start"]
    shared, coordinator, *workers = (c for c in start["commands"] if c[0] != "#")
    assert "--workers 4" in shared and "--coordinator c:7700" in shared
    assert coordinator == "gossamer start coordinator.json --syncer-port 7705"
    assert "outer=auto" in shared and "method" not in start["call"] and "due_steps" not in shared
    assert "--rounds" not in shared and ".start()" not in start["call"]
    listen = [re.findall(r"--listen (\S+)", line) for line in workers]
    assert listen == [[], ["b:7702"], ["c:7703"], []]
    assert "--nnodes 2" in workers[1] and "--nproc-per-node 8" in workers[1]


def test_one_site_is_started_as_one_worker(gossamer: Any) -> None:
    plan = gossamer(*TOY, "--site=1xA100", "--site=8xH100:host=b", "--json").json
    assert plan["stays_alone"] and "--method local_sgd" in "".join(plan["start"]["commands"])
    assert "run.steps(6)" in plan["start"]["call"]
    assert "--workers 1 --coordinator b:7700" in "".join(plan["start"]["commands"])


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ("--site=1xT4:host=a:7700", "without a port"),
        ("--start=dilco", "--start: unknown method"),
        ("--start=sparseloco:codec=int4", "--start: "),
        ("--start=ad_psgd", "start it from a recipe"),
    ],
)
def test_what_cannot_be_started_is_refused(gossamer: Any, given: str, message: str) -> None:
    outcome = gossamer(*TOY, "--site=1xT4", "--site=1xT4", given)
    assert outcome.code == 2 and message in outcome.error_line
