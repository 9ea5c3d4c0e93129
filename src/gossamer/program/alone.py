"""Lets a program that calls `gm.join` also run without a launcher or coordinator, as a baseline.

`AloneRun` offers the interface of a distributed run around plain training. It records the losses
and saves the final model, but writes no checkpoints and exchanges nothing with other sites.
`_AloneSite` has its ranks.
"""

import contextlib
import json
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Any, Self

import torch
import torch.distributed as dist
from torch import Tensor, nn

from gossamer.cluster.process.base import Events
from gossamer.cluster.process.data.position import ENDLESS
from gossamer.cluster.process.trainer import BusyKind
from gossamer.errors import ConfigError
from gossamer.methods.base import Method
from gossamer.methods.data_parallel import DataParallel
from gossamer.notices import notify
from gossamer.program.alone_results import AloneResults
from gossamer.program.ending.after_loop import AfterLoop, is_sharded, stop_watching
from gossamer.program.ending.revision import Destination
from gossamer.program.engine.closure import Closure
from gossamer.program.engine.evaluation import (
    Evaluate,
    evaluation_mode,
    leaving_no_trace,
    over_ranks,
    sums_of,
)
from gossamer.program.engine.setup import Optimizers, Schedulers
from gossamer.program.loaders.batch_division import BatchDivision
from gossamer.program.loop import LoopDriver
from gossamer.program.loop_exit import is_clean_exit, is_left_by_break
from gossamer.program.options import NEEDS_ADDRESS
from gossamer.program.preparing import ProgramInputs
from gossamer.program.projections.bounds import ProjectSetting
from gossamer.program.ranks.site import named_parameters
from gossamer.program.ranks.tensor_parallel import data_rank, ranks_per_batch
from gossamer.program.run import Run
from gossamer.program.schedule.loop_rates import LoopRates
from gossamer.program.state.ema import Ema
from gossamer.program.state.models import Models, as_module, outside_parameters, with_outside
from gossamer.program.state.optimizer import parameters_by_optimizer
from gossamer.program.state.user_state import Stateful
from gossamer.program.state.wrappers import unwrapped
from gossamer.program.state.zero_engines import is_engine, optimizer_and_scheduler
from gossamer.program.zero.projection import ZeroFunction
from gossamer.runtime.measure.pooled import Sums
from gossamer.runtime.membership.protocol import HeldOutLoss, SiteData
from gossamer.runtime.order.division import Batching, Division
from gossamer.runtime.order.messages import Grant
from gossamer.runtime.order.queue import QueueSettings, StepQueue

ROUNDS = 10  # number of points in the loss curves; nothing is exchanged at a round's end
_STEPS_QUEUED = 64


class _AloneSite:
    """The `Sites` of a run with one site, and its collectives."""

    is_alone = True
    worker = 0
    has_data_weights = False

    def __init__(self, group: dist.ProcessGroup | None, seed: int) -> None:
        self._group = group
        self.seed = seed
        self.model: nn.Module | None = None  # as the program has given it
        self.division = BatchDivision()

    @property
    def size(self) -> int:
        """The number of ranks; looked up on each use, as a Trainer makes its process group late."""
        if dist.is_available() and dist.is_initialized():
            return dist.get_world_size(self._group)
        size = os.environ.get("WORLD_SIZE", "1")
        if "RANK" in os.environ and size != "1":
            raise ConfigError(
                f"torchrun has started {size} processes, which have no process group; call "
                f"`dist.init_process_group` before `gm.join`"
            )
        return 1

    @property
    def rank(self) -> int:
        return dist.get_rank(self._group) if self.size > 1 else 0

    def data_rank(self) -> tuple[int, int]:
        return data_rank(self.model, self.rank, self.size)

    def planned_sites(self) -> int:
        return 1

    def site_data(self, data: SiteData, *, is_final: bool = True) -> tuple[SiteData, ...]:
        return (data,)

    def of_all_ranks(self, value: Any) -> list[Any]:
        # `all_gather_object` would unpickle, so each rank fills its own range of a sum.
        text = list(json.dumps(value).encode() + b"\n")
        own_sizes = [len(text) if rank == self.rank else 0 for rank in range(self.size)]
        sizes = self.all_reduce(own_sizes)
        before = int(sum(sizes[: self.rank]))
        after = int(sum(sizes[self.rank + 1 :]))
        joined = bytes(map(int, self.all_reduce([0] * before + text + [0] * after)))
        return [json.loads(line) for line in joined.splitlines()]

    def all_reduce(self, values: Sequence[float]) -> Sequence[float]:
        """Return `values` summed over all ranks."""
        if self.size == 1:
            return values
        has_gloo = "gloo" in dist.get_backend_config(self._group)
        device = "cpu" if has_gloo else torch.accelerator.current_accelerator()
        sums = torch.tensor(values, dtype=torch.float64, device=device)
        dist.all_reduce(sums, group=self._group)
        return sums.tolist()


