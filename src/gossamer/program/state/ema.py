"""Keeps a program's exponential moving averages (`ema=`) right across sites and restarts.

Averaging EMAs between sites like buffers would be most of each round's traffic. Instead each site
updates its EMAs from its own weights, which follow the run's, and they are merged only at the end
(`gossamer.runtime.ending.final_ema`). Checkpoints get them as named tensors in `Replica.kept`,
and so may joining workers.

An EMA should average over as many examples as when the program trains on its own. If one step of a
site stands for k steps of the standalone program, it would span k times as many. So its decay d is
raised to the power k during the run (`_Decay`).

A decay in the program's own code cannot be set. But an update moves the average by the share 1 - d
of its way to the weights, so d can be measured (`_MeasuredDecay`). Moving it on by 1 - d ** (k - 1)
of the remaining way makes that an update with the decay d ** k. Only a steady share is corrected.
One that falls with the number of updates, as in a warm-up or a uniform average, spans the same part
of the run whatever its steps.

Each tensor of a new EMA is a copy of one of the model's (`_origins_of`). An EMA need not have the
model's names, and many initial values are equal, such as all norms' ones. But it has the model's
order, so each tensor is sought after the original of the one before.
"""

import inspect
import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import chain, pairwise
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.swa_utils import AveragedModel, get_ema_avg_fn, get_ema_multi_avg_fn

from gossamer.core.files.run_files import EMA_STEPS, EMA_WEIGHTS
from gossamer.errors import ConfigError
from gossamer.program.ranks.site import Site, local_part, named_parameters, notify_of_site
from gossamer.program.state.models import Sample, apart_from, originals_of, samples_of
from gossamer.program.state.observer import WeightObserver
from gossamer.program.state.parameters import sampled
from gossamer.program.state.wrappers import unwrapped
from gossamer.training.layout import plain_name
from gossamer.training.tensor_kinds import unusual_kind

_ATTRIBUTES = ("decay", "beta")  # the first in timm, diffusers and torch-ema; then ema-pytorch
_FUNCTIONS: dict[str, Callable[[float], object]] = {
    "avg_fn": get_ema_avg_fn,
    "multi_avg_fn": get_ema_multi_avg_fn,
}
Pairs = Sequence[tuple[Tensor, Tensor]]
"""This rank's part of each tensor of an average, and of the weights that it follows."""

_AGE_RATIO = 1.1  # between measurements, which wait for the device
_STEADY = 0.03  # a third of that by which the share 1 / n falls between them
_PERIOD_MAX = 64  # steps between updates; rarer ones may be those of epochs
_ALIKE = 0.5  # of the median share, as rounding blurs that of a single tensor
_SMOOTHING_STEPS = 4  # the run's step advances in jumps, and a decay should not


@dataclass
class _Decay:
    """Overrides and restores the attribute that holds the decay of an EMA object.

    Args:
        alone: the decay that the program configured.
        make: converts a decay to the attribute's value, which may be an averaging function.
    """

    ema: Any
    attribute: str
    alone: float
    make: Callable[[float], object] = float

    def __post_init__(self) -> None:
        self._written = getattr(self.ema, self.attribute)
        has_state = hasattr(type(self.ema), "state_dict")
        self._is_in_state = has_state and self.attribute in self.ema.state_dict()

    def raise_to(self, power: float) -> bool:
        """Set the EMA's decay to the configured decay raised to `power`.

        Returns False, and sets nothing, if the program has changed the attribute itself.
        """
        if getattr(self.ema, self.attribute) != self._written:
            return False
        self._written = self.make(self.alone**power)
        self.write()
        return True

    def write(self) -> None:
        """Write the adjusted decay to the EMA; needed again after its `load_state_dict`."""
        setattr(self.ema, self.attribute, self._written)
        if self._is_in_state:
            self.ema.state_dict = self._state_alone

    def restore(self) -> None:
        """Restore the EMA's original decay and `state_dict` method."""
        self.raise_to(1)
        if self._is_in_state:
            vars(self.ema).pop("state_dict", None)

    def _state_alone(self) -> dict[str, Any]:
        """Return the EMA's state dict with the original decay in place of the adjusted one.

        Otherwise a restart from that state would adjust the decay a second time.
        """
        state = dict(type(self.ema).state_dict(self.ema))
        state.pop("state_dict", None)  # if the state is all attributes
        return state | {self.attribute: self.alone}


class UniformAverage:
    """The base of Gossamer's own views of averages that have no decay."""


