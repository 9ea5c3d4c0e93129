"""Saves the weights that a program chooses after its loop as the run's model.

A run writes its model in the last `run.step`, and the program goes on. Only `run.keep_model()` at
the run's first site replaces that model, and a Schedule-Free optimizer's evaluation weights do;
`cluster.model.selection` says how. A program that changes its weights without the call is told
so at its exit.

A Schedule-Free optimizer replaces a schedule's decay by an average of its steps. The model holds
that average only after `optimizer.eval()`.

`AfterLoop` watches the model, and at a site `FinalWatch` hands the final model over to it.
"""

import os
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

from torch import Tensor, nn

from gossamer.cluster.model.adapters import saves_adapters
from gossamer.cluster.model.results import (
    note_revised_elsewhere,
    save_revised,
    upload_results,
)
from gossamer.cluster.model.writing import by_folder
from gossamer.cluster.process.worker import WorkerProcess
from gossamer.core.files.run_files import PROGRAM_MODEL, UNREVISED_MODEL
from gossamer.core.tensors.values import is_finite
from gossamer.errors import CheckpointError, ConfigError
from gossamer.notices import notify
from gossamer.program.ending import finished_runs
from gossamer.program.ending.held_weights import (
    Fingerprint,
    HeldWeights,
    ModuleChange,
    ModuleWatch,
    Reading,
    is_shard,
)
from gossamer.program.ending.revision import Destination, Revision
from gossamer.program.ending.saving import save_user_model
from gossamer.program.engine.engine import UserEngine
from gossamer.program.loop_exit import call_at_exit
from gossamer.program.projections.trace import shard_of
from gossamer.program.ranks.site import named_parameters
from gossamer.program.state.models import models_by_folder, tensors_to_save
from gossamer.training.optimizers.state import layers_of

_KEPT = "the program has chosen its weights with `run.keep_model()`"
_AVERAGED = "a Schedule-Free optimizer has evaluation weights"
_NOT_KEPT = (
    "the program has changed its weights after its loop, and these were not saved: the run's model "
    "is that of the loop's end. To keep others, as of a best epoch, call `run.keep_model()`"
)

_watches: list[AfterLoop] = []  # of this process's runs, while they hold a model's tensors


def _schedule_free_in(given: object, model: nn.Module) -> list[Any]:
    """Return the Schedule-Free optimizers in an `optimizer=` whose `eval()` changes the model.

    One that a wrapper has given a shard or a copy of the weights is left out.
    """
    of_model = set(model.parameters())
    found = []
    for outer in given if isinstance(given, Sequence) else [given]:
        for layer in layers_of(outer) if hasattr(outer, "param_groups") else ():
            if _is_training(layer) is not None and _trained(layer) == _trained(outer) <= of_model:
                found.append(layer)
                break
    return found


@contextmanager
def _evaluation_weights(optimizers: Sequence[Any]) -> Iterator[None]:
    """Return a context in which the parameters have these optimizers' evaluation weights."""
    with ExitStack() as restore:
        for optimizer in filter(_is_training, optimizers):
            for parameter in _trained(optimizer):  # `train()` rounds, and sites have equal bits
                values = shard_of(parameter).data
                restore.callback(values.copy_, values.to("cpu", copy=True))
            optimizer.eval()
            restore.callback(optimizer.train)
        yield


def _is_training(optimizer: Any) -> bool | None:
    """Return a Schedule-Free optimizer's mode; None for any other optimizer."""
    if not callable(getattr(optimizer, "eval", None)):
        return None
    places = (vars(optimizer), *optimizer.param_groups[:1])
    return next((bool(place["train_mode"]) for place in places if "train_mode" in place), None)


def _trained(optimizer: Any) -> set[Tensor]:
    return {parameter for group in optimizer.param_groups for parameter in group["params"]}


def is_sharded(model: nn.Module) -> bool:
    """Return whether all ranks must watch a model; otherwise rank 0 has all of it."""
    return any(map(is_shard, named_parameters(model).values()))


def stop_watching(model: nn.Module) -> None:
    """Leave earlier runs their results as they are, if a new run trains their `model` further."""
    parameters = set(map(id, model.parameters()))
    for watch in list(_watches):
        if not parameters.isdisjoint(watch.parameter_ids):
            watch.cancel()


