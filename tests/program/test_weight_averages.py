"""Averages of the weights keep their horizon on several sites, and Lightning's become the model."""

import copy
from concurrent.futures import ThreadPoolExecutor

import pytest
import pytorch_lightning as pl
import torch
from safetensors.torch import load_file
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_avg_fn, get_ema_multi_avg_fn
from torch.utils.data import DataLoader

import gossamer as gm
from gossamer.errors import ConfigError
from gossamer.integrations import LightningCallback
from gossamer.program.ranks.site import ALONE
from gossamer.program.state.ema import Ema, EmaObserver
from gossamer.report.exporting import export_run
from harnesses import joining
from harnesses.joining import PATIENCE_S, coordinator_and_syncers

pytestmark = pytest.mark.filterwarnings("ignore")  # Lightning's advice

DECAY = 0.98


class Shadow(nn.Module):
    """An EMA with an attribute for its decay, as timm and diffusers have."""

    def __init__(self, model):
        super().__init__()
        self.decay, self.module = DECAY, nn.Linear(1, 1)
        self.module.load_state_dict(model.state_dict())

    def update_parameters(self, model):
        self.module.weight.data.lerp_(model.weight.data, 1 - self.decay)


KINDS = {
    "attribute": Shadow,
    "avg_fn": lambda model: AveragedModel(model, avg_fn=get_ema_avg_fn(DECAY)),
    "multi_avg_fn": lambda model: AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(DECAY)),
}


@pytest.mark.parametrize(
    ("stride", "is_of_trainer"), [(1, False), (0.5, False), (2, False), (0.5, True)]
)
@pytest.mark.parametrize("kind", KINDS)
def test_an_ema_lags_by_as_many_examples_as_alone(kind, stride, is_of_trainer, notices):
    """The weight counts the steps of the program alone, so the lag is decay / (1 - decay)."""
    model = nn.Linear(1, 1)
    average = KINDS[kind](model)
    ema = Ema(() if is_of_trainer else average)
    ema.add_of_trainer(average)
    for step in range(1, round(150 / stride) + 1):
        model.weight.data.fill_(3 * step * stride)
        if not (is_of_trainer and step * stride % 1):
            average.update_parameters(model)
        ema.keep_horizon(int(step * stride), 3, ALONE)
    lag = (model.weight - average.module.weight).item()
    assert lag == pytest.approx(DECAY / (1 - DECAY), rel=0.06) and not notices.problems
    ema.restore_decays()
    average.update_parameters(model)
    assert (model.weight - average.module.weight).item() == pytest.approx(DECAY * lag, rel=1e-4)


def averaged_by_hand(share_at, steps):
    """Return a weight that counts the steps alone, four in each, and a loop's average of it."""
    model = nn.Sequential(*(nn.Linear(1, 1, bias=False) for _ in range(3)))
    for index, weight in enumerate(model.parameters()):
        weight.data.fill_(-index)
    average = copy.deepcopy(model).requires_grad_(False)
    ema = Ema(average)
    ema.begin(model, dict(model.named_parameters()))
    observer = EmaObserver(ema, model, ALONE, 4)
    for step in range(1, steps + 1):
        for weight in model.parameters():
            weight.data.fill_(4 * step)
        for index in range(2):
            average[index].weight.lerp_(model[index].weight.data, share_at(step))
        observer.after_step(step, steps - step)
    assert average[2].weight == -2  # which the loop leaves out
    return model[0].weight.item(), average[0].weight.item()


def test_a_decay_in_the_loops_own_code_is_measured_and_corrected(notices):
    weight, average = averaged_by_hand(lambda _: 1 - DECAY, 150)
    assert weight - average == pytest.approx(4 * DECAY**4 / (1 - DECAY**4), rel=1e-3)
    assert not notices.problems


def test_a_uniform_average_by_hand_stays_uniform(notices):
    _, average = averaged_by_hand(lambda step: 1 / step, 150)
    assert average == pytest.approx(4 * 151 / 2) and not notices.problems


@pytest.mark.parametrize("period", [2, 3, 10])
def test_an_average_that_skips_steps_is_refused(period):
    with pytest.raises(ConfigError, match="skips steps"):
        averaged_by_hand(lambda step: (step % period == 0) * (1 - DECAY), 60)


PAUSING = {
    "a late start": lambda step: (step > 2) * (1 - DECAY),
    "a uniform average": lambda step: 2 / step * (step % 2 == 0),
    "a copy": lambda step: float(step % 2),
}


@pytest.mark.parametrize("kind", PAUSING)
def test_pauses_without_a_decay_to_adjust_are_not_refused(kind, notices):
    averaged_by_hand(PAUSING[kind], 300)
    assert not notices.problems


def test_updates_that_may_follow_epochs_get_the_decay_to_use(notices):
    averaged_by_hand(lambda step: (step % 100 == 3) * (1 - DECAY), 150)
    assert notices.codes == ["ema_decay"]