def _is_uniform(average: object) -> bool:
    """Return whether an average weights all updates alike, as SWA does, and so has no decay."""
    if isinstance(average, AveragedModel):
        return not (average.avg_fn or average.multi_avg_fn)
    return isinstance(average, UniformAverage)


def _decay_of(ema: object) -> _Decay | None:
    """Return a handle to an EMA's decay; None if it cannot be set, as when the loop computes it."""
    attributes = getattr(ema, "__dict__", {})
    if not isinstance(ema, AveragedModel):
        numbers = {name: value for name, value in attributes.items() if type(value) is float}
        found = next((name for name in _ATTRIBUTES if 0 < numbers.get(name, 0) < 1), None)
        # An EMA that has stored `1 - decay` would not follow the attribute.
        if found is None or any(
            1 - attributes[found] == numbers[n] for n in numbers.keys() - {found}
        ):
            return None
        return _Decay(ema, found, attributes[found])
    for name, make in _FUNCTIONS.items():
        if getattr(attributes[name], "__qualname__", "").startswith(f"{make.__name__}."):
            decay = inspect.getclosurevars(inspect.unwrap(attributes[name])).nonlocals.get("decay")
            return _Decay(ema, name, decay, make) if isinstance(decay, float) else None
    return None


class _MeasuredDecay:
    """Measures two consecutive updates of an average now and then, and corrects the others.

    Args:
        add: sums numbers over the site's ranks, which must all make the same calls.

    Attributes:
        skips_steps: the loop updates the average with a steady decay, but only every few steps.
        is_rare: it does so seldom; once in an epoch, that needs no adjustment.
    """

    def __init__(self, add: Callable[[list[float]], list[float]]) -> None:
        self._add = add
        self._before: Sequence[Tensor] = ()  # samples, while an update is being measured
        self._first: float | None = None  # the share of a measurement's first update
        self._earlier = math.nan  # the share in the measurement before
        self._due_age = 0
        self._share = 0.0
        self._followers: list[int] = []  # the pairs that move by that share, if it is steady
        self._lone: tuple[float, int] | None = None  # share and age of an update beside a pause
        self.skips_steps = False
        self.is_rare = False

    def is_due(self, age: int) -> bool:
        """Return whether `after_update` has anything to do after this number of updates."""
        return bool(self._followers) or age >= self._due_age

    @torch.no_grad()
    def after_update(self, pairs: Pairs, age: int, power: float) -> None:
        """Make the loop's update, which is the average's `age`-th, count as `power` updates."""
        if self._before and self._first is None:
            self._first = float(self._shares(pairs).nanmedian())
        elif self._before and self._first is not None:
            shares = self._shares(pairs)
            self._judge(self._first, shares)
            self._judge_pauses(self._first, float(shares.nanmedian()), age)
            self._first = None
            self._due_age = age if self._lone else math.ceil(_AGE_RATIO * age)
        further = 1 - (1 - self._share) ** max(0.0, power - 1)
        for average, weights in map(pairs.__getitem__, self._followers):
            average.lerp_(weights.to(average), further)
        self._before = _samples([own for own, _ in pairs]) if age >= self._due_age else ()

    def _shares(self, pairs: Pairs) -> Tensor:
        """Return the share of its way that each tensor has moved; NaN if it had none to go."""
        averages, weights = map(_samples, zip(*pairs, strict=True))
        products = []
        for old, new, goal in zip(self._before, averages, weights, strict=True):
            way = goal - old
            products += [float(torch.dot(new - old, way)), float(torch.dot(way, way))]
        moved, distance = self._before[0].new_tensor(self._add(products)).view(-1, 2).T
        return torch.div(moved, distance)

    def _judge(self, first: float, shares: Tensor) -> None:
        share = float(shares.nanmedian())
        others = first, self._earlier
        is_steady = 0 < share < 1 and all(abs(own - share) < _STEADY * share for own in others)
        # The loop may copy some tensors, or leave them out.
        follows = (shares - share).abs() < _ALIKE * share
        self._followers = follows.nonzero().view(-1).tolist() if is_steady else []
        self._share = share if is_steady else 0.0
        self._earlier = share

    def _judge_pauses(self, first: float, second: float, age: int) -> None:
        """Compare an update beside a pause with the next one.

        One alone proves nothing: the average may begin late, be uniform, or be a mere copy.
        """
        share = max(first, second)
        if first == second == 0:
            if self._lone and age - self._lone[1] > _PERIOD_MAX:
                self.is_rare = True
        elif min(first, second) == 0 and 0 < share < 1 - _STEADY:
            # A uniform average's share 1 / n is followed by 1 / (n + 1).
            is_steady = self._lone and abs(self._lone[0] - share) < min(_STEADY, share / 2) * share
            self.skips_steps |= bool(is_steady)
            self._lone = None if self._lone else (share, age)
        else:
            self._lone = None


