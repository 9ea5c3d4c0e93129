"""Programs and syncers take the run's settings from its coordinator, and never its code."""

import asyncio
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

import gossamer as gm
from gossamer.cli.processes import user_loops_of
from gossamer.cli.syncer import _job_of_run, _wait_for_settings
from gossamer.cluster.coordinator.agreements.run_settings import (
    method_of,
    settings_to_share,
    with_syncers_of,
)
from gossamer.cluster.environment import WorkerEnvironment
from gossamer.cluster.settings import CoordinatorSettings
from gossamer.core.process.signals import signals_call
from gossamer.deployment import coordinator_of
from gossamer.errors import ConfigError, Interrupted
from gossamer.methods import METHODS, PRESETS
from gossamer.runtime.membership.protocol import RunSettings, decode, encode
from harnesses.joining import PATIENCE_S, serving
from harnesses.polling import wait_until
from harnesses.ports import reserve_address, reserve_port
from harnesses.tiers import scheduled

SHARED = (
    "seed=7",
    "train.batch_sizes=[4,2]",
    "faults.rejoin_moments=reset",
    "network.deadline=99s",
    "network.keepalive=33s",
)


def planned(
    folder: Path, method: str, *changes: str, workers: int = 2, rounds: int = 2, port: int = 0
) -> CoordinatorSettings:
    """The settings of `gossamer coordinator --method ...`."""
    folder.mkdir(exist_ok=True)
    recipe, configuration = user_loops_of(method, workers, rounds, list(changes))
    listen = f"127.0.0.1:{port}"
    return coordinator_of(recipe, configuration, store=folder / "run.sqlite", listen=listen)


def received(settings: CoordinatorSettings) -> RunSettings:
    answer = decode(encode(settings_to_share(settings)), RunSettings)
    assert isinstance(answer, RunSettings)
    return answer


def program(address: str, **given: Any) -> tuple[Any, list[float]]:
    """Train with whatever method the run has; return the run and the weights."""
    model = torch.nn.Linear(3, 1, bias=False)
    torch.nn.init.ones_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    with gm.join(address, model=model, optimizer=optimizer, **given) as run:

        def closure() -> Any:
            optimizer.zero_grad()
            loss = model(torch.arange(3.0) + run.worker).square().sum()
            loss.backward()
            return loss

        while not run.over:
            step = closure if run.method.makes_own_steps else optimizer.step(closure)
            run.step(step, num_samples=1)
    return run, model.weight[0].tolist()


def trained(settings: CoordinatorSettings, **given: Any) -> tuple[Any, list[float]]:
    with ThreadPoolExecutor() as pool, serving(settings) as address:
        runs = [pool.submit(program, address, worker=w, **given) for w in range(settings.workers)]
        return [run.result(PATIENCE_S) for run in runs][-1]


@pytest.mark.parametrize(
    "method",
    [
        *METHODS,
        *PRESETS,
        "diloco:outer=auto,codec=int8,update_guard=false",
        "gasloc:local_steps=by_time,topology=erdos_renyi",
        "decoupled_diloco:syncers=2,outer=auto",
    ],
)
def test_each_built_in_method_arrives_as_it_was_written(tmp_path: Path, method: str) -> None:
    written, _ = user_loops_of(method, 2, 2, [])
    assert method_of(received(planned(tmp_path, method)), option="") == written.method


@pytest.mark.extended
@pytest.mark.parametrize("name", ["local_mixvr-stable", *scheduled("factored_gossip", "gasloc")])
def test_a_program_without_settings_trains_as_one_with_them(tmp_path: Path, name: str) -> None:
    values: dict[str, Any] = {"inner_steps": 4} | ({} if "mixvr" in name else {"outer": "auto"})
    text = f"{name}:" + ",".join(f"{key}={value}" for key, value in values.items())
    method = gm.build_method(name, values)
    _, expected = trained(planned(tmp_path / "given", text, "seed=7"), method=method, seed=7)
    settings = planned(tmp_path, text, "seed=7")
    run, weights = trained(settings)
    assert weights == expected != [1.0] * 3
    assert (run.method.identity(), run.seed) == (settings.configuration["method"], 7)


def test_a_program_with_a_method_takes_the_other_settings(tmp_path: Path) -> None:
    settings = planned(tmp_path, "diloco:inner_steps=2", *SHARED)
    run, _ = trained(settings, method=gm.DiLoCo(inner_steps=2))
    assert (run.seed, run.batch_sizes, run.rounds_completed) == (7, (4, 2), 2)


@pytest.mark.parametrize(
    ("name", "value"),
    [("seed", 0), ("batch_sizes", [2, 4]), ("rejoin_moments", "donor"), ("method", gm.GASLoC())],
)
def test_given_settings_are_compared(tmp_path: Path, name: str, value: Any) -> None:
    settings = planned(tmp_path, "diloco", *SHARED)
    with serving(settings) as address, pytest.raises(ConfigError, match=name):
        program(address, **{name: value})


def test_a_syncer_takes_what_it_is_not_given(tmp_path: Path) -> None:
    method = "decoupled_diloco:inner_steps=7"
    settings = planned(tmp_path, method, *SHARED, "train.tokens=2M")
    run = received(settings)
    for given in (None, method):
        assert _job_of_run(run, given, None, None, []).configuration == settings.configuration
    other = _job_of_run(run, None, None, 9, ["seed=1"])
    assert (other.training.rounds, other.settings.seed) == (9, 1)


