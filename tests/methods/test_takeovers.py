"""Simulated spread syncers, which take each other's fragments over on slow links."""

from collections import defaultdict
from dataclasses import replace
from functools import partialmethod
from pathlib import Path
from typing import Any

import pytest
import torch

import gossamer as gm
from gossamer.core.metrics import OVERWRITTEN_STEPS
from gossamer.decoupled.messages import Message, UnsentError, send
from gossamer.decoupled.syncer import GlobalModel
from gossamer.decoupled.updates.downlink import UpdateSender
from gossamer.decoupled.updates.recovery import REPLAYED_UPDATES, GlobalWeights
from gossamer.sim.faults.settings import CrashAt, JoinAt, Outage
from gossamer.sim.simulate import simulate
from gossamer.training.layout import gather
from harnesses.decoupled_runs import QUIET, total
from harnesses.log_cases import checking_bits
from harnesses.stops import assert_same, interrupted
from harnesses.toy_tasks import TinyMLP

pytestmark = pytest.mark.extended

SITES = 3
Merges = dict[int, list[tuple[float, int]]]


@pytest.fixture
def merges(monkeypatch: pytest.MonkeyPatch) -> Merges:
    """Each fragment's merges: the time and the syncer's index. No snapshot may cross a link."""
    found: Merges = defaultdict(list)
    save = GlobalModel.save
    from_snapshot = GlobalWeights._from_snapshot

    def noting(model: GlobalModel, part: Any, occasion: Any) -> Any:
        if model._state.versions[part.index] == model._state.step:
            found[part.index].append((model._ctx.now(), model._ctx.worker - SITES))
        return save(model, part, occasion)

    def local_only(weights: GlobalWeights, part: Any, reply: Any) -> torch.Tensor:
        assert reply.sender in weights._ctx.local_peers()
        return from_snapshot(weights, part, reply)

    monkeypatch.setattr(GlobalModel, "save", noting)
    monkeypatch.setattr(GlobalWeights, "_from_snapshot", local_only)
    return found


def run(faults: gm.Faults, syncers: int = SITES, links: Any = None, **more: Any) -> Any:
    """Run three sites. A dense merge takes 55 s, and the weights 800."""
    settings = {"fragments": max(SITES, syncers), "syncers": syncers, "syncers_at": "sites"}
    given = {
        "method": gm.build_method("recommended", settings),
        "task": TinyMLP(128, 128, 72),
        "workers": SITES,
        "rounds": 7,
        "training": gm.Training(learning_rate=0.003),
        "timing": gm.Timing(step_time=1.0, parameters=10**9, ranks=8),
        "network": gm.Network(bandwidth=5e6, **links or {}),
    }
    return simulate(measure=QUIET, faults=faults, **given | more)


def crash(site: int, start: float, away_s: float | None, **more: Any) -> gm.Faults:
    given = {"start": start, "return_after": away_s, **more}
    return gm.Faults(crashes=[CrashAt(worker=peer, **given) for peer in (site, SITES + site)])


def owners_of(merges: list[tuple[float, int]]) -> list[int]:
    owners = [owner for _, owner in merges]
    return [own for own, before in zip(owners, [None, *owners], strict=False) if own != before]


def assert_one_model(result: Any, workers: tuple[int, ...]) -> None:
    assert result.workers == workers
    assert all(torch.equal(result.parameters[workers[0]], result.parameters[m]) for m in workers)


@pytest.mark.standard
def test_a_fragment_is_merged_while_its_site_is_away_and_then_goes_back(merges: Merges) -> None:
    with checking_bits():
        result = run(crash(0, 50, 30), as_programs=True)
    assert owners_of(merges[0]) == [0, 1, 0]
    assert sum(owner == 1 for _, owner in merges[0]) >= 3
    assert total(result, OVERWRITTEN_STEPS) == 0
    assert_one_model(result, (0, 1, 2))


def test_a_site_that_is_lost_for_good_leaves_no_step_unmerged(merges: Merges) -> None:
    result = run(crash(2, 40, None), rounds=4, as_programs=True)
    assert owners_of(merges[2]) == [2, 0]
    assert total(result, "pending_tokens") == 0
    assert_one_model(result, (0, 1))


@pytest.mark.parametrize("syncers", [1, SITES])
def test_a_new_owner_has_the_updates_from_before_its_time(merges: Merges, syncers: int) -> None:
    away = CrashAt(worker=2, start=30, return_after=50)
    moved = CrashAt(worker=SITES, start=60, return_after=1, loses_disk=True)
    result = run(gm.Faults(crashes=[away, moved]), syncers, as_programs=True)
    assert total(result, REPLAYED_UPDATES) >= 6
    assert_one_model(result, (0, 1, 2))


