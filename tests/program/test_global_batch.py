"""`train.global_batch`: own loops and both Trainers, with sites in threads.

The loss is linear in the weights, so a step's gradient is the mean of its examples' numbers.
"""

import json
import math
import random
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from fractions import Fraction
from itertools import pairwise
from statistics import fmean
from types import SimpleNamespace
from typing import NamedTuple

import pytest
import pytorch_lightning as pl
import torch
from torch import nn
from torch.distributed.fsdp import CPUOffload, CPUOffloadPolicy, OffloadPolicy
from torch.optim.lr_scheduler import LambdaLR, LinearLR
from torch.utils.data import DataLoader, IterableDataset
from transformers import Trainer, TrainingArguments, get_linear_schedule_with_warmup

import gossamer as gm
from gossamer.cluster.record.folder_settings import configurations_in
from gossamer.decoupled.merging.outer_step import IntervalRule
from gossamer.errors import ConfigError
from gossamer.integrations import GossamerCallback, LightningCallback
from gossamer.integrations.hugging_face.batch import has_offloaded_optimizer
from gossamer.methods import RECOMMENDED, build_method
from gossamer.program.loaders.batch_division import BatchDivision, MicroBatchLimit
from gossamer.program.schedule.rate_checks import OwnCounterCheck
from gossamer.program.state.offloading import is_offloaded
from gossamer.program.state.optimizer import UserOptimizer
from gossamer.training.optimizers.inner import InnerOptimizer
from harnesses.decoupled_runs import run as simulate
from harnesses.joining import PATIENCE_S, coordinator_and_syncers

pytestmark = pytest.mark.filterwarnings("ignore")  # Lightning's advice

RATE = 1e-6  # far below the safe rate
MICRO = 4
EXAMPLES = 288
DIVIDING = gm.DiLoCo(inner_steps=3, step_factor="auto", outer="auto")
DEFAULT = build_method(RECOMMENDED, {"inner_steps": 3, "merge_every": "auto"})
_building = threading.Lock()  # Accelerate's state is global


class Step(NamedTuple):
    """An optimizer step: the run's step before it, and the scheduled and the used rate."""

    number: int
    batches: list[list[int]]
    gradient: float
    rate: float
    used_rate: float

    @property
    def examples(self):
        return [example for batch in self.batches for example in batch]


class Recording(torch.optim.Adam):
    """An optimizer that notes its steps in its model."""

    def __init__(self, model):
        super().__init__(model.parameters(), RATE)
        self.model = model

    def step(self, closure=None):
        loss = closure and closure()
        self.model.note_step(self.param_groups[0]["lr"])
        return loss


class Site(pl.LightningModule):
    def __init__(self, accumulate, fails_at=None):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(1, 1))
        self.accumulate = accumulate
        self.fails_at = fails_at
        self.steps = []
        self.batches = []
        self.wait_for_others = lambda: None

    def forward(self, labels):
        if not self.run.is_inside:  # the trial of a micro-batch's parts
            return {"loss": (self.weight * labels).mean()}
        if self.run.steps_completed == self.fails_at:
            raise MemoryError
        self.batches.append(labels.tolist())
        self.rate = self.optimizer.param_groups[0]["lr"]
        return {"loss": (self.weight * labels).mean()}

    def note_step(self, used_rate):
        gradient = float(self.weight.grad)
        number = self.run.steps_completed
        self.steps.append(Step(number, self.batches, gradient, self.rate, used_rate))
        self.batches = []

    def training_step(self, batch):
        return self(batch)

    def configure_optimizers(self):
        steps = self.trainer.estimated_stepping_batches
        scheduler = LambdaLR(self.optimizer, lambda step: 1 - step / steps)
        return [self.optimizer], [{"scheduler": scheduler, "interval": "step"}]


def program_steps(site):
    return EXAMPLES // (MICRO * site.accumulate)