class AfterLoop:
    """Watches one rank's model from the end of a run until the program's exit.

    Args:
        trained: the names of the trained parameters.
        on_end: called on the way out, with whether the saved model was replaced.

    Attributes:
        has_choice: the program has called `run.keep_model()`, and so knows what is saved.
    """

    def __init__(
        self,
        model: nn.Module,
        trained: Collection[str],
        destination: Destination,
        *,
        rank: int,
        num_ranks: int,
        on_end: Callable[[bool], None] | None = None,
    ) -> None:
        self._destination = destination
        self._rank = rank
        self._on_end = on_end
        self._held: HeldWeights | None = HeldWeights(model, trained)
        self._trained = trained
        self._averaged: HeldWeights | None = None  # the weights of `keep_evaluation_weights`
        self._placements = self._held.placements
        self._num_ranks = num_ranks if self._placements else 1
        self._has_changed = False
        self._num_revisions = 0
        self._is_revised = False
        self._pid = os.getpid()
        self.has_choice = False
        self.parameter_ids = {id(own) for own in model.parameters() if own.requires_grad}
        parts = models_by_folder(model)
        self._folders = list(parts)
        self._num_alive = len(parts)
        self._modules = [ModuleWatch(part, name, self._note_freed) for name, part in parts.items()]
        _watches.append(self)
        call_at_exit(self.end)

    def cancel(self) -> None:
        """Ignore whatever the program does to its weights."""
        self._has_changed = False
        self._release()

    def _release(self) -> None:
        for watch in self._modules:
            watch.close()
        self._held = None
        self._averaged = None
        self._modules = []
        with suppress(ValueError):
            _watches.remove(self)

    # ------------------------------------------------------------------------- the program's choice

    def keep(self, model: nn.Module, tokenizer: object) -> None:
        """Save the model as it is now as the run's. Raises `ConfigError` and `OSError`."""
        if self._destination.refusal:
            self._leave_to_first_site()
            if not self._rank:
                text = f"{_KEPT}, but {self._destination.refusal}"
                notify("changes_not_saved", text, severity="info")
        elif self._held is None or not (self._rank or self._destination.is_current()):
            raise ConfigError("run.keep_model: a later run has this model or folder; call it there")
        else:
            try:
                self._save_choice(self._held, model, tokenizer)
            except CheckpointError as error:
                raise ConfigError(f"run.keep_model cannot save the weights: {error}") from None
        self.has_choice = True

    def keep_evaluation_weights(self, model: nn.Module, optimizers: object) -> None:
        """Save the weights of Schedule-Free optimizers' `eval()`, and leave the model as it is."""
        found = _schedule_free_in(optimizers, model)
        if found and self._destination.refusal:
            self._leave_to_first_site()
        elif found:
            with _evaluation_weights(found):
                self._averaged = HeldWeights(model, self._trained)
                self._save(self._averaged.read({}), _AVERAGED)

    def _leave_to_first_site(self) -> None:
        """Keep a launcher from taking this site's model while the first site is briefly away."""
        if not self._rank and self._destination.is_current():
            with suppress(OSError):  # a full disk must not fail a program that saves nothing
                note_revised_elsewhere(self._destination.home.folder)

    def _save_choice(self, held: HeldWeights, model: nn.Module, tokenizer: object) -> None:
        replaced = self._module_changes()
        if all(change.keeps_weights for change in replaced):
            has_adapters = any(map(saves_adapters, models_by_folder(model).values()))
            may_be_merged = has_adapters or bool(replaced)
            changes = held.changes() if may_be_merged else held.all_changes()
            self._save(held.read(changes))
        elif self._placements or any(change.keeps_weights for change in replaced):
            raise CheckpointError(
                "the modules of a sharded, quantised or merged model have changed; call it before "
                "that, or save the model yourself"
            )
        else:
            self._save_in_new_form(model, tokenizer)

    def _save_in_new_form(self, model: nn.Module, tokenizer: object) -> None:
        state = {name: tensor.detach().cpu() for name, tensor in tensors_to_save(model).items()}
        for name, parameter in named_parameters(model).items():
            if parameter.requires_grad and not is_finite(parameter.detach()):
                raise CheckpointError(f"{name!r} is not finite")
        save_revised(
            self._destination.home.folder,
            by_folder(state, self._folders),
            lambda out: save_user_model(out, model, state, tokenizer),
        )
        self._publish()

    # ----------------------------------------------------------------------- changes without a call

    def end(self, has_ended_well: bool) -> None:
        """Tell of changes that were not kept, at the program's exit. Raises `on_end`'s errors."""
        is_current = False
        try:
            is_current = self._destination.is_current()
            if is_current and has_ended_well:
                self._look()
                if self._has_changed:
                    notify("changes_not_saved", _NOT_KEPT)
        finally:
            self.cancel()
            if self._on_end is not None:
                self._on_end(self._is_revised and is_current)

    def _note_freed(self) -> None:
        self._num_alive -= 1
        if not self._num_alive and os.getpid() == self._pid:
            self._look()

    def _look(self) -> None:
        """Compare the weights for the last time, and free their memory."""
        could_be_kept = not (self._rank or self._destination.refusal or self.has_choice)
        if self._held is not None and could_be_kept:
            saved = filter(None, (self._held, self._averaged))
            self._has_changed = all(held.has_changed() for held in saved)
        self._release()

    # -------------------------------------------------------------------------------------- helpers

    def _module_changes(self) -> list[ModuleChange]:
        return [change for watch in self._modules for change in watch.changes()]

    def _save(self, reading: Reading, cause: str = _KEPT) -> None:
        revision = Revision(
            destination=self._destination,
            number=self._num_revisions,
            reading=reading,
            placements=self._placements,
            folders=self._folders,
            rank=self._rank,
            num_ranks=self._num_ranks,
        )
        self._num_revisions += 1
        if revision.save():
            self._publish(cause)

    def _publish(self, cause: str = _KEPT) -> None:
        home = self._destination.home
        upload_results(home)
        self._is_revised = True
        name = home.folder.name  # the user may read this on another machine, which fetches files
        notify(
            "model_revised",
            f"{cause}, and these are now the run's model, in {name}/{PROGRAM_MODEL}; "
            f"{name}/{UNREVISED_MODEL} has those from the loop's end",
            severity="info",
        )