class AloneRun(Run):
    """The `Run` of a program without a coordinator: plain training, as worker 0 of 1.

    It records losses and saves the final model. Only `project=` changes the weights.

    Args:
        unused: names of the given `gm.join` arguments that have an effect only between sites.
    """

    _optimizers: Sequence[Any] = ()
    _is_exiting = False
    _rates: LoopRates | None = None
    is_alone = True
    num_workers = 1
    batch_sizes = None
    tokens = None
    method: Method = DataParallel()
    steps_completed = 0
    rounds_completed = 0
    over = False

    def __init__(
        self,
        *,
        method: Method | None,
        evaluate: Evaluate | None,
        site: dist.ProcessGroup | None,
        seed: int | None,
        folder: Path | str | None,
        events: Events,
        unused: Sequence[str],
        project: ProjectSetting = None,
    ) -> None:
        self.inputs = ProgramInputs()
        self.sites = _AloneSite(site, seed or 0)
        super().__init__(self.inputs, self.sites)
        self.method = method or self.method
        self._evaluate = evaluate
        self._project = project
        self._results = AloneResults(folder, events)
        self._unused = set(unused)
        self._step_queue: StepQueue | None = None
        self._ends_early = False

    def use(
        self,
        model: Models | None = None,
        *,
        optimizer: Optimizers = None,
        scheduler: Schedulers = None,
        state: Mapping[str, Stateful] | None = None,
        ema: object = None,
    ) -> None:
        self.check_new()
        optimizer, scheduler = optimizer_and_scheduler(model, optimizer, scheduler)
        if model is not None or scheduler is not None:
            self.inputs.schedules.use(scheduler, model)
        if model is not None:
            self.sites.model = as_module(model, None)
        if ema is not None:
            self._results.ema = Ema(ema)
        if model is not None or optimizer is not None:
            self._optimizers = optimizer if isinstance(optimizer, Sequence) else [optimizer]
        if state:
            self._unused.add("state")

    def start(self) -> Self:
        """Return this run unchanged; `epochs` or `steps` starts it later, with the length."""
        return self

    def __enter__(self) -> Self:
        return self

    def finish(self, error: BaseException | None = None) -> None:
        """End the training, and save the model unless `error` is a failure. Idempotent."""
        self._loops.at_exit.cancel()
        is_clean = error is None or (is_clean_exit(error) and self.steps_completed)
        if is_clean and not self.over:
            self._started()
            self._ends_early = True
            self._end_round()
        self.over = True
        if self.inputs.loader is not None:
            self.inputs.loader.close()

    def _step(
        self, loss: Tensor | float | Closure | None, num_samples: Tensor | int | None
    ) -> bool:
        """Count a training step, record its loss, and return whether training continues.

        If `loss` is a closure, it is first passed to the optimizer's `step`.
        """
        queue = self._started()
        self._loops.num_step_calls += 1
        if self.over:
            self._watch_weights()  # anew: a step after the last one is no part of the result
            return False
        if callable(loss):
            loss = self._step_with(loss)
        counted = 1 if self.inputs.loader is None else self.inputs.loader.count_step()
        if counted is None:
            return True
        if self._project:
            self._project(self._model)
        self._results.add_step(loss, counted if num_samples is None else num_samples)
        queue.prepare()
        queue.advance()
        queue.end_round()
        self.steps_completed = queue.step
        if self._rates is not None:
            self._rates.after_step()
            self._rates.move_to(queue.step)
        is_boundary = queue.step * self.num_rounds // self.num_steps > self.rounds_completed
        if is_boundary or self._ends_early:
            self._end_round()
        return not self.over

    def begin_pass(self, epoch: int | None) -> None:
        if self._rates is not None and epoch is not None:
            self._rates.begin_epoch(epoch)

    def _log(self, numbers: Mapping[str, Tensor | float]) -> None:
        for name, number in numbers.items():
            self._results.logged.add(name, number)

    @property
    def held_out(self) -> tuple[HeldOutLoss, ...]:
        return tuple(self._results.held_out)

    def end_early(self, reason: str = "early stopping") -> None:
        """End the training after the next step, or at once if called from `evaluate=`."""
        self._started()
        if not (self.over or self._ends_early or self.sites.rank):
            notify("ends_early", f"the run ends early: {reason}", severity="info")
        self._ends_early = True

    @property
    def num_steps(self) -> int:
        """The total training steps. Raises `ConfigError` before `epochs` or `steps` is called."""
        return self._started().settings.last_step

    @property
    def num_rounds(self) -> int:
        """The number of equal parts of the training; losses are recorded after each part."""
        return min(ROUNDS, self.num_steps)

    @property
    def progress(self) -> float:
        return self.steps_completed / self.num_steps if self.steps_completed else 0.0

    # -------------------------------------------------------------------------------------- helpers

    def _summary(self) -> dict[str, Any] | None:
        return self._results.summary

    @property
    def _model(self) -> nn.Module:
        if not isinstance(self.sites.model, nn.Module):
            raise ConfigError(
                f"model: got {self.sites.model!r:.60}; pass an `nn.Module` as `model=` to "
                f"`gm.join`, or call `run.use(model)` first"
            )
        return unwrapped(self.sites.model, None)

    def _started(self) -> StepQueue:
        """Return the queue of training steps. Raises `ConfigError` if training has not started."""
        if self._step_queue is None:
            raise ConfigError(
                f"{NEEDS_ADDRESS}. To train alone the program must loop over `run.epochs(n)` or "
                f"`run.steps(n)`"
            )
        return self._step_queue

    def check_new(self) -> None:
        if self._step_queue is not None:
            raise ConfigError(
                "this run has already started: call `run.prepare` and `run.use` before "
                "`run.steps` and `run.epochs`. For another run, call `gm.join` again"
            )

    def step_queue(self) -> StepQueue | None:
        return None if self.over else self._step_queue

    @property
    def _driver(self) -> LoopDriver:
        return self

    def next_step(self) -> int | None:
        queue = self.step_queue()
        return None if queue is None else queue.step

    def announced(
        self, reason: str, at_most_s: float, kind: BusyKind
    ) -> AbstractContextManager[None]:
        return nullcontext()

    def pass_step(self) -> None:
        self.step(num_samples=0)

    @contextlib.contextmanager
    def training(self, steps: int, epochs: float | None) -> Iterator[None]:
        self.check_new()
        self._ranks_per_batch = ranks_per_batch(self._model, self.sites.size)
        if self.inputs.loader is not None:
            self.inputs.loader.check_rank(*self.sites.data_rank())
        batching = (
            Batching(ENDLESS, (1,)) if self.inputs.loader is None else self.inputs.loader.batching()
        )
        settings = QueueSettings(
            division=Division.of(batching),
            site=0,
            size=batching.sizes[0],
            step=0,
            last_step=steps,
            inner_steps=_STEPS_QUEUED,
        )
        self._step_queue = StepQueue(settings, lambda _: Grant())
        self._rates = self.inputs.schedules.rates_alone(self._optimizers, epochs, self.sites.size)
        if self._project and is_engine(self.sites.model):
            self._project = ZeroFunction(self.sites.model, self._project)
        stop_watching(self._model)
        self._results.begin(is_leader=self.sites.rank == 0)
        if self.sites.rank == 0:
            notify("trains_alone", self._announcement(), severity="info")
        if self._results.home is not None:
            self._loops.at_exit.register(self._finish_at_exit)
            named = named_parameters(self._whole_model()).items()
            self._results.trained = {name for name, own in named if own.requires_grad}
        try:
            yield
        except GeneratorExit:  # save only after `break`: after an error other ranks may be gone
            if is_left_by_break():
                self.finish()
            raise
        self.finish()

    def _finish_at_exit(self, error: BaseException | None, is_clean: bool) -> None:
        self._evaluate = None  # the program may have closed its data and its process group
        self._is_exiting = True
        if is_clean:
            self.finish()
        elif error is None and not self.over:
            done = f"{self.steps_completed} of {self.num_steps} steps"
            notify("left_early", f"the program has stopped after {done}, and no model is saved")

    def _announcement(self) -> str:
        text = "training alone, without checkpoints: no launcher or address was given"
        if (home := self._results.home) is not None:
            text += f"; the model goes to {home.folder}"
        if self._unused:
            text += f"; not used: {', '.join(f'{name}=' for name in sorted(self._unused))}"
        return text

    def _step_with(self, closure: Closure) -> Tensor | float:
        optimizers = [optimizer for optimizer in self._optimizers if optimizer is not None]
        if not optimizers:
            raise ConfigError("run.step: a closure needs an optimizer; give `gm.join(optimizer=)`")
        loss: Tensor | float = optimizers[0].step(closure)
        for other in optimizers[1:]:
            other.step()
        return loss

    def _end_round(self) -> None:
        """Evaluate and record a point of the loss curves; after the last one, save the model."""
        self.rounds_completed += 1
        totals = self._results.take_totals()
        held_out: Sums = {}
        if self._evaluate is not None:
            with leaving_no_trace(self._model), evaluation_mode(self._model):
                held_out = sums_of(self._evaluate(self._model))
        self._results.add_round(
            self.steps_completed, self._sum(totals), over_ranks(held_out, self._sum)
        )
        if self._ends_early or self._started().is_over:
            self.over = True
            self._results.finish(self._whole_model(), self.inputs.tokenizer)
            if self._rates is not None:
                self._rates.close()
            self._sum([0.0])  # a barrier, as any rank may read the folder after the loop
            self._watch_weights()
            if self._after_loop is not None and not self.inputs.has_trainer:
                self._after_loop.keep_evaluation_weights(self._whole_model(), self._optimizers)

    def _whole_model(self) -> nn.Module:
        outside = outside_parameters(self.sites.model or self._model, self._optimizers)
        return with_outside(self._model, outside, None)

    def save_again(self) -> None:
        """Save the model once more, after a Trainer has changed it."""
        self._results.save(self._whole_model(), self.inputs.tokenizer)
        self._watch_weights()

    def _watch_weights(self) -> None:
        """Let `keep_model` replace the model that has just been saved."""
        home = self._results.home
        summary = self._results.summary
        if home is None or summary is None or self._is_exiting:
            return
        if self._after_loop is not None and self._after_loop.has_choice:
            return
        model = self._whole_model()
        destination = Destination.of(home, summary)
        stop_watching(model)
        if is_sharded(model):
            destination = Destination(*self.sites.of_all_ranks(destination)[0])
        elif self.sites.rank:
            return
        self._after_loop = AfterLoop(
            model,
            self._trained_in(model),
            destination,
            rank=self.sites.rank,
            num_ranks=self.sites.size,
        )

    def _trained_in(self, model: nn.Module) -> set[str]:
        """Return the names of the model's trained parameters."""
        stepped = {own for group in parameters_by_optimizer(self._optimizers) for own in group}
        named = named_parameters(model).items()
        return {name for name, own in named if own.requires_grad or own in stepped}

    def _sum(self, values: list[float]) -> list[float]:
        """Return `values` summed over the data-parallel ranks; unchanged during Python's exit."""
        if self._is_exiting:
            return values
        return [total / self._ranks_per_batch for total in self.sites.all_reduce(values)]
