"""Keeps track of which side has the newer weights: the user's model, or the method's flat vector.

Only the parameters that the method asks for are copied. Each rank derives from the broadcast
requests which those are. A *slot* is a parameter's index in the vector.
"""

import json
import math
from collections.abc import Collection, Sequence
from itertools import chain

from gossamer.core.files.run_files import KEPT_ZEROS
from gossamer.program.engine.setup import EngineSetup
from gossamer.program.projections.pruning import PrunedWeights
from gossamer.program.ranks.tensor_parallel import ranks_per_batch
from gossamer.program.state.copies import CopyCheck
from gossamer.program.state.kept_state import KeptState
from gossamer.program.state.models import models_by_folder
from gossamer.program.state.own_buffers import OwnBufferSearch
from gossamer.runtime.identity.description import SETTINGS
from gossamer.stored.programs import FOLDERS
from gossamer.training.replica import Replica


class WeightSync:
    """Copies a rank's weights between its model and the replica, in the user's thread.

    Attributes:
        behind: the slots that are newer in the model than in the flat vector.
        written: the slots that the method may have changed in the flat vector.
        is_ahead: the model trains in turns, which write to it directly; its buffers are newer too.
        copies: checks that the ranks' copies of the weights agree.
        pruned: restores the zeros that the loop has made.
        own_buffers: finds the buffers that must not be merged.
    """

    _kept: KeptState  # from `begin` on

    def __init__(self, setup: EngineSetup, replica: Replica) -> None:
        self._setup = setup
        self._values = setup.program.values
        self._replica = replica
        self._all = frozenset(range(len(replica.layout.slots)))
        self._own_kept = replica.kept  # any other has come from a worker or a checkpoint
        self.behind: set[int] = set()
        self.written = set(self._all)
        self.is_ahead = False
        self.copies = CopyCheck(self._values, setup.program.site)
        self.pruned = PrunedWeights(self._values, setup.program.site, is_on=setup.project is None)
        self.own_buffers = OwnBufferSearch(self._values, setup.program.site)

    def begin(self) -> None:
        """Read the model's weights, and describe the model in the replica.

        They are read only now, as the user may have loaded others since `gm.join`.
        """
        setup = self._setup
        site = setup.program.site
        values = self._values
        replica = self._replica
        values.read()
        # Tensor-parallel ranks average no gradients, so copies that differ would look like experts.
        self.copies.begin(withholds=ranks_per_batch(values.model, site.size) == 1)
        self.copies.check_frozen()
        replica.model = values.about(setup.tokenizer)
        weights = values.runnable.parameters()
        replica.model_device = next((p.device for p in weights if not p.is_cpu), None)
        self._kept = KeptState(values.model, site, values.names, setup.ema, values.masks)
        self.own_buffers.begin()
        replica.kept_numel_max = max(chain([self._kept.numel_max], *values.buffer_sizes))
        replica.ema_shapes = setup.ema.shapes
        settings = replica.model[SETTINGS]
        settings["its EMAs' size"] = str(sum(map(math.prod, setup.ema.shapes.values())))
        if not setup.lacks_outside:
            settings[FOLDERS] = json.dumps(list(models_by_folder(values.model)))

    def note_trained(self) -> None:
        """Note that all parameters are newer in the model."""
        self.behind = set(self._all)

    def note_ahead(self, *, is_ahead: bool) -> None:
        """Note that the model begins to train in turns, or that the deferred work is done."""
        self.is_ahead = is_ahead

    def note_replaced(self) -> None:
        """Note that the whole flat vector is current, and is to overwrite the model."""
        self.behind = set()
        self.written = set(self._all)
        self._values.holds_own = False
        self.own_buffers.forget()
        self.pruned.note_replaced()

    def note_updated(self, slots: set[int]) -> None:
        """Note a turn's updates, which went to the flat vector unless that was behind."""
        self.written |= slots - self.behind

    def take(self, slots: Sequence[int] | None, *, to_write: bool) -> set[int]:
        """Copy parameters (None: all) from the model to the flat vector, and return their slots.

        With `to_write` they are copied back to the model before the next step.
        """
        wanted = set(self._all if slots is None else slots)
        self.copies.check_weights(wanted & self.behind)
        if to_write:
            self.written |= wanted
        elif slots is None:
            # Rounded again, as in a worker that continues from this state.
            self.written |= self._values.rounded()
        self._values.take_parameters(wanted & self.behind)
        self.behind -= wanted
        return wanted

    def give_written(self, *, is_trained: bool) -> set[int]:
        """Copy the parameters that the method has changed to the model, and return their slots."""
        if self.is_ahead:
            return set()
        slots = self.written
        if is_trained:  # a trained state replaces whatever the ranks began with
            slots |= self.copies.release()
        self._values.give(slots)
        self.copies.note_written(slots)
        self.written = set()
        return slots

    def give_current(self) -> None:
        """Copy all parameters to the model that are not newer there."""
        self._values.give(self._all - self.behind)

    def give_withheld(self) -> None:
        """Synchronise the parameters whose initial values differed between the site's ranks.

        They were left alone until the first gradients were known. Raises `ConfigError` if those
        show that the ranks train them separately.
        """
        optimizer = self._setup.program.optimizer
        self.copies.check_withheld()
        slots = self.copies.release()
        if optimizer is not None:
            optimizer.mark_points()
        self._values.give(slots)
        self.copies.note_written(slots)
        if optimizer is not None:
            optimizer.move_points()

    # ------------------------------------------------------ tensors that are saved but not averaged

    def take_kept(self, frozen: Collection[str] = ()) -> None:
        """Renew `Replica.kept` from the model; it has the parameters `frozen` from now on."""
        self._kept.include(frozen)
        self._hold(self.own_buffers.found())
        self._own_kept = self._kept.take() | self.pruned.take()
        self._replica.kept = self._own_kept

    def _hold(self, buffers: Collection[str]) -> None:
        """Let the site keep its own values of these buffers from now on."""
        self._values.own_buffers.update(buffers)
        self._kept.include_buffers(buffers)

    def received_kept(self) -> dict[str, list[int]] | None:
        """Return the shapes in `Replica.kept`, once, if it has come from elsewhere; on rank 0."""
        if self._replica.kept is self._own_kept:
            return None
        self._own_kept = self._replica.kept
        return {name: list(tensor.shape) for name, tensor in self._own_kept.items()}

    def give_kept(self, shapes: dict[str, list[int]]) -> None:
        """Copy rank 0's `Replica.kept` to the models of all ranks."""
        zeros = [name for name in shapes if name.startswith(KEPT_ZEROS)]
        self.pruned.give(zeros, self._replica.kept)
        shapes = {name: shape for name, shape in shapes.items() if name not in zeros}
        values = self._values
        buffers = values.names.intersection(shapes)
        buffers = buffers.difference(values.layout.names, self._setup.ema.shapes)
        self._hold(buffers - values.masks)
        if shapes:
            self._kept.give(shapes, self._replica.kept)
        if buffers:  # in place of their mean
            values.take_buffers(buffers)

    @property
    def kept_names(self) -> list[str]:
        """The names of the model's tensors in `Replica.kept`, on all ranks."""
        return self._kept.names