def _samples(tensors: Sequence[Tensor]) -> Sequence[Tensor]:
    """Return copies of some values of each tensor, after one wait for their device."""
    samples = [sampled(tensor).to(tensors[0].device) for tensor in tensors]
    return torch.split(torch.cat(samples).cpu().double(), [len(sample) for sample in samples])


def _named_tensors(model: nn.Module) -> dict[str, Tensor]:
    """Return a model's parameters and buffers, in the order of a state dict."""
    parameters = named_parameters(model)
    tensors: dict[str, Tensor] = {}
    for prefix, module in model.named_modules(remove_duplicate=False):
        own = module.named_parameters(prefix, recurse=False)
        for name, tensor in chain(own, module.named_buffers(prefix, recurse=False)):
            tensors[plain_name(name)] = tensor
    return tensors | parameters


def _origins_of(
    ema: Mapping[str, Tensor], model: nn.Module, trained: Collection[str]
) -> dict[str, str]:
    """Map the names of an EMA's tensors to those of the model's parameters and buffers."""
    copies = samples_of(ema)
    of_all = samples_of(apart_from(_named_tensors(model), ema.values()))
    of_trained = {name: sample for name, sample in of_all.items() if name in trained}
    alignments = _aligned(copies, of_trained), _aligned(copies, of_all)
    _, pairs = max(alignments, key=lambda alignment: (alignment[0], len(alignment[1])))
    return pairs


def _aligned(
    copies: Mapping[str, Sample], originals: Mapping[str, Sample]
) -> tuple[int, dict[str, str]]:
    """Return how many copies directly follow each other among the originals, and all pairs."""
    names = list(originals)
    places: dict[str, int] = {}
    start = 0
    for name, sample in copies.items():
        for place in chain(range(start, len(names)), range(start)):
            if sample.matches(originals[names[place]]):
                places[name] = place
                start = place + 1
                break
    in_order = sum(after == before + 1 for before, after in pairwise(places.values()))
    return in_order, {name: names[place] for name, place in places.items()}


