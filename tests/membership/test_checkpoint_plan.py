"""The rounds that sites save and keep, when they follow a real membership's views."""

import json
from itertools import pairwise
from typing import Any

import pytest

from gossamer.errors import ConfigError
from gossamer.runtime.membership.checkpoint_plan import first_plan, interval_line
from gossamer.runtime.membership.lineage import Retention, possible_rounds, series_of
from gossamer.runtime.membership.persistence import begun, dump, load, rebuild
from gossamer.runtime.membership.protocol import Report, Saving
from gossamer.runtime.membership.settings import FoundingSettings
from gossamer.runtime.membership.spec import RunSpec, SharedSettings
from gossamer.runtime.membership.views import view_of

RUN = "0" * 32


class Sites:
    """Two workers that report their times, and save and prune as the view says."""

    def __init__(self, given: int | str | None = None, **times: Any) -> None:
        settings = SharedSettings(founding=FoundingSettings(checkpoint_every=given))
        self.run = begun(RunSpec(2, 10**6, settings), RUN, now_s=0)
        self.times = {"is_large": True, "round_s": 60.0, "save_s": 12.0, **times}
        for record in self.run.seats:
            record.saving = Saving(is_large=self.times["is_large"])
        self.run.checkpoints = first_plan(given, self.run.seats, [0])
        self.rounds = [0, 0]
        self.saved: list[list[int]] = [[], []]
        self.disks: list[set[int]] = [set(), set()]

    def train(self, rounds: int, turns: tuple[int, ...] = (0, 1)) -> None:
        for worker in turns * rounds:
            done = self.rounds[worker] = self.rounds[worker] + 1
            view = view_of(self.run)
            if view.checkpoints.is_due(done):
                self.saved[worker].append(done)
                rule = Retention(view.keep_checkpoints, older=view.checkpoints.kept)
                self.disks[worker] = rule.kept({n: {} for n in (*self.disks[worker], done)})
            report = Report(
                worker=worker, run_id=RUN, incarnation=1, progress=done, round_started=done,
                rounds_completed=done, kept=series_of({n: {} for n in self.disks[worker]}),
                saving=Saving(**self.times),
            )  # fmt: skip
            self.run.report(report, 0)


@pytest.mark.parametrize(
    ("given", "times", "every"),
    [
        (None, {}, 10),
        (None, {"save_s": 1.0}, 5),
        (None, {"is_large": False}, 1),
        (None, {"upload_s": 100.0}, 20),
        (None, {"upload_s": 1920.0}, 20),
        (3, {}, 3),
        ("7min", {}, 7),
    ],
)
def test_the_interval(given: int | str | None, times: dict[str, Any], every: int) -> None:
    sites = Sites(given, **times)
    sites.train(90)
    assert {b - a for a, b in pairwise(sites.saved[0])} == {every}


@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize("upload_s", [1.0, 50.0, 130.0, 1920.0])
def test_uploads_take_a_tenth_of_the_link_at_most(is_large: bool, upload_s: float) -> None:
    sites = Sites(is_large=is_large, upload_s=upload_s)
    sites.train(5)
    plan = sites.run.checkpoints
    between_s = 60 * plan.upload_every
    assert 10 * upload_s <= between_s <= max(20 * upload_s, 60 * plan.every)
    assert between_s + upload_s <= plan.upload_lag_s <= 3 * between_s
    assert "if their disks are lost too" in interval_line(plan)


def test_a_given_interval_is_that_of_uploads_too() -> None:
    sites = Sites(2, upload_s=500.0)
    sites.train(5)
    assert sites.run.checkpoints.upload_every == 1 and sites.run.checkpoints.upload_lag_s >= 1000


def test_a_slow_learner_saves_the_same_rounds_through_changes_and_restarts() -> None:
    sites = Sites()
    for save_s in (12.0, 30.0, 6.0):
        sites.times["save_s"] = save_s
        sites.train(20, turns=(0, 0, 1))
        sites.run = load(sites.run.plan, json.loads(json.dumps(dump(sites.run))), now_s=0)
        sites.run = rebuild(sites.run.plan, view_of(sites.run), now_s=0)
    sites.train(60, turns=(1,))
    assert sites.saved[0] == sites.saved[1]
    assert {b - a for a, b in pairwise(sites.saved[0])} >= {10, 25, 5}


@pytest.mark.parametrize(("every", "most"), [(1, 5), (3, 4), (10, 3)])
def test_kept_checkpoints_reach_back_an_hour_to_a_day(every: int, most: int) -> None:
    sites, hours = Sites(every, round_s=600.0), []
    sites.train(30)
    for _ in range(330):
        sites.train(1)
        possible = possible_rounds(sites.run.seats, ())
        assert len(possible) <= most and set(possible.values()) == {(0, 1)}
        hours.append((sites.rounds[0] - min(possible)) / 6)
    assert min(hours) >= 1 and 24 <= max(hours) <= 26 + every  # six intervals


@pytest.mark.parametrize("given", [-1, 1.5, "0s", "soon", "inf", [3]])
def test_a_bad_interval_is_refused(given: Any) -> None:
    with pytest.raises(ConfigError, match='a time such as "10min"'):
        FoundingSettings(checkpoint_every=given)
