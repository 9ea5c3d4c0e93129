"""The model, optimizers and other objects that a site's program gives its run."""

from functools import partial

from torch import Tensor, nn

from gossamer.errors import ConfigError
from gossamer.methods.base import Method
from gossamer.program.engine.closure import PlainSgd, PointParameters
from gossamer.program.engine.setup import Optimizers, Schedulers, UserProgram
from gossamer.program.options import (
    Options,
)
from gossamer.program.ranks.site import Site, notify_of_site
from gossamer.program.site.reservation import Reservation
from gossamer.program.state.ema import Ema
from gossamer.program.state.models import (
    Models,
    as_module,
    outside_parameters,
    thawed,
    with_outside,
)
from gossamer.program.state.parameters import UserParameters
from gossamer.program.state.state_device import state_place
from gossamer.program.state.user_state import UserState
from gossamer.program.state.wrappers import unwrapped
from gossamer.program.state.zero_engines import is_engine
from gossamer.runtime.membership.protocol import (
    RunSettings,
)
from gossamer.stored.programs import STAYS_LOCAL, exchanges_any_of, lacks_outside
from gossamer.training.model.watch import trainable_averages


def _is_built(model: nn.Module | None) -> bool:
    """Return True if the model has trainable parameters, none of them on the meta device."""
    if model is None:
        return False
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    return bool(trained) and not any(parameter.is_meta for parameter in trained)


class GivenProgram:
    """Keeps the arguments of `Run.use`, and wraps them for the engine. All ranks make each call."""

    def __init__(self, method: Method, options: Options, site: Site) -> None:
        self._place = state_place(options.state_on, method)
        self._method = method
        self._options = options
        self._site = site
        self.model: nn.Module | None = None
        self.optimizer: Optimizers = None
        self.scheduler: Schedulers = None
        self.state = UserState(site)
        self.ema = Ema()
        self.lacks_outside = False  # see `gossamer.stored.programs`
        self._outside: list[Tensor] = []  # the engine's trained parameters outside the model
        self._made_program: UserProgram | None = None

    def use(self, model: Models | None, optimizer: Optimizers, scheduler: Schedulers) -> None:
        """Replace the trained objects. Raises `ConfigError` if they cannot be trained."""
        self.model = None if model is None else as_module(model, self._site)
        self.optimizer = optimizer
        self.scheduler = scheduler
        self._made_program = None
        if not self._site.sum([not _is_built(self.model)])[0]:  # rank 0 alone may have the weights
            _ = self.program  # build it now, so that an error points at the call that caused it

    @property
    def program(self) -> UserProgram:
        """The wrapped model and optimizers, made on first use, as a Trainer may build them late."""
        if self._made_program is not None:
            return self._made_program
        model = self.model
        optimizer = self.optimizer
        if model is None:
            raise ConfigError(
                "model: none is given; pass `model=` to `gm.join`, or call `run.use(model)` first"
            )
        self._outside = self._find_outside()
        model = with_outside(model, self._outside, self._site)
        takes_closure = self._method.makes_own_steps
        with thawed(optimizer):
            program = UserProgram.of(
                model,
                optimizer,
                self.scheduler,
                master_weights=self._options.master_weights,
                site=self._site,
                place=self._place,
                values_type=PointParameters if takes_closure else UserParameters,
            )
            if takes_closure and program.optimizer is not None:  # else `use` may still give one
                PlainSgd(self._method, program).check()
        self._made_program = program
        return program

    def _find_outside(self) -> list[Tensor]:
        """Return the parameters that the optimizers train, but that are not part of the model."""
        model = self.model
        optimizer = self.optimizer
        if model is None or self.lacks_outside:
            return []
        with thawed(optimizer):
            state = self.state.objects.values()
            return outside_parameters(model, optimizer, self._options.master_weights, state)

    def settle_outside(self, reservation: Reservation) -> None:
        """Discard `program`, to be rebuilt, if its parameters outside the model are out of date.

        The optimizers may have gained such parameters, or the run's checkpoints may lack them.
        """
        found = self._find_outside()
        if len(found) > 0 and reservation.ask_checkpoint(lacks_outside, default=False):
            notify_of_site(self._site, "outside_parameters_stay", STAYS_LOCAL)
            self.lacks_outside = True
        if self.lacks_outside or {*found} - {*self._outside}:
            self._made_program = None

    def settle_averages(self, reservation: Reservation) -> None:
        """Freeze each `AveragedModel` in the model, and keep it as an EMA.

        An outer optimizer would move it away from the average. A run that has begun by exchanging
        it goes on so.
        """
        averages = {} if self.model is None else trainable_averages(unwrapped(self.model, None))
        if not averages or self.model is None or is_engine(self.model):
            return
        ask = partial(exchanges_any_of, list(averages))
        if reservation.ask_checkpoint(ask, default=False):
            return
        for path, average in averages.items():
            self.ema.add_of_model(path, average.requires_grad_(False))
        self._made_program = None

    def follow_state_on(self, run: RunSettings) -> None:
        """Apply the run's `state_on` (device or host memory); `program` is rebuilt if it differs.

        `join` has not fetched that setting if the program has passed its own `method=`.
        """
        options = self._options.within(run)
        if options.state_on != self._options.state_on:
            self._options = options
            self._made_program = None
            self._place = state_place(options.state_on, self._method)
