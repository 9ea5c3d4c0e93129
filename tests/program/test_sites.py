"""Sites of several processes, each of them one worker."""

import asyncio
import json
import os
import re
import signal
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

import gossamer as gm
from gossamer.cluster.coordinator.client import Client
from gossamer.methods import build_method
from harnesses import learner_site, site_checks, site_programs, warm_python
from harnesses.joining import PATIENCE_S, coordinator, with_syncers
from harnesses.tiers import scheduled

pytestmark = pytest.mark.extended

Line = dict[str, Any]

METHODS = ["factored_gossip", "local_mixvr"]
FURTHER_METHODS = ["diloco", "gasloc", "sparseloco-overlapped"]
ROUNDS, STEPS = 3, {"inner_steps": 4}
ONE = {"size": 1, "strategy": "one"}
SHARDED = {"size": 2, "strategy": "fully_shard"}


@contextmanager
def running_sites(**options: Any) -> Iterator[Iterator[Line]]:
    """Start sites; gives what their processes tell, until all have ended well."""
    command = [warm_python.program(), site_programs.__file__, json.dumps(options)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True) as process:
        assert process.stdout is not None
        group = json.loads(process.stdout.readline())["group"]
        try:
            yield (json.loads(line) for line in process.stdout if line.startswith(b"{"))
            assert process.wait(PATIENCE_S) == 0
        finally:
            if process.poll() is None:
                os.killpg(group, signal.SIGKILL)


@pytest.mark.processes
@pytest.mark.parametrize("methods", [METHODS, *scheduled(FURTHER_METHODS)], ids="+".join)
def test_sites_do_what_single_processes_do(tmp_path: Path, methods: list[str]) -> None:
    """Of another size and strategy each, with the methods one after the other."""

    def serve(stack: ExitStack, folder: str) -> list[tuple[str, str, dict[str, int]]]:
        runs = []
        for name in methods:
            (tmp_path / folder / name).mkdir(parents=True)
            method = build_method(name, STEPS)
            served = coordinator(tmp_path / folder / name, method, workers=3, rounds=ROUNDS)
            runs.append((stack.enter_context(served), name, STEPS))
        return runs

    sites = [{"worker": 0, **SHARDED}, {"worker": 1, **SHARDED}, {"worker": 2, **ONE}]
    with ExitStack() as stack, ThreadPoolExecutor(3) as threads:
        runs = serve(stack, "sites")
        with running_sites(runs=runs, sites=sites) as lines:
            told = list(lines)
        for number, (address, name, _) in enumerate(serve(stack, "alone")):
            work = site_programs.train
            method = build_method(name, STEPS)
            done = [threads.submit(work, address, method, worker) for worker in range(3)]
            alone = [future.result(PATIENCE_S) for future in done]
            ranks = [line for line in told if line.get("run") == number]
            assert len(ranks) == 5
            for line in ranks:
                assert line["parameters"] == ranks[0]["parameters"]  # after gossip: its average
                parameters, run = alone[line["worker"]]
                for key, values in line["parameters"].items():
                    difference = torch.tensor(values) - parameters[key]
                    assert difference.abs().max() < 1e-5
                assert line["steps"] == run.steps_completed == ROUNDS * 4
                assert line["rounds"] == ROUNDS
                assert line["summary"]["samples"] == run.summary["samples"]
                assert line["summary"]["train_loss"] == pytest.approx(run.summary["train_loss"])


@pytest.mark.processes
def test_a_site_that_is_killed_comes_back_with_the_others_state(tmp_path: Path) -> None:
    """Either rank of a sharded site, and then the process that was its donor, moments included."""
    method = gm.DiLoCo(inner_steps=5)
    pids: dict[tuple[int, int], int] = {}

    with coordinator(tmp_path, method, workers=2, rounds=10**6) as address:
        runs = [(address, method.name, {"inner_steps": 5})]
        sites = [{"worker": 0, **ONE}, {"worker": 1, **SHARDED}]
        with running_sites(runs=runs, sites=sites, restarts=3) as lines:

            def until(is_due: Callable[[Line], bool]) -> Line:
                for line in lines:
                    if "pid" in line:
                        pids[line["worker"], line["rank"]] = line["pid"]
                    if is_due(line):
                        return line
                pytest.fail("all have ended")

            until(lambda line: line.get("completed", 0) >= 2)
            for attempt, (worker, rank) in enumerate([(1, 1), (1, 0), (0, 0)], start=1):
                os.kill(pids[worker, rank], signal.SIGKILL)
                first = until(lambda line: line.get("attempt") == attempt and "completed" in line)  # noqa: B023
                assert first["worker"] == worker and first["completed"] > 2
            asyncio.run(stop(address))
            ends = [line for line in lines if "error" in line or "run" in line]
    assert [line["error"] for line in ends if "error" in line] == ["Interrupted"] * 3
    results = [line for line in ends if "run" in line]
    assert len(results) == 3 and len({line["steps"] for line in results}) == 1
    assert all(line["parameters"] == results[0]["parameters"] for line in results)