def own_loop(site, out, *, steps=None, data=range(EXAMPLES), per_batch=False, asks=True):
    run, optimizer = site.run, site.optimizer
    length = steps or program_steps(site) * (site.accumulate if per_batch else 1)
    scheduler = LinearLR(optimizer, 1.0, 0.0, length)
    run.use(site, optimizer=optimizer)
    accumulate = site.accumulate
    if asks:
        accumulate = run.accumulation(accumulate, by_epochs=steps is None)
    loader, scheduler = run.prepare(DataLoader(data, MICRO), scheduler)

    def train(batch, number):
        (site(batch)["loss"] / accumulate).backward()
        is_last = number % accumulate == 0
        if is_last:
            optimizer.step()
            optimizer.zero_grad()
        if is_last or per_batch:
            scheduler.step()
        if is_last:
            run.step(1.0 + run.worker)

    with run:
        if steps:
            batches = iter(loader)
            for _ in run.steps(steps):
                for number in range(accumulate):
                    train(next(batches), number + 1)
            return
        for _ in run.epochs(1, **{} if asks else {"accumulate": accumulate}):
            for number, batch in enumerate(loader, 1):
                train(batch, number)


def hugging_face(site, out, *, steps=None, sizes_scheduler=False, labels=range(EXAMPLES)):
    scheduler = None
    if sizes_scheduler:
        scheduler = get_linear_schedule_with_warmup(site.optimizer, 0, program_steps(site))
    with _building:
        arguments = TrainingArguments(
            str(out), num_train_epochs=1, max_steps=steps or -1, per_device_train_batch_size=MICRO,
            gradient_accumulation_steps=site.accumulate, max_grad_norm=0, save_strategy="no",
            report_to="none", disable_tqdm=True, use_cpu=True,
        )  # fmt: skip
        trainer = Trainer(
            site,
            arguments,
            train_dataset=[{"labels": number} for number in labels],
            callbacks=[GossamerCallback(site.run)],
            optimizers=(site.optimizer, scheduler),
        )
    site.wait_for_others()  # their `TrainingArguments` reset that state
    trainer.train()
    assert arguments.gradient_accumulation_steps == site.accumulate


def own_scheduler(site, out):
    hugging_face(site, out, sizes_scheduler=True)


def scheduler_per_batch(site, out):
    own_loop(site, out, per_batch=True)


def lightning(site, out, *, steps=None):
    trainer = pl.Trainer(
        accelerator="cpu", max_epochs=1, max_steps=steps or -1, logger=False,
        accumulate_grad_batches=site.accumulate, enable_progress_bar=False,
        enable_model_summary=False, enable_checkpointing=False,
        callbacks=[LightningCallback(site.run)],
    )  # fmt: skip
    trainer.fit(site, DataLoader(range(EXAMPLES), MICRO, shuffle=True))


def together(folder, fit, sites, *, method=DIVIDING, global_batch=None, rounds=None, **options):
    def train(worker):
        site = sites[worker]
        site.run = gm.join(address, worker=worker, folder=folder / "run", checkpoint_every=1)
        site.optimizer = Recording(site)
        site.wait_for_others = built.wait
        fit(site, folder / "out", **options)

    built = threading.Barrier(len(sites), timeout=PATIENCE_S)
    store = folder / f"store-{len(list(folder.iterdir()))}"
    store.mkdir()
    size = {"workers": len(sites), "rounds": rounds, "global_batch": global_batch}
    with (
        suppress(MemoryError),
        coordinator_and_syncers(store, method, **size) as address,
        ThreadPoolExecutor(len(sites)) as threads,
    ):
        list(threads.map(train, range(len(sites)), timeout=PATIENCE_S))
    return [step for site in sites for step in site.steps]


def site_sizes(fit, accumulate, sites):
    """Return a site's sizes; only a Trainer's micro-batches shrink, as their loss is known."""
    shrunk = {} if fit is own_loop else {(3, 2): 3, (1, 2): 2, (1, 3): 2}
    micro = shrunk.get((accumulate, sites), MICRO)
    return {"accumulate": math.ceil(accumulate / sites), "micro": micro}


def check_once(steps):
    trained = Counter(example for step in steps for example in step.examples)
    assert trained == Counter(range(EXAMPLES))


