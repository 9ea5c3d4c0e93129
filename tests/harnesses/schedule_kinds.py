"""The public schedulers of PyTorch, Transformers and DeepSpeed, and some that people write."""

import runpy
import sys
from functools import cache, partial
from importlib.util import find_spec
from pathlib import Path
from unittest.mock import Mock, patch

from torch.optim import lr_scheduler as lr
from torch.optim.swa_utils import SWALR

PEAK = 0.1


class HandWritten:
    """A linear decay with a count of its own, and no base class."""

    def __init__(self, optimizer, length):
        self.optimizer, self.length, self.done = optimizer, length, 0

    def state_dict(self):
        return {"done": self.done}

    def load_state_dict(self, state):
        self.done = state["done"]

    def step(self):
        self.set_time(self.done + 1)

    def set_time(self, time):
        self.done = time
        self.optimizer.param_groups[0]["lr"] = PEAK * (1 - time / (self.length + 1))


class Told(HandWritten):
    """A decay that the loop tells the time."""

    def step(self, time):
        self.set_time(time)


class LikeTimm(HandWritten):
    """A decay by steps with the interface of timm's schedulers."""

    t_in_epochs = False

    def step_update(self, num_updates, metric=None):
        self.set_time(num_updates)


def _chain(optimizer, length):
    return [lr.LinearLR(optimizer, total_iters=length // 3), lr.ExponentialLR(optimizer, 0.98)]


OF_PYTORCH = {
    "LambdaLR": lambda o, n: lr.LambdaLR(o, lambda step: 1 - step / (n + 1)),
    "MultiplicativeLR": lambda o, n: lr.MultiplicativeLR(o, lambda _: 0.97),
    "StepLR": lambda o, n: lr.StepLR(o, n // 3, 0.5),
    "MultiStepLR": lambda o, n: lr.MultiStepLR(o, [n // 3, n // 2]),
    "ConstantLR": lambda o, n: lr.ConstantLR(o, total_iters=n // 2),
    "LinearLR": lambda o, n: lr.LinearLR(o, 1.0, 0.1, n),
    "ExponentialLR": lambda o, n: lr.ExponentialLR(o, 0.97),
    "SequentialLR": lambda o, n: lr.SequentialLR(o, _chain(o, n), [n // 3]),
    "ChainedScheduler": lambda o, n: lr.ChainedScheduler(_chain(o, n)),
    "CosineAnnealingLR": lr.CosineAnnealingLR,
    "CosineAnnealingWarmRestarts": lambda o, n: lr.CosineAnnealingWarmRestarts(o, n // 2),
    "CyclicLR": lambda o, n: lr.CyclicLR(o, PEAK / 10, PEAK, n // 3),
    "OneCycleLR": lambda o, n: lr.OneCycleLR(o, PEAK, n),
    "PolynomialLR": lambda o, n: lr.PolynomialLR(o, n, 2.0),
    "SWALR": lambda o, n: SWALR(o, PEAK / 10, n),
}
_BY_METRIC = ("reduce_lr_on_plateau", "greedy")


def _of_transformers(name, optimizer, length):
    from transformers.optimization import get_scheduler

    more = {"min_lr_rate": 0.1} if "min_lr" in name else {}
    more |= {"num_decay_steps": length // 3} if name == "warmup_stable_decay" else {}
    more |= {"patience": 0} if name in _BY_METRIC else {}
    return get_scheduler(name, optimizer, length // 3, length, more)


@cache
def _deepspeed_schedules():
    """Run DeepSpeed's file of schedulers alone: the package takes seconds, and patches PyTorch."""
    path = Path(find_spec("deepspeed").origin).parent / "runtime" / "lr_schedules.py"
    with patch.dict(sys.modules, {"deepspeed": Mock(), "deepspeed.utils": Mock()}):
        return runpy.run_path(str(path))


def _of_deepspeed(name, optimizer, length):
    warm_up = {"warmup_num_steps": length // 3}
    settings = {
        "LRRangeTest": {"lr_range_test_step_size": length // 3},
        "OneCycle": {"cycle_min_lr": 0.01, "cycle_max_lr": PEAK, "cycle_first_step_size": length},
        "WarmupLR": warm_up,
    }.get(name, warm_up | {"total_num_steps": length})
    return _deepspeed_schedules()[name](optimizer, **settings)


@cache
def counting():
    """Return by name the functions of optimizer and length that make a scheduler of `step()`."""
    from transformers.trainer_utils import SchedulerType

    names = [kind.value for kind in SchedulerType if kind.value not in _BY_METRIC]
    return (
        OF_PYTORCH
        | {"HandWritten": HandWritten}
        | {name: partial(_of_transformers, name) for name in names}
        | {
            name: partial(_of_deepspeed, name)
            for name in _deepspeed_schedules()["VALID_LR_SCHEDULES"]
        }
    )


TOLD = {"Told": Told} | {
    name: OF_PYTORCH[name] for name in ("LambdaLR", "CosineAnnealingWarmRestarts")
}
BY_METRIC = {"ReduceLROnPlateau": lambda o, n: lr.ReduceLROnPlateau(o, patience=0)} | {
    name: partial(_of_transformers, name) for name in _BY_METRIC
}
