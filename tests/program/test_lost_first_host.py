"""The coordinator, the syncer and the first site are lost together, with their disks."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader

import gossamer as gm
from gossamer.cluster.outcome import LAUNCHED_VARIABLE, OUTCOME_VARIABLE, read_outcome
from gossamer.cluster.process.ending import offers, stranding
from gossamer.decoupled.token_budget import ROUND_UNITS
from gossamer.errors import RunFailed
from gossamer.sim.clock import VirtualLoop
from gossamer.training.settings import Training
from harnesses.joining import PATIENCE_S, coordinator, with_syncers
from harnesses.processes import SHORT_DEADLINE_S

EXAMPLES, STEPS_BEFORE_LOSS = 120, 12
METHOD = gm.DecoupledDiLoCo(inner_steps=10, fragments=1, codec="none")


@pytest.mark.parametrize(
    ("tokens", "counted", "offered"),
    [(100, 99, (2, 3)), (100, 100, None), (None, 7 * ROUND_UNITS, (2, 3)), (None, 0, None)],
)
def test_a_recipe_reopens_its_last_round_if_the_syncers_have_counted_too_little(
    tokens: int | None, counted: int, offered: tuple[int, ...] | None
) -> None:
    label = {"run_id": "a", "generation": 0, "state": {"trained": counted}}
    training = Training(workers=2, rounds=4, tokens=tokens)
    offer = offers.reopening_offer({2: label, 4: label}, METHOD, training)
    assert (offer and offer.numbers) == offered


def test_a_stranded_site_waits_five_deadlines_anew_after_its_coordinator_was_back() -> None:
    member = SimpleNamespace(
        worker=1,
        report_every_s=1,
        job=SimpleNamespace(settings=SimpleNamespace(deadline_s=20)),
        client=SimpleNamespace(connected=False),
        view=lambda: SimpleNamespace(running_workers=lambda: (0, 1)),
        transport=SimpleNamespace(routes=[SimpleNamespace(worker=0, is_connected=lambda: False)]),
    )

    async def lose_coordinator_twice() -> None:
        async with stranding.unless_stranded(member, None):
            await asyncio.sleep(90)
            member.client.connected = True
            await asyncio.sleep(200)
            member.client.connected = False
            await asyncio.sleep(1000)

    with closing(VirtualLoop()) as loop:
        with pytest.raises(RunFailed, match=r"not finished.*no checkpoint"):
            loop.run_until_complete(lose_coordinator_twice())
        assert loop.time() == pytest.approx(90 + 200 + 5 * 20, abs=member.report_every_s)


class HostLost(Exception):
    """Ends the threads of the first host."""


def train(address: str, worker: int, folder: Path, after_step: Any) -> Tensor:
    """Return the final model, in which each example has lowered a weight of its own."""
    model = nn.ParameterList([torch.ones(EXAMPLES)])
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.1, EXAMPLES // 2)
    given = {"model": model, "optimizer": optimizer, "scheduler": schedule}
    run = gm.join(address, worker=worker, folder=folder, **given)
    loader = run.prepare(DataLoader(range(EXAMPLES)))
    for _ in run.epochs(1):
        for example in loader:
            optimizer.zero_grad()
            loss = model[0][example].sum()
            loss.backward()
            optimizer.step()
            after_step(run, int(example), optimizer.param_groups[0]["lr"])
            schedule.step()
            run.step(loss)
    return model[0].detach()


@pytest.mark.extended
def test_a_survivor_gives_up_and_its_resume_trains_only_what_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stranding, "STRANDED_LEAST_S", 0.5)
    monkeypatch.setattr(stranding, "STRANDED_DEADLINES", 0)
    monkeypatch.setenv(LAUNCHED_VARIABLE, "1")
    monkeypatch.setenv(OUTCOME_VARIABLE, str(tmp_path / "outcome"))
    rates: list[dict[int, float]] = [{}, {}]  # by worker and example
    meeting = threading.Barrier(3, timeout=PATIENCE_S)

    def lose_host(run: Any, example: int, rate: float) -> None:
        worker = run.worker
        rates[worker][example] = rate
        if len(rates[worker]) == STEPS_BEFORE_LOSS:
            meeting.wait()
            meeting.wait()  # the coordinator has ended
            if worker == 0:
                run.__exit__(HostLost, HostLost(), None)  # as the end of its process would
                raise HostLost

    def first_host(name: str, deadline_s: float) -> Any:
        return with_syncers(tmp_path / name, METHOD, 2, None, deadline_s=deadline_s)

    with ThreadPoolExecutor(2) as pool:
        with suppress(HostLost), first_host("lost", SHORT_DEADLINE_S) as (address, _):
            pool.submit(train, address, 0, tmp_path / "lost", lose_host)
            survivor = pool.submit(train, address, 1, tmp_path / "kept", lose_host)
            meeting.wait()
            raise HostLost
        meeting.wait()
        with pytest.raises(RunFailed, match=r"not finished.*Round 6 is saved"):
            survivor.result(PATIENCE_S)
        assert read_outcome(tmp_path / "outcome").ending == "stranded"
        assert len(rates[0] | rates[1]) < 0.75 * EXAMPLES
        monkeypatch.undo()

        resumed: dict[int, float] = {}
        with first_host("new", 20.0) as (address, _):
            sites = [
                pool.submit(
                    train, address, worker, tmp_path / name, lambda _, *step: resumed.update([step])
                )
                for worker, name in enumerate(["new", "kept"])
            ]
            models = [site.result(PATIENCE_S) for site in sites]
    assert torch.equal(*models) and (models[1] < 1 - 1e-4).all()
    assert resumed.keys().isdisjoint(rates[1])
    assert max(resumed.values()) > 2 * min(rates[1].values())  # the schedule has gone back too


@pytest.mark.extended
def test_a_site_gives_up_an_all_reduce_that_no_coordinator_can_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stranding, "STRANDED_LEAST_S", 0.5)
    monkeypatch.setattr(stranding, "STRANDED_DEADLINES", 0)
    steps = [0, 0]
    meeting = threading.Barrier(3, timeout=PATIENCE_S)

    def lose_host(run: Any, *_: object) -> None:
        steps[run.worker] += 1
        if steps[run.worker] == STEPS_BEFORE_LOSS:
            meeting.wait()
            meeting.wait()  # the coordinator has ended
            if run.worker == 0:
                run.__exit__(HostLost, HostLost(), None)
                raise HostLost

    plan = {"workers": 2, "rounds": None, "deadline_s": SHORT_DEADLINE_S}
    with ThreadPoolExecutor(2) as pool:
        with coordinator(tmp_path, gm.DiLoCo(inner_steps=10), **plan) as address:
            sites = [pool.submit(train, address, worker, tmp_path, lose_host) for worker in (0, 1)]
            meeting.wait()
        meeting.wait()
        with pytest.raises(RunFailed, match=r"not finished.*Round 1 is saved"):
            sites[1].result(PATIENCE_S)