class Ema:
    """Reads and writes the tensors and counters of a program's moving averages of weights (EMAs).

    Raises `ConfigError` for an EMA without `state_dict` and `load_state_dict`.

    Attributes:
        steps: the training steps that the EMAs have seen, here and at sites they were copied from.
        shapes: the shapes of the EMA tensors that sites exchange, by name; set by `begin`.
    """

    def __init__(self, given: object = ()) -> None:
        self._objects: dict[str, Any] = {}
        self._decays: dict[str, _Decay | None] = {}
        self._measured: dict[str, tuple[_MeasuredDecay, dict[str, str]]] = {}  # with `_followed`
        self._of_trainer: list[str] = []
        self._run_step: int | None = None
        self._stride = 1.0  # the run's steps for each step of this site
        _mapped(self._add, EMA_WEIGHTS, given)
        self.steps = 0
        self.shapes: dict[str, tuple[int, ...]] = {}
        self._originals: dict[str, str] = {}
        self._model = nn.Module()
        self._frozen: Collection[str] = ()  # the model's parameters that the run does not train
        self._final: dict[str, Tensor] = {}

    def add_of_trainer(self, average: object) -> None:
        """Register an EMA that a Trainer updates itself, at most once for each step of the run."""
        if not any(average is known for known in self._objects.values()):
            self._of_trainer.append(f"{EMA_WEIGHTS}.trainer_{len(self._of_trainer)}")
            self._add(self._of_trainer[-1], average)

    def add_of_model(self, path: str, average: object) -> None:
        """Register an EMA that is a part of the model, unless the program has passed it."""
        if not any(average is known for known in self._objects.values()):
            self._add(f"{EMA_WEIGHTS}.{path}", average)

    def _add(self, name: str, given: Any) -> None:
        if not _is_uniform(given):
            self._decays[name] = _decay_of(given)
        if not hasattr(given, "state_dict"):
            given = getattr(given, "ema", given)  # timm's first `ModelEma`
        if not (hasattr(given, "state_dict") and hasattr(given, "load_state_dict")):
            raise ConfigError(
                f"ema: got {type(given).__name__}; pass a module or another object with "
                f"`state_dict` and `load_state_dict`, or a dict or list of them"
            )
        if isinstance(given, nn.Module):
            given = unwrapped(given, None)
        self._objects[name] = given

    def tensors(self) -> dict[str, Tensor]:
        """Return the tensors in the EMAs' state dicts by name, not copied; ints become tensors."""
        found = {}

        def note(name: str, value: object) -> None:
            if type(value) is int:
                value = torch.tensor(value, device="cpu")
            if isinstance(value, Tensor) and unusual_kind(value) is None:
                found[name] = value

        for name, average in self._objects.items():
            _mapped(note, name, average.state_dict())
        return found

    def begin(self, model: nn.Module, trained: Mapping[str, Tensor]) -> None:
        """Find the EMA tensors that sites exchange, and the model's tensor that each is a copy of.

        Some EMAs also hold the `trained` parameters themselves, which are left out. Raises
        `ConfigError` if no weights remain.
        """
        tensors = apart_from(self.tensors(), trained.values())
        if self._objects and not any(map(Tensor.is_floating_point, tensors.values())):
            raise ConfigError(
                "ema: it has no weights beside those that the run trains; pass a copy of the "
                "model, and freeze it with `requires_grad_(False)` if it is a part of `model=`"
            )
        self.shapes = {name: tuple(tensor.shape) for name, tensor in tensors.items()}
        self._originals = _origins_of(tensors, model, trained) if tensors else {}
        self._frozen = named_parameters(model).keys() - trained.keys()
        self._model = model

    def follow_start(self, model: nn.Module, site: Site) -> None:
        """Copy the model's weights into EMAs that have not been updated yet.

        Such an EMA is a copy of this site's initial weights, which the run may have replaced.
        """
        if self.steps or not self.shapes:
            return
        weights = _named_tensors(model)
        with self.writing() as tensors:
            for name, original in site.broadcast(partial(self._outdated, tensors, weights)).items():
                if original in weights and self.shapes[name] == weights[original].shape:
                    site.write(tensors[name], site.read(weights[original]))

    def _outdated(self, own: Mapping[str, Tensor], weights: Mapping[str, Tensor]) -> dict[str, str]:
        """Return `_originals` without the frozen parameters that the run has left as they were."""
        return {
            name: original
            for name, original in self._originals.items()
            if original not in self._frozen or not _is_copy(own[name], weights.get(original))
        }

    def keep_horizon(self, run_step: int, step_ratio: float, site: Site) -> None:
        """Adjust the EMAs' decays so that they average over as many examples as on a single site.

        Call it after each training step. A decay that cannot be set is measured. Raises
        `ConfigError` if that fails too, unless the site takes as many steps as its program alone.

        Args:
            run_step: the global step of the run.
            step_ratio: see `StepPlan`.
        """
        if self._run_step is not None:
            self._stride += (max(0, run_step - self._run_step) - self._stride) / _SMOOTHING_STEPS
        self._run_step = run_step

        def power_of(name: str) -> float:
            return step_ratio * max(self._stride, float(name in self._of_trainer))

        for name, decay in list(self._decays.items()):
            if decay is not None and decay.raise_to(power_of(name)):
                continue
            if decay := self._decays.pop(name):
                decay.restore()
            if step_ratio > 1:
                followed = site.broadcast(partial(self._followed, name))
                self._measured[name] = _MeasuredDecay(site.sum), followed
        for name, (measured, followed) in list(self._measured.items()):
            if followed and measured.is_due(self.steps):
                weights = named_parameters(self._model)
                with self.writing() as tensors:
                    pairs = [
                        (local_part(tensors[own]), local_part(weights[original]))
                        for own, original in followed.items()
                    ]
                    measured.after_update(pairs, self.steps, power_of(name))
            if measured.skips_steps or not followed:
                raise _unadjustable(step_ratio, skips_steps=measured.skips_steps)
            if measured.is_rare:
                del self._measured[name]
                notify_of_site(
                    site,
                    "ema_decay",
                    f"an EMA is seldom updated, and keeps its decay. That is right if its updates "
                    f"follow epochs; if they follow a count of steps, use {_adjusted(step_ratio)}",
                )

    def _followed(self, name: str) -> dict[str, str]:
        """Return the trained parameter of each tensor in an EMA whose updates can be measured."""
        tensors = self.tensors()
        weights = named_parameters(self._model)
        return {
            own: original
            for own, original in self._originals.items()
            if own.startswith(f"{name}.") and original in weights and original not in self._frozen
            if _lies_like(tensors[own], weights[original])
            if tensors[own].itemsize >= torch.float32.itemsize  # or rounding hides the update
        }

    def restore_decays(self) -> None:
        """Reset the EMAs' decays to the values that the program configured."""
        for decay in filter(None, self._decays.values()):
            decay.restore()
        self._decays.clear()
        self._measured.clear()

    def end(self) -> None:
        """Save a CPU copy of the EMAs at the end of the run, for `undo_updates`."""
        self._final = {
            n: local_part(value).to("cpu", copy=True) for n, value in self.kept().items()
        }

    def undo_updates(self) -> None:
        """Reset the EMAs to their values at the end of the run, undoing any later updates."""
        with self.writing() as tensors:
            for name, final in self._final.items():
                local_part(tensors[name]).copy_(final)

    def kept(self) -> dict[str, Tensor]:
        """Return the EMA tensors that sites exchange and their step count, by name; {} if none."""
        found = {name: tensor for name, tensor in self.tensors().items() if name in self.shapes}
        return found and found | {EMA_STEPS: torch.tensor(self.steps, device="cpu")}

    @contextmanager
    def writing(self) -> Iterator[dict[str, Tensor]]:
        """Yield the EMA tensors for in-place writes, and load them into the EMAs after the block.

        The load is needed because some of the tensors are copies, such as those made from ints.
        """
        tensors = self.kept()
        yield tensors

        def written(name: str, value: object) -> object:
            new: Any = tensors.get(name, value)
            return int(new) if type(value) is int else new

        self.steps = int(tensors.get(EMA_STEPS, 0))
        for name, average in self._objects.items():
            average.load_state_dict(_mapped(written, name, average.state_dict()))
            decay = self._decays.get(name)
            if self._run_step is not None and decay:
                decay.write()


