"""The immutable records from which an engine is built.

A `UserProgram` is made as soon as the model is given, so that an error points at that call. The
rest of the `EngineSetup` is known only when the run starts.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor, nn

from gossamer.cluster.process.data.position import Position
from gossamer.errors import ConfigError
from gossamer.program.engine.evaluation import Evaluate
from gossamer.program.projections.bounds import ProjectSetting
from gossamer.program.ranks.site import ALONE, Site
from gossamer.program.schedule.loop_rates import LoopRates
from gossamer.program.schedule.run_length import RunLength
from gossamer.program.state.ema import Ema
from gossamer.program.state.optimizer import KeepsSchedule, UserOptimizer
from gossamer.program.state.parameters import MasterWeights, UserParameters
from gossamer.program.state.state_device import ANYWHERE, StatePlace
from gossamer.program.state.user_state import UserState
from gossamer.program.state.wrappers import unwrapped
from gossamer.program.state.zero_engines import is_engine
from gossamer.program.zero.optimizer import ZeroOptimizer
from gossamer.program.zero.parameters import ZeroParameters
from gossamer.program.zero.partitions import partitions_of
from gossamer.program.zero.support import check_engine
from gossamer.runtime.membership.protocol import OwnData
from gossamer.training.scaling.step_plan import StepPlan
from gossamer.training.scaling.whole_batch import RecentParts

Predict = Callable[[nn.Module], Tensor]
Optimizers = torch.optim.Optimizer | Sequence[torch.optim.Optimizer] | None
Schedulers = KeepsSchedule | Sequence[KeepsSchedule] | None


@dataclass(frozen=True)
class UserProgram:
    """A rank's model, optimizers and schedulers, wrapped for the engine."""

    site: Site
    values: UserParameters
    optimizer: UserOptimizer | None
    rates: LoopRates
    has_master_weights: bool

    @classmethod
    def of(
        cls,
        model: nn.Module,
        optimizer: Optimizers = None,
        scheduler: Schedulers = None,
        *,
        master_weights: MasterWeights | None = None,
        site: Site = ALONE,
        place: StatePlace = ANYWHERE,
        values_type: type[UserParameters] = UserParameters,
    ) -> UserProgram:
        """Wrap the arguments of `gm.join`. Raises `ConfigError` for bad ones."""
        optimizers = _as_tuple(optimizer)
        schedulers = _as_tuple(scheduler)
        values: UserParameters | None = None
        wrapped: UserOptimizer | None = None
        if is_engine(model):
            check_engine(model)
            if master_weights is not None or values_type is not UserParameters:
                raise ConfigError(
                    "DeepSpeed makes the steps and keeps the master weights: leave "
                    "`master_weights=` out, and choose a method that takes no closure"
                )
            partitions = partitions_of(model, site)
            values = ZeroParameters(model, partitions, site, place)
            wrapped = ZeroOptimizer(model, partitions, site=site)
        elif optimizers:
            wrapped = UserOptimizer(
                *optimizers, model=unwrapped(model, site), site=site, master_weights=master_weights
            )
        elif schedulers:
            raise ConfigError("scheduler: a scheduler needs its optimizer; give `optimizer=` too")
        schedule = None
        if wrapped and schedulers:
            schedule = wrapped.schedule_of(schedulers)
        rates = LoopRates(wrapped, schedule, site)
        if values is None:
            values = values_type(model, master_weights, site, place)
        return cls(site, values, wrapped, rates, has_master_weights=master_weights is not None)


@dataclass(frozen=True, kw_only=True)
class EngineSetup:
    """All that an engine is given. Any thread may read the record.

    Args:
        length: the run's planned length.
        position: the site's position in the run's data, which maps the method's steps to the
            loop's; None unless the program has given its length or loader.
        plan: the run's steps and batch, beside the program's.
        batch_note: the opening line's remark on the batch.
        counts: those of `run.mean_count`, if the sites divide the batch; the user's thread's.
        ranks_per_batch: the ranks that train on the same batch, as tensor-parallel ones do.
        called_model: the model with its wrappers, as the loop calls it; None in a run of one site.
        tokenizer: a Trainer's tokenizer, whose vocabulary the workers compare.
        lacks_outside: the run has begun without the parameters outside the model.
        knows_length: returns whether the program may know how many steps this site takes.
    """

    program: UserProgram
    user_state: UserState
    ema: Ema = field(default_factory=Ema)
    predict: Predict | None = None
    project: ProjectSetting = None
    evaluate: Evaluate | None = None
    length: RunLength | None = None
    position: Position | None = None
    plan: StepPlan = field(default_factory=StepPlan)
    batch_note: str = ""
    counts: RecentParts | None = None
    ranks_per_batch: int = 1
    own_data: OwnData = field(default_factory=OwnData)
    called_model: nn.Module | None = None
    tokenizer: object = None
    lacks_outside: bool = False
    knows_length: Callable[[], bool] = lambda: True


def _as_tuple[T](given: T | Sequence[T] | None) -> tuple[T, ...]:
    """Return an argument as a tuple: one item, several or none."""
    if given is None:
        return ()
    return tuple(given) if isinstance(given, Sequence) else (given,)