def test_no_code_is_taken_from_the_coordinator(tmp_path: Path) -> None:
    file = tmp_path / "namesake.py"
    file.write_text("import gossamer as gm\nclass Mine(gm.DiLoCo):\n    name = 'diloco'\n")
    settings = planned(tmp_path, f"{file}:Mine")
    with serving(settings) as address, pytest.raises(ConfigError, match="method="):
        program(address)
    by_path = received(settings).model_copy(update={"method_name": f"{file}:Mine", "method": {}})
    with pytest.raises(ConfigError, match="--method"):
        _job_of_run(by_path, None, None, None, [])


def test_the_run_of_a_recipe_is_named(tmp_path: Path) -> None:
    settings = planned(tmp_path, "decoupled_diloco")
    settings.configuration["task"] = {"name": "digits"}
    with serving(settings) as address:
        for method in (None, gm.DecoupledDiLoCo()):
            with pytest.raises(ConfigError, match="trains a recipe"):
                program(address, method=method)
    with pytest.raises(ConfigError, match="RECIPE"):
        _job_of_run(received(settings), None, None, None, [])


@pytest.mark.extended
def test_a_continued_run_has_its_outer_values_and_its_changes(tmp_path: Path) -> None:
    method = "gasloc:outer=auto,local_steps=by_time,inner_steps="
    former = planned(tmp_path, f"{method}2", workers=1)
    trained(former, folder=tmp_path)
    run, _ = trained(planned(tmp_path, f"{method}3", workers=1, rounds=4), folder=tmp_path)
    assert run.method.identity() == former.configuration["method"] | {"inner_steps": 3}
    assert run.steps_completed == 2 * 2 + 2 * 3


def test_a_late_coordinator_is_waited_for(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    settings = planned(tmp_path, "diloco:inner_steps=2", workers=1, port=reserve_port())

    async def cell() -> Any:  # of a notebook, whose event loop runs
        return program(settings.listen)[0]

    with ThreadPoolExecutor() as pool:
        run = pool.submit(asyncio.run, cell())
        wait_until(lambda: settings.listen in caplog.text or run.done())
        with serving(settings):
            assert run.result(PATIENCE_S).rounds_completed == 2


def test_ctrl_c_ends_the_wait(caplog: pytest.LogCaptureFixture) -> None:
    address, waiting = reserve_address(), threading.get_ident()

    def interrupt() -> None:
        wait_until(lambda: address in caplog.text)
        signal.pthread_kill(waiting, signal.SIGINT)

    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    threading.Thread(target=interrupt, daemon=True).start()
    with pytest.raises(KeyboardInterrupt):
        program(address)
    signal.signal(signal.SIGINT, before)


def test_a_signal_that_comes_together_with_the_settings_stops_a_syncer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    @contextmanager
    def signalled_at_the_end(*given: Any, **named: Any) -> Iterator[None]:
        with signals_call(*given, **named):
            yield
            signal.raise_signal(signal.SIGTERM)

    monkeypatch.setattr("gossamer.cli.syncer.signals_call", signalled_at_the_end)
    with serving(planned(tmp_path, "decoupled_diloco")) as address:
        link: Any = SimpleNamespace(coordinator=address, credentials=None, proxy=None)
        with pytest.raises(Interrupted, match="stopped while waiting for the coordinator"):
            asyncio.run(_wait_for_settings(link, tied=False))


RANK = """
import gossamer as gm, torch, torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with gm.join(model=model, optimizer=optimizer) as run:
    while not run.over:
        model(torch.ones(4)).sum().backward()
        optimizer.step()
        run.step(num_samples=1)
print(run.method.name, run.seed, run.steps_completed)
dist.destroy_process_group()
"""


@contextmanager
def python(*words: str, **variables: str) -> Iterator[subprocess.Popen[str]]:
    command, environment = [sys.executable, *words], os.environ | variables
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
def test_a_torchrun_site_and_a_syncer_need_only_the_address(tmp_path: Path) -> None:
    # Its workers wait for their merges, so that a short run cannot end before its syncer begins.
    settings = planned(tmp_path, "async_diloco:inner_steps=4", "seed=7", workers=1)
    torchrun = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(reserve_port())}
    with serving(settings, linger_s=PATIENCE_S) as address:
        variables = WorkerEnvironment(address, 0).variables() | torchrun
        with (
            python("-m", "gossamer", "syncer", "--join", address, "--out", str(tmp_path)) as syncer,
            python("-c", RANK, RANK="0", **variables) as first,
            python("-c", RANK, RANK="1", **variables) as second,
        ):
            for rank in (first, second):
                assert rank.communicate(timeout=PATIENCE_S)[0].endswith("async_diloco 7 8\n")
            assert syncer.wait(PATIENCE_S) == 0


@pytest.mark.parametrize(("workers", "seats"), [(4, 8), (3, 8), (5, 8), (4, 6)])
def test_a_program_that_names_a_syncer_for_each_site_gets_the_spare_ones(
    tmp_path: Path, workers: int, seats: int
) -> None:
    """The run began with four workers; six seats are those of `cluster.max_workers = 6`."""
    spread = f"decoupled_diloco:syncers={seats},syncers_at=sites"
    run = received(planned(tmp_path, spread, workers=workers))
    for named, used in (4, seats), (2, 2), (9, 9):
        method = gm.DecoupledDiLoCo(syncers=named, syncers_at="sites")
        assert with_syncers_of(run, method).num_syncers == used
