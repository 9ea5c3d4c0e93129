"""What a program has not told its run is followed, or refused before it spoils the model."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from test_several_models import descend, layer
from torch import nn
from torch.optim import lr_scheduler as lr
from torch.utils.data import DataLoader

import gossamer as gm
from gossamer.errors import ConfigError
from gossamer.program.ranks.site import ALONE
from gossamer.program.schedule.unpassed import sole_schedulers
from gossamer.program.state.optimizer import UserOptimizer, UserSchedule
from harnesses.joining import PATIENCE_S, coordinator
from harnesses.thread_sites import thread_sites

METHOD = gm.LocalSGD(inner_steps=2)


def one_site(folder: Path):
    return coordinator(folder, METHOD, workers=1, rounds=None, linger_s=0.0)


def test_only_an_optimizers_sole_outermost_scheduler_is_taken() -> None:
    nested, two, saved, none = (torch.optim.SGD(layer(0).parameters()) for _ in range(4))
    phases = lr.SequentialLR(nested, [lr.LinearLR(nested), lr.StepLR(nested, 2)], [3])
    _both = lr.LinearLR(two), lr.ReduceLROnPlateau(two)
    plateau = lr.ReduceLROnPlateau(saved)
    assert sole_schedulers([nested, two, saved, none], []) == [phases, plateau]
    assert sole_schedulers([saved], [{"held": [plateau]}]) == []


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.parametrize("case", ["late", "late plateau", "one of two"])
def test_a_scheduler_that_the_run_cannot_follow_is_refused(case: str, tmp_path: Path) -> None:
    model = layer(0)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    early = [lr.LinearLR(optimizer), lr.StepLR(optimizer, 9)] if case == "one of two" else []
    how = "was not passed" if early else "was made after"
    with one_site(tmp_path) as address:
        run = gm.join(address, model=model, optimizer=optimizer)
        with pytest.raises(ConfigError, match=rf"LR\w* that {how}.*`run.prepare`"), run:
            for step in run.steps(8):
                descend(optimizer, model.weight)
                if step == 3 and case == "late plateau":
                    lr.ReduceLROnPlateau(optimizer).step(1.0)
                elif step == 3:
                    (early[1] if early else lr.StepLR(optimizer, 9)).step()
                run.step(1.0)
    assert step == 3


def test_a_late_scheduler_that_goes_by_the_runs_progress_works(tmp_path: Path) -> None:
    model, rates = layer(0), []
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    with one_site(tmp_path) as address:
        run = gm.join(address, model=model, optimizer=optimizer)
        for step in run.steps(4):
            if not step:
                scheduler = lr.LambdaLR(optimizer, lambda _: 1 - run.progress)
            rates.append(optimizer.param_groups[0]["lr"])
            descend(optimizer, model.weight)
            run.step(1.0)
            scheduler.step()
    assert rates == [1, 0.75, 0.5, 0.25]


@pytest.mark.extended
def test_sites_get_the_rates_of_the_program_alone_from_an_unpassed_scheduler(tmp_path) -> None:
    def site(worker: int) -> list[float]:
        model, rates = layer(0), []
        optimizer = torch.optim.SGD(model.parameters(), 0.01)
        scheduler = lr.LambdaLR(optimizer, lambda step: 1 - step / 8)
        run = gm.join(address, model=model, optimizer=optimizer, worker=worker)
        loader = run.prepare(DataLoader(range(8)))
        for _ in run.epochs(1):
            for _ in loader:
                rates.append(100 * optimizer.param_groups[0]["lr"])
                descend(optimizer, model.weight)
                scheduler.step()
                run.step(1.0)
        return rates

    with (
        coordinator(tmp_path, METHOD, workers=2, rounds=None, linger_s=0.2) as address,
        ThreadPoolExecutor(2) as pool,
    ):
        for rates in pool.map(site, (0, 1), timeout=PATIENCE_S):
            assert rates == pytest.approx([1, 0.75, 0.5, 0.25])


class Unfreezing:
    """A loop that begins to train its first layer at step 3."""

    def __init__(self, *, adds_once: bool, has_scheduler: bool) -> None:
        self.model = nn.Sequential(layer(0), layer(1))
        self.optimizer = torch.optim.Adam(self.model[1].parameters(), 0.1)
        self.scheduler = lr.ExponentialLR(self.optimizer, 0.9) if has_scheduler else None
        self.adds_once, self.has_added = adds_once, False

    def step(self, step: int) -> None:
        if not step:
            self.model[0].requires_grad_(False)
        if step == 3 or (step > 3 and not (self.adds_once or self.has_added)):
            self.has_added = True
            group = {"params": self.model[0].requires_grad_().parameters(), "betas": (0.5, 0.9)}
            self.optimizer.add_param_group(group | {"lr": 0.02})
        descend(self.optimizer, self.model(torch.eye(3)) - step)
        if self.scheduler:
            self.scheduler.step()


@pytest.mark.extended
@pytest.mark.parametrize(("adds_once", "has_scheduler"), [(True, False), (False, True)])
def test_a_restarted_loop_has_the_group_that_it_had_added(adds_once, has_scheduler, tmp_path):
    plain, *attempts = (
        Unfreezing(adds_once=adds_once, has_scheduler=has_scheduler) for _ in range(3)
    )
    for step in range(10):
        plain.step(step)
    steps = []
    with one_site(tmp_path) as address:
        for own, crash_at in zip(attempts, (7, None), strict=True):
            run = gm.join(address, model=own.model, optimizer=own.optimizer, folder=tmp_path)
            with suppress(MemoryError), run:
                for step in run.steps(10):
                    if step == crash_at:
                        raise MemoryError
                    steps.append(step)
                    own.step(step)
                    run.step(1.0)
    assert steps == [*range(7), *range(6, 10)]
    torch.testing.assert_close(own.model.state_dict(), plain.model.state_dict())
    assert "add_param_group" not in vars(own.optimizer)


def test_a_schedule_from_before_a_group_was_added_can_be_loaded() -> None:
    own = Unfreezing(adds_once=True, has_scheduler=True)
    schedule = UserSchedule([own.scheduler], UserOptimizer(own.optimizer))
    saved = schedule.state()
    own.step(3)
    schedule.load(saved)
    assert [group["lr"] for group in own.optimizer.param_groups] == pytest.approx([0.1, 0.018])


def test_a_group_that_no_site_would_average_is_refused(tmp_path: Path) -> None:
    model = layer(0)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with one_site(tmp_path) as address:
        run = gm.join(address, model=model, optimizer=optimizer)
        with pytest.raises(ConfigError, match="each site would train its own"), run:
            for _ in run.steps(4):
                optimizer.add_param_group({"params": layer(1).parameters()})
    assert len(optimizer.param_groups) == 1


@pytest.mark.extended
@pytest.mark.parametrize("shard", [None, True])
def test_a_site_with_other_data_of_equal_length_is_refused(shard, tmp_path, notices) -> None:
    def site(worker: int, examples: range) -> list[int]:
        model, seen = layer(0), []
        run = gm.join(address, model=model, worker=worker)
        loader = run.prepare(DataLoader(examples), shard=shard)
        for _ in run.epochs(1):
            for batch in loader:
                seen += batch.tolist()
                run.step(1.0)
        return seen

    with (
        coordinator(tmp_path, METHOD, workers=2, rounds=None, linger_s=0.2) as address,
        ThreadPoolExecutor(1) as pool,
    ):
        first = pool.submit(site, 0, range(8))
        if shard:
            site(1, range(8, 16))
            assert "datasets_differ" in notices.codes
            return
        with pytest.raises(ConfigError, match=r"data of worker 1 differs.*`shard=False`"):
            site(1, range(8, 16))
        assert sorted(site(1, range(8)) + first.result(PATIENCE_S)) == list(range(8))


@pytest.mark.extended
@pytest.mark.parametrize("begins_equal", [False, True])
def test_ranks_that_train_an_outside_matrix_apart_are_refused(begins_equal, tmp_path) -> None:
    def rank(site) -> None:
        model, head = layer(0), layer(0 if begins_equal else site.rank)
        optimizer = torch.optim.SGD([*model.parameters(), *head.parameters()], 0.1)
        run = gm.join(address, site=site, model=model, optimizer=optimizer)
        with pytest.raises(ConfigError, match=r"outside the model separately.*`state=`"), run:
            for _ in run.steps(8):
                descend(optimizer, head.weight - site.rank)
                own = head.weight.detach().clone()
                run.step(1.0)
        assert begins_equal or head.weight.equal(own)

    with (
        patch("gossamer.program.joining.site_of", lambda site: site or ALONE),
        one_site(tmp_path) as address,
        ThreadPoolExecutor(2) as pool,
    ):
        list(pool.map(rank, thread_sites(2), timeout=PATIENCE_S))