def test_a_decay_that_cannot_be_adjusted_is_refused_only_if_it_has_to_be():
    def step(step_ratio):
        model = nn.Linear(1, 1).bfloat16()
        ema = Ema(copy.deepcopy(model))
        ema.begin(model, dict(model.named_parameters()))
        ema.keep_horizon(1, step_ratio, ALONE)

    step(1)
    with pytest.raises(ConfigError, match=r"16 bits.*`decay \*\* 4`, such as 0\.9960 for 0\.999"):
        step(4)


def test_a_decay_that_the_program_schedules_is_left_to_it(notices):
    model = nn.Linear(1, 1)
    scheduled = Shadow(model)
    ema = Ema([scheduled, AveragedModel(model)])
    ema.begin(model, dict(model.named_parameters()))
    for step in range(5):
        scheduled.decay = 0.5 + step / 10
        ema.keep_horizon(step, 4, ALONE)
    assert scheduled.decay == 0.9 and not notices.problems


def test_an_ema_that_stores_the_complement_keeps_its_decay():
    average = Shadow(nn.Linear(1, 1))
    average.share = 1 - average.decay
    with pytest.raises(ConfigError, match="cannot adjust"):
        Ema(average).keep_horizon(1, 4, ALONE)
    assert average.decay == DECAY


def test_a_decay_that_is_named_beta_is_set_too(notices):
    average = nn.Linear(1, 1)
    average.beta = DECAY  # as in ema-pytorch
    Ema(average).keep_horizon(1, 4, ALONE)
    assert average.beta == DECAY**4 and not notices.problems


class SavesDecay:
    """An EMA whose state has its decay, as diffusers' does."""

    def __init__(self):
        self.decay = DECAY

    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(state)


def test_a_program_saves_its_own_decay(notices):
    ema = Ema(average := SavesDecay())
    for step in range(2):
        ema.keep_horizon(step, 4, ALONE)
        with ema.writing():
            assert average.state_dict() == {"decay": DECAY}
        assert average.decay == DECAY**4
    ema.restore_decays()
    assert vars(average) == {"decay": DECAY} and not notices.problems


class Ramp(pl.LightningModule):
    """A weight that rises by `slope` in each step, and notes where it was validated."""

    def __init__(self, slope):
        super().__init__()
        self.weight, self.slope, self.validated = nn.Parameter(torch.zeros(1)), slope, []

    def training_step(self, batch):
        return 1000 - self.slope * self.weight.sum()

    def validation_step(self, batch):
        self.validated.append(self.weight.item())
        self.log("val_loss", (self.weight.sum() - 25).abs())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1.0)


class NormalisedRamp(Ramp):
    """A module for which stochastic weight averaging adds an epoch without steps."""

    def __init__(self, slope):
        super().__init__(slope)
        self.norm = nn.BatchNorm1d(1, affine=False)


class Shift(pl.Callback):
    """Leaves each site with other weights."""

    def on_train_end(self, trainer, module):
        module.weight.data += 10 * module.slope


def fit(module, *callbacks, max_epochs=3):
    has_checkpoints = any(isinstance(each, pl.callbacks.ModelCheckpoint) for each in callbacks)
    pl.Trainer(
        accelerator="cpu", max_epochs=max_epochs, logger=False, enable_progress_bar=False,
        num_sanity_val_steps=0, enable_checkpointing=has_checkpoints, callbacks=list(callbacks),
    ).fit(module, DataLoader(range(20)), DataLoader(range(1)))  # fmt: skip
    return module


def at_two_sites(folder, callbacks, method=None, kind=Ramp):
    """Return the sites' modules and the exported weight; a step rises as far as two alone."""

    def train(worker):
        run = gm.join(address, worker=worker, folder=folder / "run")
        return fit(kind([1.5, 2.5][worker]), *callbacks(LightningCallback(run), worker))

    with (
        coordinator_and_syncers(
            folder, method or gm.LocalSGD(inner_steps=3), workers=2, rounds=None
        ) as address,
        ThreadPoolExecutor(2) as threads,
    ):
        modules = list(threads.map(train, range(2), timeout=PATIENCE_S))
    export_run(folder / "run", folder / "out")
    return modules, load_file(folder / "out/model.safetensors")["weight"].item()


def averaging():
    return pl.callbacks.EMAWeightAveraging(decay=0.9)


@pytest.mark.extended
@pytest.mark.parametrize("order", [1, -1])
def test_lightnings_average_is_validated_and_saved_as_alone(order, tmp_path):
    alone = fit(Ramp(1), averaging())
    modules, saved = at_two_sites(tmp_path, lambda ours, _: [averaging(), ours][::order])
    assert saved == pytest.approx(alone.weight.item(), abs=1)  # which lags by 9
    for module in modules:
        assert module.weight.item() == saved
        assert module.validated == pytest.approx(alone.validated, abs=2)