def check_steps(steps, *, accumulate, program_accumulate, sites, micro=MICRO):
    """Check sizes, gradients, and that rates are those of the program at that point of the data."""
    assert steps
    program_batch = MICRO * program_accumulate
    for step in steps:
        assert [len(batch) for batch in step.batches] == [micro] * accumulate
        assert step.gradient == pytest.approx(fmean(step.examples))
        share = step.number * sites * accumulate * micro / EXAMPLES
        assert step.rate == pytest.approx(RATE * (1 - share), abs=RATE * program_batch / EXAMPLES)
        assert step.rate >= RATE * (1 - share) * 0.9999
        factor = sites / math.sqrt(program_batch / (accumulate * micro))
        assert step.used_rate == pytest.approx(factor * step.rate)


@pytest.mark.parametrize(
    ("given", "sites", "sizes", "expected"),
    [
        ("auto", 2, (8, 16), (4, 16)),
        ("auto", 3, (8, 16), (3, 16)),
        ("auto", 4, (3, 16), (1, 16)),
        ("keep", 2, (3, 16), (2, 12)),
        ("keep", 4, (8, 16), (2, 16)),
        ("keep", 4, (1, 2), (1, 1)),
        ("grow", 4, (8, 16), (8, 16)),
    ],
)
def test_the_accumulation_is_lowered_first_and_sizes_are_rounded_up(given, sites, sizes, expected):
    division = BatchDivision(given, sites)
    accumulate = division.lower_accumulation(sizes[0], by_epochs=True)
    assert (accumulate, division.lower_micro_batch(sizes[1])) == expected
    assert division.divisor == Fraction(math.prod(sizes), math.prod(expected))


@pytest.mark.parametrize(
    ("sites", "sizes", "least", "expected"),
    [
        (4, (1, 16), 1, (1, 4)),
        (4, (2, 16), 1, (1, 8)),
        (3, (1, 8), 1, (1, 3)),
        (3, (2, 4), 1, (1, 3)),
        (3, (4, 2), 1, (3, 1)),
        (4, (1, 16), 8, (1, 8)),
        (4, (2, 16), 16, (1, 16)),
        (3, (4, 2), 2, (1, 2)),  # 6 is nearer to 8 than 12 is
        (4, (8, 16), None, (2, 16)),
        (3, (8, 16), None, (3, 16)),
    ],
)
def test_micro_batches_shrink_where_needed_and_as_far_as_measured(sites, sizes, least, expected):
    def measure(_):
        assert least, "the accumulation suffices"
        return MicroBatchLimit(least)

    division = BatchDivision("auto", sites)
    division.lower_both(*sizes, measure)
    accumulate = division.lower_accumulation(sizes[0], by_epochs=True)
    assert (accumulate, division.lower_micro_batch(sizes[1])) == expected


def test_a_program_that_counts_steps_gets_no_fewer_examples_than_alone():
    assert BatchDivision("auto", 3).lower_accumulation(4, by_epochs=False) == 2


@pytest.mark.parametrize(
    ("given", "micro_batch", "expected"),
    [("auto", 1, 6), ("auto", 3, 3), ("auto", 8, 1), ("keep", 1, 1)],
)
def test_a_step_that_is_clipped_by_its_own_norm_keeps_eight_examples(given, micro_batch, expected):
    division = BatchDivision(given, 6)
    division.keep_enough_examples(micro_batch)
    assert division.lower_accumulation(6, by_epochs=True) == expected


def test_an_offloaded_optimizer_keeps_its_batch_unless_the_user_insists():
    class CPUOffloadOptimizer(torch.optim.SGD): ...

    model = nn.Linear(1, 1)
    assert not is_offloaded(model, torch.optim.SGD(model.parameters()))
    assert is_offloaded(None, CPUOffloadOptimizer(model.parameters()))
    for given, expected in ("auto", 8), ("keep", 4):
        division = BatchDivision(given, 2)
        division.is_offloaded = is_offloaded(model, [CPUOffloadOptimizer(model.parameters())])
        assert division.lower_accumulation(8, by_epochs=True) == expected


