"""The shares that a coordinator gives the sites' own data, and programs that train with them."""

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

import gossamer as gm
from gossamer.cluster.changes import check_changes
from gossamer.cluster.coordinator.agreements.site_sizes import SiteSizes
from gossamer.cluster.settings import USER_TASK, CoordinatorSettings
from gossamer.errors import ConfigError
from gossamer.program.site.registration import described_own_data, examples_in
from gossamer.runtime.membership.protocol import JoinRequest, OwnData
from gossamer.runtime.membership.spec import EventRefused
from gossamer.runtime.membership.state_machine import Membership
from harnesses.joining import PATIENCE_S, coordinator_and_syncers


def settings_with(weights):
    configuration = {"train": {"data_weights": weights}, "task": USER_TASK}
    return CoordinatorSettings(
        store=Path("unused"), workers=3, rounds=2, deadline=9, configuration=configuration
    )


def begun(weights, examples, earlier=None):
    stored = json.loads(json.dumps(earlier.dump())) if earlier else {}
    sizes = SiteSizes(settings_with(weights), stored)
    for worker, count in enumerate(examples):
        sizes.note_join(worker, OwnData(examples=count), is_fixed=False)
    sizes.begin()
    return sizes


def test_a_resumed_run_remembers_an_absent_sites_size_and_takes_new_weights(notices):
    first = begun("size", [10, 20, 70])
    assert first.shares == begun("size", [10], first).shares == (0.1, 0.2, 0.7)
    assert begun([2, 1, 1], [10], first).shares == (0.5, 0.25, 0.25)
    assert begun(None, [10, 20, 70]).shares is None and not notices.codes


def test_a_site_that_has_never_come_gets_its_true_share_at_the_next_start(notices):
    sizes = begun("size", [10, 30])
    sizes.note_join(2, OwnData(examples=60), is_fixed=True)
    assert sizes.shares == (1 / 6, 1 / 2, 1 / 3)
    assert {*notices.codes} == {"data_size_assumed", "data_size_changed"}
    assert begun("size", [10], sizes).shares == (0.1, 0.3, 0.6)


@pytest.mark.parametrize(
    ("examples", "shares"), [([None] * 3, (1 / 3,) * 3), ([10, None, 30], (1 / 6, 1 / 3, 1 / 2))]
)
def test_a_site_whose_own_data_has_no_size_gets_an_average_share(examples, shares):
    sizes = SiteSizes(settings_with(None), {})
    for worker, count in enumerate(examples):
        sizes.note_join(worker, OwnData(examples=count, implies_size=True), is_fixed=False)
    sizes.begin()
    assert sizes.shares == shares


def test_only_planned_sites_join_a_run_with_weights():
    membership = Membership(settings_with(None).plan(), "0" * 32, now_s=0)
    newcomer = JoinRequest.model_construct(worker=3)
    begun(None, [1]).check(newcomer, membership)
    with pytest.raises(EventRefused, match="no further site"):
        begun("equal", [1]).check(newcomer, membership)


def test_a_resume_can_add_or_change_a_programs_weights_but_not_forget_them():
    unset, size, equal = (settings_with(own).configuration for own in (None, "size", "equal"))
    for old, new in (unset, size), (size, equal):
        check_changes(old, new, has_syncers=True, is_finished=False)
    with pytest.raises(ConfigError, match="give that value again"):
        check_changes(size, unset, has_syncers=True, is_finished=False)


def test_the_size_of_an_unprepared_loader_is_what_its_site_reads():
    quarter = DataLoader(range(40), 3, sampler=DistributedSampler(range(40), 4, 0))
    assert examples_in([DataLoader(range(40), 3)], ranks=1) == 40
    assert examples_in([quarter], ranks=2) == 20
    with pytest.raises(ConfigError, match="a list such as"):
        described_own_data(examples_in([iter(())], ranks=1), "size", gm.DiLoCo(), is_implied=False)
    own, warning = described_own_data(None, None, gm.DiLoCo(), is_implied=True)
    assert own.implies_size and "a list such as" in warning


@pytest.mark.extended
@pytest.mark.slow
def test_programs_with_their_own_data_learn_the_mean_of_all_examples(tmp_path):
    def site(worker):
        model = torch.nn.Linear(1, 1, bias=False)
        torch.nn.init.constant_(model.weight, 0.5)
        optimizer = torch.optim.SGD(model.parameters(), 0.25)
        run = gm.join(address, model=model, optimizer=optimizer, worker=worker, folder=tmp_path)
        own = torch.full(((32, 8)[worker],), float(worker))
        loader = run.prepare(DataLoader(own, 2), shard=False)
        for _ in run.epochs(2):
            for batch in loader:
                optimizer.zero_grad()
                (model.weight - batch).square().mean().backward()
                optimizer.step()
                run.step()
        return [model.weight.item(), *run.summary["data_weights"]]

    method = gm.DiLoCo(inner_steps=10, outer_learning_rate=1, outer_momentum=0)
    with (
        ThreadPoolExecutor(2) as threads,
        coordinator_and_syncers(tmp_path, method, workers=2, rounds=None) as address,
    ):
        for result in threads.map(site, range(2), timeout=PATIENCE_S):
            assert result == pytest.approx([0.2, 0.8, 0.2], abs=1e-3)
