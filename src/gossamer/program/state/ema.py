"""Keeps a program's exponential moving averages (`ema=`) right across sites and restarts.

Averaging EMAs between sites like buffers would be most of each round's traffic. Instead each site
updates its EMAs from its own weights, which follow the run's, and they are merged only at the end
(`gossamer.runtime.transfer.final_ema`). Checkpoints get them as named tensors in `Replica.kept`,
and so may joining workers.
"""

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from gossamer.core.run_files import EMA_STEPS, EMA_WEIGHTS
from gossamer.errors import ConfigError
from gossamer.program.ranks.site import Site, local_part, named_parameters, notify_of_site
from gossamer.program.state.ema_decay import Decay, decay_of, is_uniform
from gossamer.program.state.ema_measurement import MeasuredDecay
from gossamer.program.state.ema_origins import named_tensors, origins_of
from gossamer.program.state.models import apart_from, originals_of
from gossamer.program.state.observer import WeightObserver
from gossamer.program.state.parameters import unwrapped
from gossamer.training.layout import plain_name
from gossamer.training.tensor_kinds import unusual_kind

_SMOOTHING_STEPS = 4  # the run's step advances in jumps, and a decay should not


class Ema:
    """Reads and writes the tensors and counters of a program's moving averages of weights (EMAs).

    Raises `ConfigError` for an EMA without `state_dict` and `load_state_dict`.

    Attributes:
        steps: the training steps that the EMAs have seen, here and at sites they were copied from.
        shapes: the shapes of the EMA tensors that sites exchange, by name; set by `begin`.
    """

    def __init__(self, given: object = ()) -> None:
        self._objects: dict[str, Any] = {}
        self._decays: dict[str, Decay | None] = {}
        self._measured: dict[str, tuple[MeasuredDecay, dict[str, str]]] = {}  # with `_followed`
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
        if not is_uniform(given):
            self._decays[name] = decay_of(given)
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
        self._originals = origins_of(tensors, model, trained) if tensors else {}
        self._frozen = named_parameters(model).keys() - trained.keys()
        self._model = model

    def follow_start(self, model: nn.Module, site: Site) -> None:
        """Copy the model's weights into EMAs that have not been updated yet.

        Such an EMA is a copy of this site's initial weights, which the run may have replaced.
        """
        if self.steps or not self.shapes:
            return
        weights = named_tensors(model)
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
                self._measured[name] = MeasuredDecay(site.sum), followed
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