@pytest.mark.parametrize(
    ("zero", "of_fsdp", "expected"),
    [
        ({"offload_optimizer": {"device": "cpu"}}, None, True),
        ({"offload_optimizer": {"device": "none"}}, None, False),
        (None, CPUOffload(offload_params=True), True),
        (None, CPUOffload(offload_params=False), False),
        (None, CPUOffloadPolicy(), True),
        (None, OffloadPolicy(), False),
    ],
)
def test_a_trainers_plugins_tell_whether_it_will_offload(zero, of_fsdp, expected):
    state = SimpleNamespace(
        deepspeed_plugin=SimpleNamespace(deepspeed_config={"zero_optimization": zero}),
        fsdp_plugin=SimpleNamespace(cpu_offload=of_fsdp),
    )
    accelerator = SimpleNamespace(state=state)
    trainer = SimpleNamespace(is_deepspeed_enabled=bool(zero), accelerator=accelerator)
    assert has_offloaded_optimizer(trainer) == expected


def test_a_program_alone_keeps_its_accumulation():
    run = gm.join()
    assert (run.accumulation(8), run.mean_count(3), run.mean_count(5)) == (8, 3, 5)


@pytest.mark.extended
@pytest.mark.matrix
@pytest.mark.parametrize("fit", [own_loop, hugging_face, lightning])
@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("accumulate", [8, 3, 1])
def test_sites_lower_the_accumulation_and_keep_data_and_schedule(tmp_path, fit, count, accumulate):
    steps = together(tmp_path, fit, [Site(accumulate) for _ in range(count)])
    check_once(steps)
    check_steps(
        steps, program_accumulate=accumulate, sites=count, **site_sizes(fit, accumulate, count)
    )


@pytest.mark.extended
@pytest.mark.parametrize("name", ["factored_gossip-auto", "gasloc-auto"])
def test_the_other_systems_presets_divide_the_batch_too(tmp_path, name):
    steps = together(tmp_path, own_loop, [Site(8), Site(8)], method=build_method(name, {}))
    check_once(steps)
    check_steps(steps, accumulate=4, program_accumulate=8, sites=2)


@pytest.mark.extended
@pytest.mark.parametrize(("fit", "micro"), [(own_scheduler, 3), (scheduler_per_batch, MICRO)])
def test_a_schedule_that_the_script_has_sized_ends_with_the_run(tmp_path, fit, micro, notices):
    steps = together(tmp_path, fit, [Site(3), Site(3)])
    for step in steps:
        share = step.number * 2 * 2 * micro / EXAMPLES
        assert step.rate == pytest.approx(RATE * (1 - share), abs=RATE * 3 * MICRO / EXAMPLES)
    assert len(steps) == EXAMPLES / (2 * micro) and not notices.texts("schedule_length")


@pytest.mark.extended
@pytest.mark.matrix
@pytest.mark.parametrize("fit", [own_loop, hugging_face, lightning])
@pytest.mark.parametrize("accumulate", [8, 3, 1])
def test_a_killed_run_resumes_on_more_sites(tmp_path, fit, accumulate):
    saved_steps = 3
    first = together(tmp_path, fit, [Site(accumulate, fails_at=saved_steps + 1) for _ in range(2)])
    later = together(tmp_path, fit, [Site(accumulate) for _ in range(3)])
    check_once([step for step in first if step.number < saved_steps] + later)
    # The third site joins after a round, and the epoch's last step may be short.
    numbers = sorted({step.number for step in later})
    whole = [step for step in later if step.number in numbers[3:-1]]
    check_steps(whole, program_accumulate=accumulate, sites=3, **site_sizes(fit, accumulate, 3))


