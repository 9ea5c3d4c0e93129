"""A prepared scheduler has the rates of the plain program, at each point of the data."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler as lr
from torch.utils.data import DataLoader

import gossamer as gm
from gossamer.errors import ConfigError, TooLate
from gossamer.program.schedule.program_schedules import ProgramSchedules
from harnesses.joining import PATIENCE_S, coordinator_and_syncers
from harnesses.tiers import scheduled

METHOD = gm.LocalSGD(inner_steps=4)
EPOCHS = 3


class Timed:
    """A scheduler with the interface of timm's."""

    param_group_field, t_in_epochs = "lr", False

    def __init__(self, optimizer, steps):
        self.optimizer, self.t_initial = optimizer, steps

    def state_dict(self):
        return {"t_initial": self.t_initial}

    def load_state_dict(self, state):
        vars(self).update(state)

    def step(self, epoch):
        pass

    def step_update(self, time):
        self.optimizer.param_groups[0]["lr"] = 0.1 * (1 - time / self.t_initial)


class Program:
    """A program that can train with and without a run; `form` is how it hands over its schedule."""

    def __init__(self, kind, when="before", *, batch=2, accumulate=1, examples=46, form="both"):
        self.options = {"batch": batch, "accumulate": accumulate, "examples": examples}
        self.kind, self.when, self.form, self.accumulate = kind, when, form, accumulate
        self.model, self.rates = nn.Linear(1, 1), []
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1)
        self.loader = DataLoader(range(examples), batch)

    def make_scheduler(self):
        optimizer = self.optimizer
        steps = EPOCHS * (len(self.loader) // (1 if self.when == "batch" else self.accumulate))
        return {
            "cycle": lambda: lr.OneCycleLR(optimizer, 0.1, steps),
            "lambda": lambda: lr.LambdaLR(optimizer, lambda n: min(n / 5, 1 - n / steps)),
            "lazy": lambda: lr.LambdaLR(optimizer, lambda n: 1 - n / EPOCHS / len(self.loader)),
            "sequence": lambda: lr.SequentialLR(
                optimizer, [lr.LinearLR(optimizer), lr.CosineAnnealingLR(optimizer, steps - 5)], [5]
            ),
            "decay": lambda: lr.ExponentialLR(optimizer, 0.9),
            "plateau": lambda: lr.ReduceLROnPlateau(optimizer, patience=0),
            "timed": lambda: Timed(optimizer, steps),
        }[self.kind]()

    def hand_over(self, run):
        if "share" in self.form:
            self.loader = run.prepare(self.loader)
        scheduler = self.make_scheduler()
        if self.form == "both":
            self.loader, scheduler = run.prepare(self.loader, scheduler)
        elif self.form == "prepared share":
            scheduler = run.prepare(scheduler)
        else:
            run.use(scheduler=scheduler)
        if self.form == "used":
            self.loader = run.prepare(self.loader)
        return scheduler

    def train(self, run=None, crash_at=-1):
        scheduler = self.hand_over(run) if run else self.make_scheduler()

        def step_if(*times):
            if self.when in times and self.kind == "timed":
                scheduler.step_update(len(self.rates) - (self.when == "after"))
            elif self.when in times:
                scheduler.step(*[1.0][: self.kind == "plateau"])

        for _ in run.epochs(EPOCHS, accumulate=self.accumulate) if run else range(EPOCHS):
            for number, _ in enumerate(self.loader, 1):
                if number % self.accumulate:
                    step_if("batch")
                    continue
                if run and run.steps_completed == crash_at:
                    run.finish(MemoryError())
                    return self
                self.optimizer.step()
                rate = self.optimizer.param_groups[0]["lr"]
                self.rates.append((run and run.steps_completed, rate))
                step_if("before", "batch")
                if run:
                    run.step(0.0)
                step_if("after")
            step_if("epoch")
        return self

    def check(self, global_batch):
        """Compare each rate with the plain program's, after as many examples."""
        plain = [rate for _, rate in Program(self.kind, self.when, **self.options).train().rates]
        size, steps = self.options["batch"] * self.accumulate, len(plain) // EPOCHS
        expected = [
            plain[epoch * steps + min(examples // size, steps - 1)]
            for epoch in range(EPOCHS)
            for examples in range(0, self.options["examples"], global_batch)
        ]
        assert [r for _, r in self.rates] == pytest.approx([expected[n] for n, _ in self.rates])


def together(folder, programs, crashes=(-1, -1, -1), method=METHOD):
    def site(worker):
        program = programs[worker]
        parts = {"model": program.model, "optimizer": program.optimizer}
        with suppress(TooLate):  # a new site, on a busy machine
            program.train(gm.join(address, worker=worker, folder=folder, **parts), crashes[worker])

    with (
        coordinator_and_syncers(folder, method, workers=len(programs), rounds=None) as address,
        ThreadPoolExecutor(len(programs)) as threads,
    ):
        list(threads.map(site, range(len(programs)), timeout=PATIENCE_S))
    assert programs[0].rates
    return programs


def of_schedules(notices):
    return [text for text in notices.problems if "schedule" in text]


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:Detected call")
@pytest.mark.parametrize(
    ("kind", "when", "options"),
    [
        ("cycle", "after", {"accumulate": 2}),
        ("lazy", "before", {}),
        ("sequence", "before", {"form": "used"}),
        ("timed", "after", {}),
        *scheduled(
            ("cycle", "before", {"form": "used", "accumulate": 2, "examples": 48}),
            ("cycle", "batch", {"accumulate": 2, "examples": 48}),
            ("lambda", "after", {}),
            ("timed", "before", {"form": "used"}),
            ("decay", "epoch", {}),
            ("plateau", "epoch", {}),
        ),
    ],
)
def test_the_rates_are_those_alone_even_if_a_site_is_lost(tmp_path, notices, kind, when, options):
    for program in together(tmp_path, [Program(kind, when, **options) for _ in "ab"], (-1, 9)):
        program.check(4 * program.accumulate)
    assert not of_schedules(notices)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("kind", "when"),
    [("cycle", "after"), *scheduled(("lambda", "before"), ("timed", "before"), ("decay", "epoch"))],
)
def test_a_run_resumes_with_more_sites_and_unequal_batches(tmp_path, notices, kind, when):
    together(tmp_path, [Program(kind, when, examples=48)], [29])
    for program in together(tmp_path, [Program(kind, when, batch=n, examples=48) for n in (2, 4)]):
        assert all(step for step, _ in program.rates)
        program.check(6)
    assert not of_schedules(notices)


@pytest.mark.extended
def test_asynchronous_sites_have_the_rates_alone(tmp_path, notices):
    programs = [Program("cycle", batch=batch) for batch in (2, 3)]
    for program in together(tmp_path, programs, method=gm.DecoupledDiLoCo(inner_steps=4)):
        program.check(5)
    assert not of_schedules(notices)


@pytest.mark.parametrize("accumulate", [1, 2])
def test_alone_the_rates_stay(accumulate):
    program = Program("cycle", accumulate=accumulate)
    program.train(gm.join(model=program.model, optimizer=program.optimizer)).check(2 * accumulate)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("kind", "form", "said"),
    [
        ("lambda", "used", "cut short"),
        ("lambda", "prepared share", "ends early"),
        ("cycle", "prepared share", None),
        *scheduled(("lambda", "used share", None), ("lazy", "used", None)),
    ],
)
def test_other_forms_end_with_the_run_or_say_so(tmp_path, notices, kind, form, said):
    program, _ = together(tmp_path, [Program(kind, form=form) for _ in "ab"])
    if said:
        assert said in notices.texts("schedule_length")[0]
    else:
        assert 0 < program.rates[-1][1] < 0.003 < program.rates[-5][1]
        assert not of_schedules(notices)


@pytest.mark.extended
def test_under_steps_a_scheduler_has_the_runs_step(tmp_path):
    class BySteps(Program):
        def train(self, run, _):
            scheduler = run.prepare(self.make_scheduler())
            for _ in run.steps(6):
                self.rates.append(scheduler.last_epoch)
                self.optimizer.step()
                scheduler.step()
                run.step(0.0)

    assert together(tmp_path, [BySteps("decay"), BySteps("decay")])[0].rates == list(range(6))


def test_prepare_returns_its_arguments_in_order_and_refuses_others():
    program = Program("decay")
    run, scheduler = gm.join(model=program.model), program.make_scheduler()
    with pytest.raises(ConfigError, match="got DataLoader, SGD"):
        run.prepare(program.loader, program.optimizer)
    first, loader, last = run.prepare(scheduler, program.loader, None)
    assert first is scheduler and len(loader) == 23 and last is None


@pytest.mark.extended
@pytest.mark.parametrize("when", ["epoch", *scheduled("before")])
def test_epochs_of_one_step_do_not_confuse_the_two_kinds_of_schedules(tmp_path, when):
    for program in together(tmp_path, [Program("decay", when, examples=4) for _ in "ab"]):
        program.check(4)


def test_a_prepared_wrapper_replaces_the_scheduler_that_an_engine_has_brought():
    schedules, inner = ProgramSchedules(), Program("decay").make_scheduler()
    wrapper = SimpleNamespace(scheduler=inner)
    schedules.use(inner)
    assert schedules.prepare([wrapper]) == [wrapper]