class EmaObserver(WeightObserver):
    """Keeps a program's EMAs in step with the run.

    Args:
        step_ratio: see `StepPlan`; None if the program has given no length, so the decays stay.
    """

    def __init__(self, ema: Ema, model: nn.Module, site: Site, step_ratio: float | None) -> None:
        self._ema = ema
        self._model = model
        self._site = site
        self._step_ratio = step_ratio

    def after_step(self, run_step: int, steps_left: float) -> None:
        self._ema.steps += 1
        if self._step_ratio is not None:
            self._ema.keep_horizon(run_step, self._step_ratio, self._site)

    def after_merge(self, slots: Collection[int], *, trains_next: bool) -> None:
        self._ema.follow_start(self._model, self._site)

    def at_end(self) -> None:
        self._ema.follow_start(self._model, self._site)
        self._ema.end()


def _adjusted(step_ratio: float) -> str:
    return f"`decay ** {step_ratio:.3g}`, such as {0.999**step_ratio:.4f} for 0.999"


def _unadjustable(step_ratio: float, *, skips_steps: bool) -> ConfigError:
    reason = "has 16 bits, is sharded unlike the model, or has not begun as its copy"
    return ConfigError(
        f"ema: it would average over {step_ratio:.3g} times as many examples as on one machine, "
        f"and the run cannot adjust its decay, as it {'skips steps' if skips_steps else reason}. "
        f"Let its update read an attribute `decay` of the EMA, or add `--set "
        f"train.global_batch=keep`, so that each site takes all steps. Or use "
        f"{_adjusted(step_ratio)}, and pass the EMA in `state=`, where each site keeps its own"
    )


def _lies_like(tensor: Tensor, other: Tensor) -> bool:
    placements = [getattr(own, "placements", None) for own in (tensor, other)]
    return tensor.shape == other.shape and placements[0] == placements[1]


def _is_copy(tensor: Tensor, original: Tensor | None) -> bool:
    return original is not None and bool(originals_of({0: tensor}, {0: original}))


def _mapped(change: Callable[[str, Any], object], name: str, value: Any) -> Any:
    """Return nested dicts and lists with `change(name, leaf)` for each leaf."""
    if isinstance(value, Mapping):
        return {key: _mapped(change, f"{name}.{key}", item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_mapped(change, f"{name}.{n}", item) for n, item in enumerate(value))
    return change(plain_name(name), value)