@pytest.mark.processes
def test_the_processes_of_a_site_do_everything_together(tmp_path: Path) -> None:
    """See `site_checks`: all in one pair of processes, as each would import for seconds."""
    with ExitStack() as stack:
        checks = {}
        for check in site_checks.CHECKS:
            (tmp_path / check.__name__).mkdir()
            has_closure = check.__name__.endswith("closure")
            method = site_checks.WITH_CLOSURE if has_closure else site_checks.METHOD
            served = coordinator(
                tmp_path / check.__name__, method, workers=1, rounds=9, linger_s=0.0
            )
            checks[check.__name__] = stack.enter_context(served)
        sites = [{"worker": 0, **SHARDED}]
        with running_sites(runs=[], checks=checks, sites=sites) as lines:
            done = [(line["checked"], line["rank"]) for line in lines if "checked" in line]
    assert sorted(done) == sorted((name, rank) for name in checks for rank in range(2))


@pytest.mark.standard
@pytest.mark.processes
def test_the_how_to_leads_from_a_script_to_two_sites(tmp_path: Path) -> None:
    """With the page's changes, shorter rounds, and what `gossamer start` would tell the script."""
    page = (Path(__file__).parents[2] / "docs/how-to/real-models.md").read_text("utf-8")
    script, changes = (
        re.search(rf"```{kind}\n(.*?)```", page, re.DOTALL)[1] for kind in ("python", "diff")
    )
    (tmp_path / "train.py").write_text(script, "utf-8")
    subprocess.run(["patch", "train.py"], input=changes, text=True, cwd=tmp_path, check=True)
    with coordinator(tmp_path, gm.DiLoCo(inner_steps=5), workers=2, rounds=None) as address:
        script = (tmp_path / "train.py").read_text("utf-8").replace("steps(400)", "steps(10)")
        assert script.count("gm.join(") == 1
        script = script.replace("gm.join(", f"gm.join({address!r}, site=dist.group.WORLD, ")
        (tmp_path / "train.py").write_text(script, "utf-8")
        site = {"size": 2, "script": str(tmp_path / "train.py")}
        with running_sites(sites=[{"worker": worker, **site} for worker in range(2)]) as lines:
            assert len([line for line in lines if "pid" in line]) == 4


async def stop(address: str, worker: int | None = None) -> None:
    """End the run as `gossamer stop` does, or drain one worker."""
    client = Client(address)
    try:
        await client.drain(worker)
    finally:
        await client.close()


@pytest.mark.standard
@pytest.mark.processes
def test_decoupled_learners_join_late_are_killed_return_and_leave_in_order(tmp_path: Path) -> None:
    pids: dict[tuple[object, int], int] = {}
    rounds = learner_site.ROUNDS
    with with_syncers(tmp_path, learner_site.METHOD, 2, rounds) as (address, _):
        common = {
            "module": learner_site.__name__,
            "size": 2,
            "address": address,
            "folder": str(tmp_path),
        }
        strategies = {0: "fully_shard", 1: "ddp", "newcomer": "fully_shard"}
        sites = [{**common, "worker": w, "strategy": s} for w, s in strategies.items()]
        with running_sites(sites=sites, restarts=1) as lines:

            def until(is_due: Callable[[Line], bool]) -> Line:
                for line in lines:
                    if "pid" in line:
                        pids[line["worker"], line["rank"]] = line["pid"]
                    elif is_due(line):
                        return line
                pytest.fail("all have ended")

            until(lambda line: line["completed"] >= 2)
            (tmp_path / "come").touch()
            assert until(lambda line: line["worker"] == "newcomer")["completed"] > 0
            os.kill(pids[1, 1], signal.SIGKILL)
            assert until(lambda line: line["attempt"] == 1)["completed"] > 0
            asyncio.run(stop(address, 0))
            left = until(lambda line: "rounds" in line)
            (tmp_path / "go").touch()
            ends = [line for line in lines if "rounds" in line and line["worker"] != 0]
    assert left["worker"] == 0 and left["rounds"] < rounds
    assert sorted(line["index"] for line in ends) == [1, 1, 4, 4]  # after the two syncers' ids
    assert all((line["rounds"], line["sums"]) == (rounds, ends[0]["sums"]) for line in ends)
    for syncer in range(2):
        saved = load_file(max(tmp_path.glob(f"syncer-00{syncer}/merge-*/syncer.safetensors")))
        assert (saved["merged_in"][syncer, [0, 1, 4]] > 0).all()
