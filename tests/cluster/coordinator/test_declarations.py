"""The sites' agreement on batches and length, without a network."""

import random
from pathlib import Path

import pytest

from gossamer.cluster.coordinator.agreements.declarations import Declarations, difference
from gossamer.cluster.settings import CoordinatorSettings
from gossamer.runtime.membership.persistence import begun
from gossamer.runtime.membership.protocol import DataSample, Declaration, Length, SiteData, Stage
from gossamer.runtime.membership.spec import EventRefused
from gossamer.runtime.membership.state_machine import Membership


class Desk:
    """Declarations of two sites, with a clock that the test sets."""

    def __init__(self, batch_sizes=None, **more):
        self.settings = CoordinatorSettings(
            store=Path("unused"), workers=2, rounds=None, deadline=60,
            configuration={"train": {"batch_sizes": batch_sizes}}, **more,
        )  # fmt: skip
        self.now_s = 0.0
        self.membership = Membership(self.settings.plan(), "0" * 32, now_s=0.0)
        self.declarations = Declarations({}, lambda: self.now_s)

    def ask(self, worker, batch=4, *, steps=95, examples=100, stage=Stage.START):
        """Return the agreement; None while the site has to wait."""
        data, length = SiteData(batch=batch, examples=examples), Length(steps=steps, inner_steps=10)
        own = Declaration(worker=worker, stage=stage, data=data, length=length)
        try:
            return self.declarations.answer(own, self.membership, self.settings)
        except EventRefused as refused:
            if refused.permanent:
                raise
            return None


def test_sites_wait_for_each_other_and_a_later_one_gets_the_stored_batches():
    desk = Desk()
    assert desk.ask(0) is None and "worker 1" in desk.declarations.note
    assert desk.ask(1, 6, stage=Stage.BATCH) is not None and desk.ask(0) is None
    agreed = desk.declarations.agreed = desk.ask(1, 6)
    assert [site.batch for site in agreed.sites] == [4, 6] and desk.ask(0) == agreed
    desk.declarations = Declarations(desk.declarations.dump(), lambda: 0.0)
    desk.membership = begun(desk.settings.plan(), "0" * 32, now_s=0.0)
    assert desk.ask(1, 2) == agreed
    with pytest.raises(EventRefused, match="worker 1 asks for 96 steps, and worker 0 for 95"):
        desk.ask(1, steps=96)


def test_restarted_and_added_sites_are_compared_with_the_stored_sample():
    def warning(worker, value):
        sample = DataSample(parts={"['x']": ((value, 0.1),)})
        site = Declaration(worker=worker, stage=Stage.START, sample=sample)
        desk.declarations.agreed = desk.declarations.answer(site, desk.membership, desk.settings)
        return desk.declarations.data_warning(site)

    desk = Desk()
    with pytest.raises(EventRefused, match="waiting"):
        warning(0, 1.0)
    assert "worker 1 differs from what worker 0" in warning(1, 2.0) and not warning(0, 1.0)
    desk.declarations = Declarations(desk.declarations.dump(), lambda: 0.0)
    desk.membership = begun(desk.settings.plan(), "0" * 32, now_s=0.0)
    assert "item['x']" in warning(0, 2.0) and warning(2, 2.0) and not warning(2, 1.05)


def sent(column):
    sample = DataSample(parts={"['x']": tuple(column)})
    message = Declaration(worker=0, stage=Stage.START, sample=sample).model_dump_json()
    return Declaration.model_validate_json(message).sample


@pytest.mark.parametrize("rounding", [0.0, 1e-5], ids=["checksums", "floats"])
def test_what_the_coordinator_gets_of_a_value_fits_many_guesses(rounding):
    columns = [sent([(guess, rounding * guess)] * 16).parts["['x']"] for guess in range(1, 2001)]
    assert len({column[0] for column in columns}) <= (64 if rounding else 16)
    assert len(set(columns)) > 1000


def test_coarse_samples_allow_for_rounding_and_show_other_values():
    draws = random.Random(0)
    for _ in range(200):
        values = [draws.gauss() * 10 ** draws.uniform(-3, 3) for _ in range(16)]
        ours = sent((value, 0.01 * abs(value)) for value in values)
        rounded = (
            (v * draws.uniform(0.991, 1.009), draws.uniform(0.009, 0.011) * abs(v)) for v in values
        )
        assert not difference(ours, sent(rounded))
        assert "item['x']" in difference(ours, sent((v, 0.01 * abs(v)) for v in values[::-1]))


def test_a_store_with_the_checksum_of_0_5_0_has_the_same_agreement():
    stored = {"agreed": {"sites": [{"batch": 4, "checksum": 7}]}}
    assert Declarations(stored, lambda: 0.0).agreed.sites == (SiteData(batch=4),)


def test_a_waiting_site_gets_the_agreement_though_the_other_has_come_and_gone():
    desk = Desk()
    assert desk.ask(1, 6) is None
    agreed = desk.ask(0)
    desk.declarations.forget(0)  # joins a finished run, and ends at once
    assert agreed.rounds == 10 and desk.ask(1, 6) == agreed
    desk.declarations.forget(1)
    assert desk.ask(1, 6) is None  # a new process needs a new agreement


def test_a_site_that_differs_is_refused_until_the_other_has_ended():
    desk = Desk()
    desk.ask(0)
    with pytest.raises(EventRefused, match="worker 1 has 99 examples, and worker 0 has 100"):
        desk.ask(1, examples=99)
    with pytest.raises(EventRefused, match="worker 1 asks for 20 steps, and worker 0 for 95"):
        desk.ask(1, steps=20)
    desk.now_s = 60.0
    assert desk.ask(1, steps=20) is None and desk.ask(0, steps=20).rounds == 2


def test_newcomers_resume_a_run_with_the_batches_of_its_planned_sites():
    desk = Desk(newcomers=True, max_workers=4, start_timeout=5)
    desk.ask(0)
    agreed = desk.declarations.agreed = desk.ask(1, 6)
    desk.now_s = 100.0
    assert desk.ask(2) is None and desk.ask(3) is None
    desk.now_s = 105.0
    assert desk.ask(2) == desk.ask(3) == agreed
    desk.now_s = 200.0
    assert desk.ask(2) is None
    for record in desk.membership.seats:
        desk.membership.retire(record, "it stays away")
    assert desk.ask(2) == agreed
    assert [site.batch for site in desk.ask(2, 8).sites] == [8, 8]


def test_an_absent_site_is_waited_for_once_and_counts_by_its_batch_size():
    desk = Desk([2, 3], min_workers=1, start_timeout=5)
    assert desk.ask(0, stage=Stage.BATCH) is None
    desk.now_s = 5.0
    assert desk.ask(0, stage=Stage.BATCH) is not None
    assert [site.batch for site in desk.ask(0).sites] == [4, 6]