class FinalWatch:
    """Has a site's final model watched by an `AfterLoop`."""

    def __init__(self, engine: UserEngine, address: str, worker: int) -> None:
        self._engine = engine
        self._address = address
        self._worker = worker
        self.has_begun = False
        stop_watching(engine.values.runnable)  # for an earlier run

    def begin(
        self, summary: dict[str, Any], process: WorkerProcess | None, asked_length: float
    ) -> AfterLoop | None:
        """Watch the final model, on all ranks; None if this rank has no part in a saved one."""
        self.has_begun = True
        engine = self._engine
        site = engine.site
        model = engine.values.runnable
        trained = set(engine.values.layout.names)
        finished = finished_runs.FinishedRun(
            run_id=summary["run_id"],
            address=self._address,
            worker=self._worker,
            length=asked_length,
            weights=Fingerprint(model, trained),
        )
        finished_runs.remember(finished)
        if is_sharded(model):
            found = site.broadcast(lambda: {"destination": self._destination(process)})[
                "destination"
            ]
        else:
            found = self._destination(process)
        if found is None:
            return None
        delivery = None if process is None else process.results.take_late_delivery()
        return AfterLoop(
            model,
            trained,
            Destination(*found),
            rank=site.rank,
            num_ranks=site.size,
            on_end=None if delivery is None else delivery.end,
        )

    def _destination(self, process: WorkerProcess | None) -> Destination | None:
        """Return, on rank 0, where this worker has saved the final model; None if it has not."""
        if process is None or process.summary is None or process.result_home is None:
            return None
        refusal = ""
        if process.first_site != process.worker:
            refusal = f"the run's model is that of its first site, worker {process.first_site}"
        elif not self._engine.steps_here:
            refusal = "this process has not trained, so the run's model stays as it was"
        return Destination.of(process.result_home, process.summary, refusal)