def test_a_syncer_that_is_cut_off_pauses_and_the_others_do_not(merges: Merges) -> None:
    result = run(
        gm.Faults(outages=[Outage(worker=1, start=20, duration=70)]), rounds=10, numerics="none"
    )
    # A pull that is open at the cut still closes, at its timeout.
    during = [any(45 < time_s < 90 for time_s, _ in merges[p]) for p in range(SITES)]
    assert during == [True, False, True]
    assert all(any(90 < time_s < 135 for time_s, _ in own) for own in merges.values())
    assert result.summary["records"].get(OVERWRITTEN_STEPS, {"count": 0})["count"] <= 2


def test_merges_go_on_at_once_after_a_cut_that_is_shorter_than_any_timeout(merges: Merges) -> None:
    settings = {"fragments": 6, "syncers": SITES, "syncers_at": "sites"}
    method = gm.build_method("recommended", settings).with_batch_divisor(4)
    cut = gm.Faults(outages=[Outage(worker=2, start=30, duration=20)])
    run(cut, method=method, rounds=1, numerics="none", network=gm.Network(bandwidth=2e7))
    assert [p for p, own in merges.items() if not any(50 < at_s < 95 for at_s, _ in own)] == []


def test_an_added_site_takes_a_share_and_a_slow_one_has_none(merges: Merges) -> None:
    slow = {"workers": [{"worker": 1, "bandwidth": 1.5e6}]}
    run(gm.Faults(joins=[JoinAt(start=20)]), 4, slow, rounds=4, numerics="none")
    assert {own[0][1] for own in merges.values()} == {0, 2}
    assert {own[-1][1] for own in merges.values()} == {0, 2, 3}


@pytest.mark.parametrize(("closed", "owners"), [([0, 1, 2], {0}), ([0, 1], {2}), ([1], {0, 1, 2})])
def test_sites_that_need_the_relay_merge_nothing_except_the_first_of_all(
    merges: Merges, closed: list[int], owners: set[int]
) -> None:
    run(gm.Faults(), links={"outbound_only": closed}, rounds=1, numerics="none")
    assert {owner for own in merges.values() for _, owner in own} == owners


def test_a_planned_move_merges_no_token_twice(merges: Merges) -> None:
    for start in 20, 26, 32:  # so that one finds an update under way
        result = run(gm.Faults(joins=[JoinAt(start=start)]), 4, rounds=3, numerics="none")
        assert total(result, "merged_tokens") <= 4 * result.summary["samples"]
    assert any(owner == 3 for own in merges.values() for _, owner in own)


def error_in_a_planned_move(monkeypatch: pytest.MonkeyPatch) -> tuple[torch.Tensor, torch.Tensor]:
    """Return a moved fragment's rounding error, and what its new owner lacks of it."""
    after: dict[int, torch.Tensor] = {}
    moved: list[tuple[torch.Tensor, torch.Tensor]] = []

    def noting(sender: UpdateSender, step: Any, part: Any, *given: Any) -> Any:
        weights = gather(sender._state.point, part.slices)
        before = weights - sender.kept_error(part, weights)
        if not before.equal(expected := after.get(part.index, before)):
            moved.append((weights - expected, before - expected))
        result = step(sender, part, *given)
        weights = gather(sender._state.point, part.slices)
        after[part.index] = weights - sender.kept_error(part, weights)
        return result

    for name in "take_step", "take_partial_step":
        monkeypatch.setattr(UpdateSender, name, partialmethod(noting, getattr(UpdateSender, name)))
    timing = gm.Timing(step_time=1.0, parameters=10**6)
    run(gm.Faults(joins=[JoinAt(start=20)]), 4, rounds=2, timing=timing)
    ((error, gone),) = moved
    return error, gone


def test_a_planned_move_keeps_the_progress_in_the_rounding_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Only merges may change a fragment's weights less its error."""
    error, gone = error_in_a_planned_move(monkeypatch)
    assert gone.norm() < 0.02 * error.norm()


def test_a_new_owner_leaves_out_the_error_of_other_weights(monkeypatch: pytest.MonkeyPatch) -> None:
    """A later version has that progress already, so it would count twice."""

    def send_earlier(ctx: Any, owner: int, message: Message) -> None:
        is_error = isinstance(message, UnsentError)
        send(ctx, owner, replace(message, step=message.step - 1) if is_error else message)

    monkeypatch.setattr("gossamer.decoupled.default.takeover.send", send_earlier)
    error, gone = error_in_a_planned_move(monkeypatch)
    assert gone.dist(error) < 0.02 * error.norm()


def test_a_resumed_simulation_has_its_owners(tmp_path: Path) -> None:
    def losing(**more: Any) -> Any:
        return run(crash(1, 10, None), rounds=3, **more)

    interrupted(losing, tmp_path, 1)
    assert_same(losing(resume=tmp_path), losing())