@pytest.mark.extended
@pytest.mark.standard
def test_the_default_keeps_the_programs_steps_in_rounds_of_as_many_examples(tmp_path, notices):
    steps = together(tmp_path, own_loop, [Site(2), Site(2)], method=DEFAULT)
    # Steps that miss their merge, as on a busy machine, are repeated.
    assert {example for step in steps for example in step.examples} == set(range(EXAMPLES))
    assert {len(step.examples) for step in steps} == {MICRO}
    stored = next(configurations_in(tmp_path / "run"))
    assert (stored["method"]["inner_steps"], stored["train"]["rounds"]) == (2 * 3, 36 // 6)
    line = notices.texts("steps_and_batch")[0]
    assert line.startswith("36 steps for each of 2 sites, with a global batch of 8 (the program ")
    assert "alone: 36 steps, with a batch of 8); learning-rate scaling: x1.41 " in line
    assert line.endswith("this site accumulates 1 in place of 2")
    assert "only 4 of its examples" in notices.texts("few_examples_in_step")[0]


@pytest.mark.extended
@pytest.mark.parametrize(
    "given",
    [
        {"global_batch": "grow"},
        {"method": gm.DiLoCo(inner_steps=3)},
        {"global_batch": "grow", "steps": 3},
        {"rounds": 1},
    ],
)
def test_the_batch_stays_whole_where_dividing_it_was_not_asked_for(tmp_path, given):
    steps = together(tmp_path, hugging_face, [Site(2), Site(2)], **given)
    assert {len(step.examples) for step in steps} == {2 * MICRO}


def test_given_rounds_leave_the_batch_of_a_loop_over_epochs_whole(tmp_path):
    steps = together(tmp_path, own_loop, [Site(2), Site(2)], rounds=1)
    assert {len(step.examples) for step in steps} == {2 * MICRO}


class Stream(IterableDataset):
    def __iter__(self):
        return iter(range(EXAMPLES))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("fit", "given"),
    [
        (own_loop, {}),
        (own_loop, {"steps": 24}),
        (own_loop, {"steps": 24, "data": Stream()}),
        (hugging_face, {"steps": 24}),
        (lightning, {"steps": 24}),
    ],
)
def test_keep_also_divides_micro_batches_and_programs_that_count_steps(tmp_path, fit, given):
    steps = together(tmp_path, fit, [Site(3), Site(3)], global_batch="keep", **given)
    check_once(steps)
    check_steps(steps, accumulate=2, program_accumulate=3, sites=2, micro=3)