@pytest.mark.extended
@pytest.mark.parametrize("kind", [Ramp, NormalisedRamp])
def test_the_stochastic_weight_average_is_saved_as_alone(kind, tmp_path):
    def swa():
        return pl.callbacks.StochasticWeightAveraging(0.5, swa_epoch_start=2)

    alone = fit(kind(1), swa())
    modules, saved = at_two_sites(tmp_path, lambda ours, _: [swa(), ours], kind=kind)
    assert saved == pytest.approx(alone.weight.item(), abs=1)  # 30; the last weight is near 60
    assert [module.weight.item() for module in modules] == [saved] * 2


@pytest.mark.extended
def test_the_statistics_fit_the_stochastic_weight_average(tmp_path):
    class Shifted(NormalisedRamp):
        def forward(self, inputs):
            return self.norm(inputs + self.weight)

        def training_step(self, batch):
            self(torch.tensor([[-1.0], [1.0]]))
            return super().training_step(batch)

    def callbacks(ours, _):
        return [pl.callbacks.StochasticWeightAveraging(0.5, swa_epoch_start=2), ours]

    modules, saved = at_two_sites(tmp_path, callbacks, kind=Shifted)
    means = [module.norm.running_mean.item() for module in modules]
    means.append(load_file(tmp_path / "out/model.safetensors")["norm.running_mean"].item())
    assert saved < 40 and means == pytest.approx([saved] * 3)


@pytest.mark.extended
def test_the_best_weights_have_what_the_state_dict_leaves_out(tmp_path):
    class Silent(Ramp):
        def state_dict(self, *given, **named):
            return {}

    savers = [pl.callbacks.ModelCheckpoint(tmp_path / name, monitor="val_loss") for name in "ab"]
    modules, saved = at_two_sites(tmp_path, lambda ours, at: [ours, savers[at]], kind=Silent)
    validated = [weight for module in modules for weight in module.validated]
    assert saved == min(validated, key=lambda weight: abs(weight - 25)) < 40


@pytest.mark.extended
def test_with_data_weights_the_average_is_validated_and_not_the_shared_model(tmp_path, monkeypatch):
    swapped_in = {}

    class Averaging(pl.callbacks.EMAWeightAveraging):
        def on_validation_epoch_start(self, trainer, module):
            super().on_validation_epoch_start(trainer, module)
            swapped_in.setdefault(module, []).append(module.weight.item())

    monkeypatch.setattr(
        joining, "Training", lambda **own: gm.Training(**own | {"data_weights": "equal"})
    )
    modules, _ = at_two_sites(
        tmp_path, lambda ours, _: [Averaging(decay=0.9), ours], gm.DiLoCo(inner_steps=3)
    )
    for module in modules:
        assert len(module.validated) == 3 and module.validated == swapped_in[module]


@pytest.mark.extended
def test_weights_that_the_last_hooks_change_are_averaged(tmp_path):
    modules, saved = at_two_sites(tmp_path, lambda ours, _: [ours, Shift()])
    assert [saved, *(module.weight.item() for module in modules)] == [60 + 20] * 3


@pytest.mark.extended
def test_the_best_checkpoint_has_the_average_that_was_validated(tmp_path):
    savers = [pl.callbacks.ModelCheckpoint(tmp_path / name, monitor="val_loss") for name in "ab"]
    modules, saved = at_two_sites(
        tmp_path,
        lambda ours, worker: [averaging(), ours, savers[worker]],
        gm.DecoupledDiLoCo(inner_steps=3),
    )
    validated = [weight for module in modules for weight in module.validated]
    assert saved == min(validated, key=lambda weight: abs(weight - 25))
    assert modules[0].weight == modules[1].weight
    for saver in savers:
        assert torch.load(saver.best_model_path)["state_dict"]["weight"].item() == saved


def test_alone_the_average_is_saved(tmp_path):
    module = fit(Ramp(1), LightningCallback(gm.join(folder=tmp_path)), averaging())
    saved = load_file(tmp_path / "worker-000/model/model.safetensors")["weight"]
    assert saved.item() == module.weight.item() == pytest.approx(60 - 9, abs=0.1)


@pytest.mark.extended
def test_a_restart_keeps_the_stochastic_weight_average(tmp_path):
    """The average is of the weights 20, 40 and 60, and the first attempt fails at 50."""

    class Failing(pl.Callback):
        def on_train_batch_start(self, trainer, module, *_):
            assert module.weight < 50

    def attempt(*more):
        swa = pl.callbacks.StochasticWeightAveraging(1.0, swa_epoch_start=2)
        run = gm.join(address, folder=tmp_path, checkpoint_every=1)
        return fit(Ramp(1), swa, LightningCallback(run), *more, max_epochs=4)

    method = gm.LocalSGD(inner_steps=5)
    with coordinator_and_syncers(tmp_path, method, workers=1, rounds=None) as address:
        with pytest.raises(AssertionError):
            attempt(Failing())
        assert attempt().weight.item() == pytest.approx(40)