@pytest.mark.extended
@pytest.mark.parametrize("fit", [own_loop, hugging_face, lightning])
def test_a_program_that_counts_steps_trains_one_machines_examples(tmp_path, fit):
    steps = together(tmp_path, fit, [Site(4), Site(4)], steps=EXAMPLES // (4 * MICRO))
    check_once(steps)
    check_steps(steps, accumulate=2, program_accumulate=4, sites=2)


@pytest.mark.extended
def test_a_trainer_without_accumulation_keeps_its_steps_unwarned(tmp_path, notices):
    steps = together(tmp_path, hugging_face, [Site(1), Site(1)], steps=12)
    assert [len(step.examples) for step in steps] == [MICRO // 2] * 2 * 12
    assert notices.texts("steps_and_batch")[0].endswith("has batches of 2 in place of 4")
    assert {"few_examples_in_step", "whole_micro_batches"}.isdisjoint(notices.codes)


class Contrasting(Site):
    """A model whose loss has each example relative to the others of its batch."""

    def __init__(self, accumulate):
        super().__init__(accumulate)
        self.table = nn.Parameter(torch.zeros(EXAMPLES))

    def forward(self, labels):
        scores = (self.table[labels] + labels / EXAMPLES).log_softmax(0)
        return {"loss": super().forward(labels)["loss"] / EXAMPLES - scores[0]}


@pytest.mark.extended
@pytest.mark.parametrize(
    ("fit", "steps", "cost"),
    [
        (hugging_face, None, "2 times the program's batch, takes 50% of its steps"),
        (lightning, None, "2 times the program's batch, takes 50% of its steps"),
        (hugging_face, 36, "reads 2 times its data"),
    ],
)
def test_examples_that_affect_each_other_keep_whole_micro_batches(
    tmp_path, notices, fit, steps, cost
):
    trained = together(tmp_path, fit, [Contrasting(1), Contrasting(1)], steps=steps)
    check_once(trained)
    assert {len(step.examples) for step in trained} == {MICRO}
    told = notices.texts("whole_micro_batches")[0]
    assert "their examples affect each other" in told and cost in told
    assert "keep" not in told + notices.texts("steps_and_batch")[0]


@pytest.mark.extended
@pytest.mark.parametrize("steps", [None, 24])
def test_a_run_that_began_with_whole_batches_keeps_its_position_and_length(tmp_path, steps):
    saved_steps = 3
    stopping = [Site(1, fails_at=saved_steps + 1) for _ in range(2)]
    first = together(tmp_path, hugging_face, stopping, global_batch="grow", steps=steps)
    later = together(tmp_path, hugging_face, [Site(1), Site(1)], steps=steps)
    assert {len(step.examples) for step in later} == {MICRO // 2}
    saved = [step for step in first if step.number < saved_steps]
    if steps is None:
        check_once(saved + later)
        return
    assert sorted(step.number for step in saved + later) == sorted([*range(steps)] * 2)
    assert max(Counter(each for step in saved + later for each in step.examples).values()) == 1


@pytest.mark.extended
def test_sites_without_loaders_agree_on_rounds_whatever_they_accumulate(tmp_path, notices):
    def fit(site, _):
        site.run.use(site, optimizer=site.optimizer)
        site.run.accumulation(site.accumulate, by_epochs=False)
        for _ in site.run.steps(12):
            site.run.step(1.0 + site.run.worker)

    sites = [Site(1), Site(4)]
    together(tmp_path, fit, sites, method=DEFAULT)
    assert [site.run.num_rounds for site in sites] == [12 // 3] * 2
    assert "length_overruled" not in notices.codes


@pytest.mark.extended
def test_programs_and_recipes_apply_equal_rates(tmp_path, monkeypatch):
    steps = together(tmp_path, own_loop, [Site(1), Site(1)], global_batch="keep", steps=6)
    of_recipe = []
    monkeypatch.setattr(InnerOptimizer, "step", lambda _, rate: of_recipe.append(rate))
    monkeypatch.setattr(
        "gossamer.training.engine.learning_rate_at", lambda step, _, total: RATE * (1 - step / 6)
    )
    training = gm.Training(learning_rate=RATE, global_batch="keep")
    simulate(DIVIDING, workers=2, rounds=2, training=training)
    del of_recipe[0]  # a trial step, which measures the memory
    assert sorted(of_recipe) == pytest.approx(sorted(step.used_rate for step in steps))
    assert max(of_recipe) == pytest.approx(math.sqrt(2) * RATE)


@pytest.mark.extended
def test_a_loop_that_has_not_asked_keeps_its_batch_and_is_told(tmp_path, notices):
    steps = together(tmp_path, own_loop, [Site(2), Site(2)], asks=False)
    assert {len(step.batches) for step in steps} == {2}
    assert "`run.accumulation(2)` would keep more" in notices.texts("steps_and_batch")[0]


def warming_up(site, out, *, time):
    run, optimizer = site.run, torch.optim.SGD(site.parameters(), 0.1)
    run.use(site, optimizer=optimizer)
    accumulate = run.accumulation(site.accumulate)
    loader = run.prepare(DataLoader(range(48), 2))
    for _ in run.epochs(1):
        for number, _ in enumerate(loader):
            if number % accumulate == accumulate - 1:
                optimizer.param_groups[0]["lr"] = 0.1 * time(run, loader, len(site.steps))
                site.steps.append(optimizer.param_groups[0]["lr"])
                run.step(1.0 + run.worker)


@pytest.mark.extended
def test_a_rate_by_the_loops_own_count_is_refused_where_it_would_lag(tmp_path):
    with pytest.raises(ConfigError, match=r"takes only 50% of them.*run\.progress"):
        together(tmp_path, warming_up, [Site(1), Site(1)], time=lambda _, __, count: count / 24)


@pytest.mark.parametrize(
    "schedule",
    [
        lambda time: time / 2000,
        lambda time: 1 + math.cos(math.pi * time / 100_000),
        lambda time: 0.99**time,
        lambda time: time**-0.5,
    ],
    ids=["warm-up", "cosine", "exponential", "inverse square root"],
)
def test_a_rate_by_the_clock_is_told_from_one_by_a_counter(schedule):
    def train(jitter):
        optimizer = torch.optim.SGD(nn.Linear(1, 1).parameters(), 0.1)
        check, draws, time = OwnCounterCheck(UserOptimizer(optimizer), 2.0), random.Random(0), 0.0
        for _ in range(100):
            time += draws.gauss(1, jitter)
            optimizer.param_groups[0]["lr"] = 1e-3 * schedule(time)
            check.check()

    train(jitter=1e-4)  # steadier than a GPU's steps
    with pytest.raises(ConfigError, match="its own count of steps"):
        train(jitter=0)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("accumulate", "time"),
    [
        (2, lambda run, loader, count: count / 12),  # the sites keep the program's steps
        (1, lambda run, loader, count: run.progress),
        (1, lambda run, loader, count: count / len(loader)),
    ],
)
def test_a_rate_that_the_loop_computes_in_time_is_left_to_it(tmp_path, accumulate, time):
    rates = together(tmp_path, warming_up, [Site(accumulate), Site(accumulate)], time=time)
    assert rates == pytest.approx([0.1 * step / 12 for step in range(12)] * 2)


def steps_without_loader(site, out):
    site.run.use(site, optimizer=site.optimizer)
    for _ in site.run.steps(3):
        site.run.step(1.0 + site.run.worker)


def steps_of_batches(site, out):
    site.run.use(site, optimizer=site.optimizer)
    batches = iter(site.run.prepare(DataLoader(range(12), 2)))
    for _ in site.run.steps(3):
        next(batches)
        site.run.step(1.0 + site.run.worker)


def epoch_of_batches(site, out, *, size):
    site.run.use(site, optimizer=site.optimizer)
    loader = site.run.prepare(DataLoader(range(12), size))
    for _ in site.run.epochs(1):
        for _ in loader:
            site.run.step(1.0 + site.run.worker)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("fit", "given", "advice"),
    [
        (epoch_of_batches, {"size": 2}, "keep would keep the program's batch and steps"),
        (steps_of_batches, {}, "keep would keep the program's batch, and take less time"),
        (hugging_face, {"steps": 3}, None),
        (epoch_of_batches, {"size": 1}, None),
        (epoch_of_batches, {"size": 2, "global_batch": "grow"}, None),
        (steps_without_loader, {}, None),
    ],
)
def test_the_opening_line_names_keep_only_where_it_would_help(
    tmp_path, notices, fit, given, advice
):
    together(tmp_path, fit, [Site(2), Site(2)], **given)
    _, _, named = notices.texts("steps_and_batch")[0].partition("train.global_batch=")
    assert named == (advice or "")


@pytest.mark.extended
def test_a_trainer_with_an_offloaded_optimizer_keeps_its_batch(tmp_path, monkeypatch, notices):
    monkeypatch.setattr(
        "gossamer.integrations.hugging_face.callback.has_offloaded_optimizer", lambda _: True
    )
    steps = together(tmp_path, hugging_face, [Site(2), Site(2)])
    assert {len(step.batches) for step in steps} == {2}
    assert "more steps of an offloaded optimizer" in notices.texts("steps_and_batch")[0]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("global_batch", "step_ratio", "factor"), [("auto", 1, math.sqrt(2)), ("grow", 2, 2)]
)
def test_an_ema_and_the_runs_record_follow_the_plan(tmp_path, global_batch, step_ratio, factor):
    decays = []

    def averaging(site, out):
        run = site.run
        average = nn.Linear(1, 1, bias=False)
        average.decay = 0.9
        run.use(site, optimizer=site.optimizer, ema=average)
        accumulate = run.accumulation(2)
        loader = run.prepare(DataLoader(range(48), 2))
        for _ in run.epochs(1):
            for number, batch in enumerate(loader, 1):
                site(batch)["loss"].backward()
                if number % accumulate == 0:
                    site.optimizer.step()
                    decays.append(average.decay)
                    run.step(1.0 + run.worker)

    together(tmp_path, averaging, [Site(2), Site(2)], global_batch=global_batch)
    assert min(decays) == pytest.approx(0.9**step_ratio)
    lines = (tmp_path / "run/worker-000/metrics.jsonl").read_text().splitlines()
    rates = [event["learning_rate"] for event in map(json.loads, lines) if "learning_rate" in event]
    assert rates and rates == pytest.approx([factor * RATE] * len(rates))


@pytest.mark.extended
def test_a_loop_that_contradicts_its_answer_is_refused(tmp_path):
    with coordinator_and_syncers(tmp_path, DIVIDING, workers=2, rounds=None) as address:
        run = gm.join(address, model=nn.Linear(1, 1))
        assert run.accumulation(4) == 2
        run.prepare(DataLoader(range(8)))
        with pytest.raises(ConfigError, match=r"got 4, but `run.accumulation\(4\)` has given"):
            run.epochs(1, accumulate=4)
        run._reservation.release()


@pytest.mark.extended
def test_a_run_clips_by_the_whole_batch_and_keeps_a_low_rate_of_sgd(tmp_path):
    def clipping(site, out):
        run = site.run
        optimizer = torch.optim.SGD(site.parameters(), 0.01)
        run.use(site, optimizer=optimizer)
        run.accumulation(2, by_epochs=False)
        for step in run.steps(2):
            before = site.weight.item()
            site.weight.grad = torch.full((1, 1), (2.0, 6.0)[step])
            nn.utils.clip_grad_norm_(site.parameters(), 1.0)
            optimizer.step()
            site.steps = [before - site.weight.item()]
            run.step(1.0 + run.worker)

    moves = together(tmp_path, clipping, [Site(2), Site(2)], method=DIVIDING, global_batch="keep")
    assert moves == pytest.approx([0.01 * 6 / 4] * 2, rel=1e-3)


class TokenSite(Site):
    """A model that notes its steps' labelled tokens, and the count that the Trainer gives it."""

    def forward(self, labels, **named):
        self.steps.append((int((labels >= 0).sum()), float(named["num_items_in_batch"])))
        return {"loss": self.weight.sum() + self.run.worker}

    def note_step(self, used_rate): ...


@pytest.mark.extended
def test_a_trainer_divides_its_loss_by_the_tokens_of_as_many_examples_as_alone(tmp_path, notices):
    sites = [TokenSite(2), TokenSite(2)]
    together(tmp_path, hugging_face, sites, labels=[[1] * n + [-100] * (32 - n) for n in range(32)])
    for site in sites:
        tokens, divisors = zip(*site.steps, strict=True)
        assert len(set(tokens)) > 1
        assert divisors == (tokens[0], *map(fmean, pairwise(tokens)))
    assert "few_examples_in_step" not in notices.codes


@pytest.mark.extended
def test_a_loop_steps_with_the_inner_share_of_its_learner(tmp_path, monkeypatch):
    monkeypatch.setattr(IntervalRule, "inner_share", lambda *_: 0.25)
    monkeypatch.setitem(globals(), "RATE", 1.0)  # far above the safe rate
    sites = [Site(2), Site(2)]
    together(tmp_path, own_loop, sites, method=DEFAULT)
    assert max(step.used_rate for site in sites for step in site.steps) == pytest.approx(0.25)
    assert [sites[0].run.mean_count(count) for count in (3, 5)] == [3, 5]  # after the run


@pytest.mark.extended
@pytest.mark.parametrize("kind", [torch.tensor, pytest.param(int, marks=pytest.mark.scheduled)])
def test_steps_without_tokens_are_not_divided_by_zero(tmp_path, kind):
    def fit(site, _):
        run = site.run
        run.use(site, optimizer=torch.optim.SGD(site.parameters(), 0.1))
        run.accumulation(2)
        with run:
            while not run.over:
                site.steps.append([float(run.mean_count(kind(count))) for count in (0, 1, 0, 0)])
                run.step(1.0)

    steps = together(tmp_path, fit, [Site(2), Site(2)], global_batch="keep", rounds=1)
    assert steps[0] == [1, 0.5, 0.5, 1]


@pytest.mark.extended
def test_a_resumed_loop_counts_and_clips_with_the_steps_before_it(tmp_path):
    def fit(site, _, size):
        run = site.run
        run.use(site, optimizer=torch.optim.SGD(site.parameters(), 0.1))
        run.accumulation(2)
        with run:
            while not run.over:
                site.weight.grad = torch.zeros_like(site.weight)
                site.weight.grad.view(-1)[0] = size
                torch.nn.utils.clip_grad_norm_(site.weight, 1.0)
                site.steps.append((run.mean_count(size), float(site.weight.grad.sum())))
                run.step(1.0)

    together(tmp_path, fit, [Site(2), Site(2)], global_batch="keep", rounds=1, size=2)
    steps = together(tmp_path, fit, [Site(2), Site(2)], global_batch="keep", rounds=2, size=6)
    assert steps[0] == pytest.approx((4, 6 / 4))
