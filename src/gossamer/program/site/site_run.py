"""Makes a user's training loop one worker of a distributed run.

The loop stays in the user's thread. On rank 0, `SiteRun` starts a network thread, which runs the
training method and talks to the coordinator and the other sites. The two threads meet in the engine
(`engine`), which `Run.step` calls.
"""

import contextlib
import operator
import sys
import threading
import warnings
import weakref
from collections.abc import Iterator, Mapping
from concurrent.futures import Future
from enum import Enum, auto
from functools import partial
from types import TracebackType
from typing import Any, Self

import torch
from torch import Tensor, nn

from gossamer.cluster.checkpoints.disk_keeper import Attempt
from gossamer.cluster.coordinator.agreements.run_settings import with_syncers_of
from gossamer.cluster.coordinator.reservations import free_port
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.process.data.position import Position
from gossamer.cluster.process.program_hooks import ProgramHooks
from gossamer.cluster.process.timing.step_timer import StepTimer, TimedTraining
from gossamer.cluster.process.trainer import BusyKind
from gossamer.cluster.process.worker import WorkerProcess
from gossamer.core.tensors.host_memory import forget_loop, note_loop
from gossamer.errors import ConfigError, Interrupted
from gossamer.methods.auto_outer import resolve_outer
from gossamer.methods.base import Method
from gossamer.notices import notify
from gossamer.program.ending import finished_runs
from gossamer.program.ending.after_loop import FinalWatch
from gossamer.program.ending.saving import saving_warning, write_template
from gossamer.program.engine.closure import Closure, ClosureEngine
from gossamer.program.engine.engine import UserEngine
from gossamer.program.engine.handoff import EndOfPart, WorkerCalls
from gossamer.program.engine.proxy import EngineProxy
from gossamer.program.engine.setup import EngineSetup, Optimizers, Schedulers
from gossamer.program.engine.turns import TurnEngine
from gossamer.program.loop import LoopDriver, StepNumbers, next_epoch
from gossamer.program.loop_exit import (
    is_clean_exit,
    is_left_by_break,
    keeping_process_group,
    uncaught,
)
from gossamer.program.options import (
    Options,
    run_is_over,
)
from gossamer.program.preparing import ProgramInputs
from gossamer.program.ranks.site import Site
from gossamer.program.ranks.tensor_parallel import ranks_per_batch
from gossamer.program.run import Run, is_read_by_program
from gossamer.program.schedule.added_groups import AddedGroups
from gossamer.program.schedule.lengths import check_pace, length_warning, steps_left_in
from gossamer.program.schedule.metric_agreement import MetricAgreement, PooledMetrics
from gossamer.program.schedule.run_length import RunLength
from gossamer.program.schedule.unpassed import sole_schedulers
from gossamer.program.site import declaring
from gossamer.program.site.given import GivenProgram
from gossamer.program.site.job import UserJob, program_sizes
from gossamer.program.site.registration import Registration
from gossamer.program.site.reservation import Reservation
from gossamer.program.site.worker_thread import HeldOutCopy, WorkerThread
from gossamer.program.state.ema import Ema
from gossamer.program.state.models import (
    Models,
)
from gossamer.program.state.offloading import is_offloaded
from gossamer.program.state.state_device import note_full_device
from gossamer.program.state.user_state import Stateful
from gossamer.program.state.zero_engines import (
    clips_gradients,
    micro_batch_of,
    optimizer_and_scheduler,
)
from gossamer.program.watchdog.watchdog import NetworkThread, RankWatchdog
from gossamer.runtime.ending.best_model import BestHistory
from gossamer.runtime.membership.protocol import (
    HeldOutLoss,
    MetricSeriesPart,
)
from gossamer.runtime.memory import free_bytes
from gossamer.runtime.order.queue import StepQueue
from gossamer.training.model.norm_statistics import norm_layers
from gossamer.training.scaling.step_plan import StepPlan

_NEARLY_DONE = 0.95  # of a run's steps; a loop's own count of them may be off by a few
_of_thread = threading.local()  # `runs`: weak references to the runs that the thread has joined


def _open_runs() -> list[SiteRun]:
    """Return the runs that this thread has joined and not left."""
    found = (reference() for reference in getattr(_of_thread, "runs", ()))
    return [run for run in found if run is not None and not run.has_left]


def leave_abandoned(address: str) -> None:
    """Leave the runs at `address` that this thread has joined earlier and abandoned.

    A notebook's cell that has failed leaves such a run behind. It would keep its worker index, and
    the other workers would wait for it.
    """
    for run in _open_runs():
        if run.options.address == address:
            run.leave_if_abandoned()


def _check_closure(method: Method, *, is_given: bool) -> None:
    """Raise `ConfigError` if `Run.step` lacks a closure that the method needs, or vice versa."""
    if method.makes_own_steps and not is_given:
        raise ConfigError(
            f"run.step: {method.name} computes gradients at weights that it chooses; in place of "
            f"`optimizer.step()` call `run.step(closure)`, with a function that zeroes the "
            f"gradients, computes the batch's loss, calls `backward` and returns the loss"
        )
    if is_given and not method.makes_own_steps:
        raise ConfigError(
            f"run.step: {method.name} takes no closure, as your optimizer makes the steps; call "
            f"`run.step(optimizer.step(closure))`"
        )


def _known_samples(method: Method, num_samples: Tensor | int | None) -> Tensor | int:
    """Return a step's sample count, or 0 if none was given.

    Raises `ConfigError` if the method weights workers by samples, and the count is missing or
    negative.
    """
    if isinstance(num_samples, Tensor) and num_samples.is_cuda:  # `SampleCounts` checks it later
        return num_samples
    if method.weighs_by_samples and (num_samples is None or num_samples < 0):
        raise ConfigError(
            f"run.step: {method.name} counts what each worker has trained on; pass "
            f"`num_samples=`, the tokens or samples of this step (0 or more); got {num_samples}"
        )
    return 0 if num_samples is None else num_samples


class _Phase(Enum):
    """The lifecycle state of a `SiteRun`. Only `leave` moves it from `INSIDE` to `LEFT`."""

    NEW = auto()
    AWAITS_LOOP = auto()  # entered without a length, so `steps` or `epochs` will start it
    INSIDE = auto()
    LEFT = auto()

    @property
    def has_started(self) -> bool:
        return self in (_Phase.INSIDE, _Phase.LEFT)


class SiteRun(Run):
    """The `Run` of a program that trains together with other sites, through a coordinator.

    Each rank of the site has one. On rank 0 it runs the training method in a network thread.
    All but `network` belongs to the user's thread. What it has beyond `Run` is for the loops and
    the Trainer modules, and is not public.
    """

    is_at_boundary = True  # no step has been done in this round
    best_metric: tuple[str, int] | None = None  # see `ProgramHooks`
    best_history = BestHistory()  # likewise
    has_reason_to_stop = False  # the user knows why this loop ends early
    _phase = _Phase.NEW
    _last_loss: Tensor | float | Closure | None = None
    _is_between_epochs = False  # the last step has ended an epoch of the prepared loader
    _has_asked_to_end = False
    _has_completed_round = False
    _has_broken_off = False
    _has_logged_late = False
    _is_exiting = False  # Python's exit finishes the run

    def __init__(self, method: Method, options: Options, site: Site) -> None:
        self.options = options
        self.site = site
        self.given = GivenProgram(method, options, site)
        self.inputs = ProgramInputs()
        self._reservation = Reservation(method, options, site)
        self.sites = Registration(method, site, self._reservation, self.given, self.inputs)
        super().__init__(self.inputs, self.sites)
        self.network = WorkerThread(options.events.notices)
        self.held_out_copy = HeldOutCopy(site, self.network)
        self._made_engine: UserEngine | None = None  # from the start on
        self._step_timer = StepTimer()  # rank 0 replaces it at the start
        self._step_numbers = StepNumbers()
        self._after_leaving = contextlib.ExitStack()
        # The thread that called `start`, or last called `step`; None if `with` started the run.
        self._started_in: threading.Thread | None = None
        self._uncaught_before = id(uncaught())  # the error itself would keep its frames alive
        _of_thread.runs = [weakref.ref(run) for run in (*_open_runs(), self)]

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
        if model is None:
            model = self.given.model
            optimizer = self.given.optimizer if optimizer is None else optimizer
            scheduler = self.given.scheduler if scheduler is None else scheduler
        optimizer, scheduler = optimizer_and_scheduler(model, optimizer, scheduler)
        self.sites.give_accumulation(model)
        self.inputs.schedules.use(scheduler, model)
        unprepared = self.inputs.schedules.unprepared
        check_pace(unprepared, self.site.size, lambda: self.sites.known_rounds and self.num_steps)
        self._schedule_steps = steps_left_in(scheduler)
        self.given.state.add({} if state is None else state)
        if ema is not None:
            self.given.ema = Ema(ema)
        self.given.use(model, optimizer, scheduler)

    def accumulation(self, count: int, *, by_epochs: bool = True) -> int:
        model = self.given.model
        self.sites.division.is_offloaded |= is_offloaded(model, self.given.optimizer)
        if clips_gradients(model):
            self.sites.division.keep_enough_examples(micro_batch_of(model))
        lowered = super().accumulation(count, by_epochs=by_epochs)
        self.sites.give_accumulation(model)
        return lowered

    @property
    def _driver(self) -> LoopDriver:
        return self

    @property
    def _process(self) -> WorkerProcess | None:
        return self.network.process

    @property
    def engine(self) -> UserEngine:
        """The engine. Raises `ConfigError` before the run has started."""
        if self._made_engine is None:
            raise ConfigError("run.step: enter the run first, with `with gm.join(...) as run:`")
        return self._made_engine

    @property
    def is_inside(self) -> bool:
        """True from the run's start until this site leaves it."""
        return self._phase is _Phase.INSIDE

    @property
    def has_left(self) -> bool:
        """True once this site has left the run."""
        return self._phase is _Phase.LEFT

    @property
    def has_summary(self) -> bool:
        """True once the run has given this site its final model."""
        return self._summary() is not None

    def check_new(self) -> None:
        if self._phase.has_started:
            raise ConfigError(
                "this run has already started: call `run.prepare` and `run.use` before "
                "`run.steps`, `run.epochs` and `with`. For another run, call `gm.join` again, "
                "and use what it returns (with a Trainer: in a new callback)"
            )

    def _check_has_length(self) -> None:
        if self._phase is _Phase.AWAITS_LOOP:
            raise ConfigError(declaring.NO_LENGTH)

    def _build_engine(self, position: Position | None, plan: StepPlan) -> UserEngine:
        site = self.site
        accumulate = 1 if self.inputs.loader is None else self.inputs.loader.accumulate
        tensor_parallel = ranks_per_batch(self.given.program.values.model, site.size)
        num_steps = self.sites.steps_with(position, offset=None)
        has_peers = self.sites.planned_sites() > 1 or self.worker > 0
        setup = EngineSetup(
            program=self.given.program,
            user_state=self.given.state,
            ema=self.given.ema,
            predict=self.options.predict,
            project=self.options.project,
            evaluate=self.options.evaluate,
            length=RunLength(num_steps, self.sites.planned_sites(), self.tokens),
            position=position,
            plan=plan,
            batch_note=self.sites.division.note(plan, accumulate),
            counts=self.inputs.counts,
            ranks_per_batch=max(site.size // self.sites.data_rank()[1], tensor_parallel),
            own_data=self.sites.describe_own_data(self.given.state.loaders()),
            called_model=self.given.model if has_peers else None,
            tokenizer=self.inputs.tokenizer if self.inputs.compares_tokenizer else None,
            lacks_outside=self.given.lacks_outside,
            knows_length=self.inputs.knows_length,
        )
        if self.sites.method.makes_own_steps:
            return ClosureEngine(setup, self.sites.method)
        return TurnEngine(setup)

    def __enter__(self) -> Self:
        self.check_new()
        self.options.events.notices.enter()
        _ = self.given.program  # raises if the model is still not built
        has_length = self.sites.wanted is not None or self.sites.has_given_rounds
        self._phase = _Phase.NEW if has_length else _Phase.AWAITS_LOOP
        if not has_length:
            return self
        self._check_not_finished()
        self._adopt_schedulers()
        self.given.follow_state_on(self._reservation.settings())
        self.given.settle_averages(self._reservation)
        self.given.settle_outside(self._reservation)
        position, plan = self.sites.declare_start(has_folder=self.options.folder is not None)
        self.given.program.rates.is_of_trainer = self.inputs.has_trainer
        self.sites.fit_schedules(self.given.program.rates)
        self._made_engine = self._build_engine(position, plan)
        self._watchdog = RankWatchdog(self.engine)
        self._final_watch = FinalWatch(self.engine, self.options.address, self.worker)
        self._phase = _Phase.INSIDE
        note_loop(self)
        try:
            self.given.program.rates.adds_groups = self.inputs.adds_groups or self._own_groups()
            self.engine.begin()
            self.given.program.rates.begin(self.sites.method.inner_steps, position)
            self._agree_on_metrics()
            self._watchdog.watch_ranks()
            self.sites.note_shards()
            if self.site.is_leader:
                self._remark_on_program()
                self._step_timer = StepTimer(self._timed_training())
                self._start_worker()
            if not self.engine.wait():
                self._raise_failure()
                if self.site.is_leader and not self._came_late:
                    notify("run_is_over", run_is_over(self.options.folder))
        except BaseException:  # without `__enter__` there is no `__exit__` to end the thread
            self.leave()
            raise
        return self

    def _adopt_schedulers(self) -> None:
        """Take the optimizers' schedulers as given, if a program's own loop has passed none."""
        optimizer = self.given.program.optimizer
        found = []
        if optimizer is not None and not (self.given.scheduler or self.inputs.has_trainer):
            found = sole_schedulers(optimizer.optimizers, self.given.state.objects.values())
        if set(self.sites.of_all_ranks(len(found))) == {len(found)} and found:
            self.use(scheduler=self.inputs.schedules.adopt(found))

    def _own_groups(self) -> AddedGroups | None:
        """Follow the parameter groups that the program adds, until this site leaves."""
        program = self.given.program
        if program.optimizer is None:
            return None
        groups = AddedGroups(
            program.optimizer,
            program.values.model,
            self.given.state.objects.values(),
            has_master_weights=program.has_master_weights,
        )
        return self._after_leaving.enter_context(contextlib.closing(groups))

    def _start_worker(self) -> None:
        proxy = self.engine.proxy
        device = proxy.replica.parameters.device
        take_part = partial(self._take_part, proxy)
        result = self.network.start(take_part, device)
        self._watchdog.result = result
        result.add_done_callback(self._on_result)

    def _timed_training(self) -> TimedTraining:
        device = self.engine.replica.model_device or torch.device("cpu")
        division = self.sites.division
        loader = self.inputs.loader
        return TimedTraining(
            model=self.engine.values.runnable,
            device=device,
            divisor=float(division.divisor),
            micro_batch=division.micro_batch.site,
            whole_micro_batch=division.micro_batch.program,
            num_steps=self.num_steps,
            free_bytes=lambda: free_bytes(device)[device.type],
            loading_s=lambda: 0.0 if loader is None else loader.loading_s,
            announced=partial(self.announced, kind="overhead"),
        )

    def _remark_on_program(self) -> None:
        """Tell the user what is worth knowing about the model and the schedule; on rank 0."""
        if note := self.engine.values.device_note:
            notify("state_device", note, severity="detail")
        has_folder = self.options.folder is not None
        if self.given.state.objects and not has_folder:
            message = "`state=` is saved with checkpoints, which need a `folder=`; give one"
            notify("state_without_folder", message)
        warning = saving_warning(self.engine.values.model) if has_folder else None
        if warning:
            notify("model_not_savable", warning)
        length = self.engine.setup.length
        assert length is not None
        if warning := length_warning(self._schedule_steps, length):
            notify("schedule_length", warning)

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.finish(error)
        if error is None and self._has_broken_off and self.engine.outcome is not None:
            self._raise_failure()  # Python ignored the error when `break` closed the generator

    def start(self) -> Self:
        self.__enter__()
        if self._phase is _Phase.AWAITS_LOOP:
            return self
        self._started_in = threading.current_thread()
        self._loops.at_exit.register(self._finish_at_exit)
        if self.site.size > 1:
            self._after_leaving.enter_context(keeping_process_group())
        return self

    def finish(self, error: BaseException | None = None) -> None:
        if self._phase is _Phase.LEFT:
            return
        has_unstarted_loop = self.sites.wanted is not None and self._phase is not _Phase.INSIDE
        if error is None:
            self._check_has_length()
        elif self._phase is _Phase.AWAITS_LOOP or has_unstarted_loop:
            return  # the error came before the worker joined, so there is nothing to leave
        if self._phase is not _Phase.INSIDE:
            raise ConfigError("run.finish: this run has not been started; call `run.start()` first")
        cause = error or sys.exception()  # a program may call this in a `finally`
        if is_clean_exit(cause) and not self._watchdog.was_told_to_stop():
            cause = None
            error = None
        try:
            if isinstance(cause, GeneratorExit | None) and not self.over:
                self.complete_round()
            if error is None:
                self.conclude()
            if cause is None or isinstance(cause, GeneratorExit):
                self._watch_weights()
        finally:
            self._finish(error)

    def conclude(self, score: float | None = None) -> None:
        """Let the worker finish, if it waits for a Trainer's last evaluation and save."""
        if self.engine.is_concluding:
            self.engine.conclude(score)
            self.held_out_copy.renew()
            self._raise_failure()

    def note_trainer_save(self) -> None:
        """Note that a Trainer saves at this step, so that an outage loses no more than alone."""
        if self._process is not None:
            self._process.note_trainer_save()

    def writing_for_trainer(self) -> contextlib.AbstractContextManager[Attempt]:
        """Return the context in which a Trainer saves a checkpoint, for which it makes room."""
        if self._process is None:
            return contextlib.nullcontext(operator.call)
        return self._process.writing_for_trainer()

    def _whole_model(self) -> nn.Module:
        return self.engine.values.runnable

    def _watch_weights(self) -> None:
        """Once the model is final, let `keep_model` replace it."""
        summary = self._summary()
        if summary is None or self.engine.is_concluding or self._is_exiting:
            return
        if not self._final_watch.has_begun:
            self._after_loop = self._final_watch.begin(
                summary, self._process, self.sites.asked_length
            )
            if self._after_loop is not None and summary.get("best") is None:
                self._after_loop.keep_evaluation_weights(self._whole_model(), self.given.optimizer)

    def _check_not_finished(self) -> None:
        model = self.given.model
        assert model is not None
        try:
            finished_runs.check_start(
                model, self.options, self.site, self.worker, self.sites.asked_length
            )
        except ConfigError:
            self._reservation.release()
            raise

    def complete_round(self) -> None:
        """Finish the current round without further steps, after the user's loop has ended early.

        The run ends with that round if the loops of all sites have ended. A loop that has given no
        length may have left in order to resume later, so only the run's last round is finished for
        it.
        """
        is_in_last = self.rounds_completed + 1 == self.num_rounds and not self.is_at_boundary
        is_due = is_in_last or (self.sites.wanted and self.engine.steps_here)
        if self.tokens is not None or not is_due or self._has_completed_round:
            return
        process = self._process
        self._has_completed_round = True
        position = self.describe_position()
        is_far_from_end = self.steps_completed + 1 < _NEARLY_DONE * self.num_steps
        if process is not None:
            process.early_end.ends_all = self._has_asked_to_end
            process.early_end.loop = "ended"
            text = f"this loop has ended after {position}; waiting for the round's end"
            notify("loop_ended", text, severity="info")
        while self.engine.skip_turn():
            has_ended_alone = process is not None and process.early_end.loop == "ended alone"
            if self.site.sum([has_ended_alone])[0]:
                return
        self._raise_failure()
        is_unexplained = is_far_from_end and not self.has_reason_to_stop
        if is_unexplained and process is not None and process.early_end.is_unasked:
            notify(
                "loops_ended_early",
                f"this loop has stopped after {position}, and the run has ended without the rest. "
                f"If the program counts its steps, count with the result of `run.accumulation`, "
                f"or remove its `break`. If it is meant to stop, call `run.end_early()` first",
            )

    def _finish_at_exit(self, error: BaseException | None, is_clean: bool) -> None:
        self._is_exiting = True
        if not is_clean or self.over or self._watchdog.was_told_to_stop():
            self._finish(error)  # a pre-empted program resumes later, whatever its exit code
            return
        if self.site.size > 1 and not torch.distributed.is_initialized():
            self.leave()
            raise ConfigError(
                "this program has destroyed its process group before the run could save its "
                "model; put `with run:` around a loop that leaves early"
            )
        self.finish()
        if self._process is not None and self._process.summary and self._process.member.has_peers:
            notify(
                "finished_at_exit",
                "the run has finished at the program's exit, so any code after the loop had this "
                "site's own weights; put `with run:` around a loop that leaves early",
            )

    def leave_if_abandoned(self) -> None:
        """Leave if this thread has started the run, or an uncaught error has ended its set-up."""
        has_new_error = id(uncaught()) != self._uncaught_before
        if self._started_in is threading.current_thread():
            if not self.over:
                notify(
                    "earlier_attempt_leaves",
                    "this program joins again, so its earlier attempt leaves the run",
                    severity="info",
                )
            self.leave()
        elif self._phase is not _Phase.INSIDE and self._reservation.holder and has_new_error:
            self._reservation.release()

    def _finish(self, error: BaseException | None) -> None:
        """Leave the run, and warn or raise `ConfigError` if the loop has ended before the run."""
        is_early = error is None and not self.over
        counts = (self.steps_completed, self.engine.steps_here)
        has_counted_steps = is_early and self.tokens is not None and self.num_steps in counts
        if isinstance(error, torch.OutOfMemoryError):
            is_resident = self.engine.values.device.type != "cpu"
            if is_resident or self.engine.replica.room is not None:
                note_full_device(error, self.options.state_on, is_resident=is_resident)
        self.leave(error)
        if is_early and self._has_asked_to_end:
            raise ConfigError(
                "the loop was left before the run had finished, so it lacks the final weights; "
                "after `run.end_early`, keep training until `run.step` returns False"
            )
        if has_counted_steps:  # all workers would leave like this, and none would get the model
            raise ConfigError(
                f"this loop has ended after `run.num_steps` = {self.num_steps} steps, at "
                f"{self.describe_position()}: with train.tokens a worker's steps are not known in "
                f"advance; train `while not run.over`, or until `run.step` returns False"
            )
        if is_early and self.site.is_leader:
            warnings.warn(
                f"this worker has left the run after {self.describe_position()}, and the run "
                f"continues without it, so it lacks the final model; `run.end_early()` ends a run "
                f"for all",
                stacklevel=3,
            )

    def describe_position(self) -> str:
        """Return the run's progress as text for messages, such as "30 of 100 steps"."""
        if self.tokens is None:
            return f"{self.steps_completed} of {self.num_steps} steps"
        return f"{int(100 * self.progress)}% of the run's {self.tokens:g} tokens"

    def _step(
        self, loss: Tensor | float | Closure | None, num_samples: Tensor | int | None
    ) -> bool:
        self._check_has_length()
        _check_closure(self.sites.method, is_given=callable(loss))
        self._count_call()
        if self._made_engine is not None and self._made_engine.setup.position is not None:
            if loss is not None:
                self._last_loss = loss.detach() if isinstance(loss, Tensor) else loss
            is_counted = self.inputs.loader is not None and self.step_queue() is not None
            counted = (
                self.inputs.loader.count_step()
                if self.inputs.loader is not None and is_counted
                else 1
            )
            if counted is None:
                return True
            num_samples = counted if num_samples is None else num_samples
        counts_steps = (
            num_samples is None and self.sites.method.weighs_by_samples and not self.tokens
        )
        num_samples = 1 if counts_steps else _known_samples(self.sites.method, num_samples)
        engine = self.engine
        self._step_timer.end_step()
        epoch = None if self.inputs.loader is None else next_epoch(self)
        if self._started_in is not None:
            self._started_in = threading.current_thread()
        if self._phase is _Phase.INSIDE:
            self._watchdog.loop_thread = threading.get_ident()
            note_loop(self)
        if self._loops.has_reported_end:
            warnings.warn(
                "the run is over, and this loop continues, though its steps are not saved: end "
                "it when `run.step` returns False",
                stacklevel=3,
            )
        self.options.events.notices.enter()  # the loop may have moved to another thread
        if self._phase is not _Phase.LEFT and engine.outcome is None:
            engine.check_loop()
        self._loops.end_pause()
        rounds_before = engine.rounds_completed
        if callable(loss):
            assert isinstance(engine, ClosureEngine)
            continues = engine.step_with(loss, num_samples)
        else:
            with engine.values.in_use(by_user=False):
                continues = engine.step(loss, num_samples)
        self.is_at_boundary = engine.rounds_completed != rounds_before
        if continues:
            self._is_between_epochs = epoch is not None and next_epoch(self) != epoch
            self._step_timer.begin_step()
            self._follow_step()
            return True
        self._step_timer.close()
        self._raise_failure()
        had_ended = self._loops.has_reported_end or self._phase is _Phase.LEFT
        if self.options.evaluate is not None and not had_ended:
            self.held_out_copy.renew()
        self._loops.has_reported_end = True
        self._watch_weights()
        return False

    def _follow_step(self) -> None:
        """Do what is due after a step, mostly if it has ended a round or an epoch."""
        if self.is_at_boundary and self.options.evaluate is not None:
            self.held_out_copy.renew()
        if (schedule := self.given.program.rates.schedule) is not None:
            schedule.take_pooled_metrics()
        self._loops.follow_step(self, is_at_boundary=self.is_at_boundary)

    def _count_call(self) -> None:
        self._loops.num_step_calls += 1
        if self._loops.num_step_calls == 1 and not self.inputs.has_trainer:
            self.sites.warn_of_few_examples()

    def _log(self, numbers: Mapping[str, Tensor | float]) -> None:
        self._check_has_length()
        if not self._phase.has_started:
            raise ConfigError("run.log is for a run under way, inside `with gm.join(...)`")
        if self._process is None:
            return
        if self.over and not self._has_logged_late:
            self._has_logged_late = True
            text = "run.log: values after the last `run.step` are not plotted"
            notify("metric_too_late", text, severity="info")
        for name, number in numbers.items():
            self._process.logged.add(name, number)

    def end_early(self, reason: str = "early stopping") -> None:
        if self.over:
            return
        if self._phase is not _Phase.INSIDE:
            raise ConfigError("run.end_early is for a run under way, inside `with gm.join(...)`")
        self._has_asked_to_end = True
        if self._process is not None:
            self.network.call(self._process.early_end.ask, str(reason) or "early stopping")

    def _agree_on_metrics(self) -> None:
        """Let schedulers such as `ReduceLROnPlateau` decide alike at all sites."""
        schedule = self.given.program.rates.schedule
        is_asynchronous = self.sites.method.is_asynchronous(self.num_workers)
        if is_asynchronous:
            counts = self.sites.of_all_ranks(0 if schedule is None else schedule.num_with_metric)
            if len(set(counts)) > 1:
                raise ConfigError(
                    f"scheduler: the ranks of this site have {counts} schedulers that follow a "
                    f"metric; pass the same on all ranks, also if only one rank steps them"
                )

        def make(scheduler: Any, number: int) -> MetricAgreement | PooledMetrics:
            if is_asynchronous:
                exchange = partial(self._exchange_metrics, number)
                return PooledMetrics(scheduler, self.site, lambda: self.steps_completed, exchange)
            mean = partial(self._mean_of_sites, number)
            return MetricAgreement(scheduler, lambda: self.steps_completed, mean)

        if schedule is not None:
            schedule.agree_on_metrics(make)

    def _exchange_metrics(
        self, scheduler: int, fields: dict[str, Any], delay_s: float
    ) -> Future[MetricSeriesPart | None]:
        assert self._process is not None
        client = self._process.member.client
        return self.network.begin(client.pool_metrics(fields | {"scheduler": scheduler}, delay_s))

    def _mean_of_sites(self, scheduler: int, step: int, value: float) -> float:
        """Return the sites' mean of a metric that the loop gives a scheduler on rank 0.

        Without the coordinator, or after the run, it is this site's own value.
        """
        if self._phase is not _Phase.INSIDE or self.engine.outcome is not None:
            return value
        patience_s = self._reservation.settings().deadline_s

        def ask() -> float:
            assert self._process is not None
            averaging = self._process.member.client.average_metric(
                step, scheduler, value, patience_s
            )
            with self.announced("waiting for the other sites' metric", 2 * patience_s, "overhead"):
                mean = self.network.wait_for(averaging, 2 * patience_s)
            return value if mean is None else mean

        # Some programs step the scheduler on rank 0 alone, and broadcast the learning rate.
        return self.site.publish(ask)

    @property
    def method(self) -> Method:
        run = self._reservation.settings()
        if not (run.rounds or run.outer):
            return self.sites.method
        return resolve_outer(self.sites.method, run.workers, run.rounds, run.outer)

    @property
    def batch_sizes(self) -> tuple[int, ...] | None:
        return self._reservation.settings().batch_sizes

    @property
    def num_workers(self) -> int:
        self.inputs.has_asked_length |= is_read_by_program()
        return self.sites.num_workers

    @property
    def num_rounds(self) -> int:
        self.inputs.has_asked_length |= is_read_by_program()
        return self.sites.num_rounds

    @property
    def tokens(self) -> float | None:
        return self.sites.tokens

    @property
    def held_out(self) -> tuple[HeldOutLoss, ...]:
        return self.held_out_copy.results

    @property
    def num_steps(self) -> int:
        self.inputs.has_asked_length |= is_read_by_program()
        engine = self._made_engine
        if engine is None:
            return self.sites.planned_steps
        return self.sites.steps_with(engine.setup.position, engine.state.step_offset)

    def _set_step_offset(self, offset: int) -> None:
        """Pass the worker's step offset to the loop; called in the network thread."""
        self.engine.proxy.note_step_offset(offset)
        num_steps = self.sites.steps_with(self.engine.setup.position, offset)
        if self.sites.wanted is None and num_steps != self.sites.planned_steps:
            message = (
                f"as inner_steps has changed, `run.num_steps` is {num_steps}, and not "
                f"{self.sites.planned_steps} as before `with`; if the schedule was made for that, "
                f"stop the run and start it again"
            )
            notify("steps_changed", message)

    @property
    def progress(self) -> float:
        self.inputs.has_asked_length |= is_read_by_program()
        self.given.program.rates.drift.is_over = True
        self.given.program.rates.reads_progress = True
        share = None if self._made_engine is None else self._made_engine.state.share_of_run
        if share is not None:
            return share
        return self.steps_completed / self.num_steps

    @property
    def rounds_completed(self) -> int:
        return 0 if self._made_engine is None else self._made_engine.rounds_completed

    @property
    def steps_completed(self) -> int:
        return 0 if self._made_engine is None else self._made_engine.replica.steps_completed

    @property
    def over(self) -> bool:
        if self._made_engine is None:
            return False
        return self._phase is _Phase.LEFT or self._made_engine.is_over()

    # -------------------------------------------------------------------------------------- helpers

    def _summary(self) -> dict[str, Any] | None:
        outcome = None if self._made_engine is None else self._made_engine.outcome
        return None if outcome is None else outcome.summary

    def announced(
        self, reason: str, at_most_s: float, kind: BusyKind
    ) -> contextlib.AbstractContextManager[None]:
        if self._phase in (_Phase.NEW, _Phase.LEFT):
            raise ConfigError("run.busy is for work between steps, inside `with gm.join(...)`")
        if self._process is None:
            return contextlib.nullcontext()
        if kind == "own work" and self._is_between_epochs:
            kind = "epoch work"
        return self._process.progress.busy(reason[:256], at_most_s, kind)

    @contextlib.contextmanager
    def training(self, steps: int, epochs: float | None) -> Iterator[None]:
        if self._phase.has_started:
            self._check_late_loop(steps)
        self.sites.wanted = steps, epochs
        if not self._phase.has_started:
            self.start()
        try:
            yield  # after an exception the exit handler leaves the run, as it knows the cause
        except GeneratorExit:
            if is_left_by_break():
                self._has_broken_off = True
                self.finish()
            raise
        self.finish()

    def _check_late_loop(self, steps: int) -> None:
        """Check a call of `steps` or `epochs` on a run that a `with` block has already started.

        That is allowed for the run's first loop, if --rounds has given the length. Raises
        `ConfigError` otherwise, and warns if `steps` differs from that length.
        """
        has_trained = self._loops.num_step_calls or self._phase is _Phase.LEFT
        if self.sites.wanted or has_trained:
            raise ConfigError(
                "a run has one loop of `run.steps` or `run.epochs`, and this one has trained "
                "already; call `gm.join` again for another"
            )
        if (
            self.inputs.loader is not None
            and self.inputs.loader.site_data != self.sites.declared_data
        ):
            raise ConfigError(
                "with --rounds, `with` starts the run before the loop has named its `accumulate` "
                "or a stream's epochs; leave --rounds out"
            )
        if steps != self.num_steps and self.site.is_leader:
            notify(
                "length_overruled",
                f"this program asks for {steps} steps, but --rounds {self.num_rounds} decides: the "
                f"run has {self.num_steps}; leave --rounds out for the program's length",
            )

    def next_step(self) -> int | None:
        if self.engine.setup.position is None:  # `with` has started the run, without a step queue
            return None if self.over else self.steps_completed
        queue = self.step_queue()
        if queue is None:
            return None
        if not self.engine.setup.position.data_plan.is_asynchronous:
            return queue.step
        return self._step_numbers.next(queue.step, queue.settings.last_step - 1)

    def step_queue(self) -> StepQueue | None:
        engine = self._made_engine
        if engine is None or self._phase is not _Phase.INSIDE or engine.outcome is not None:
            return None
        position = engine.setup.position
        return None if position is None else position.queue

    def begin_pass(self, epoch: int | None) -> None:
        self.engine.begin_pass(epoch)

    def pass_step(self) -> None:
        self.step(self._last_loss, num_samples=0)

    @property
    def _came_late(self) -> bool:
        return self._process is not None and self._process.summary is None

    def _on_result(self, done: Future[dict[str, Any]]) -> None:
        if not self._watchdog.ends_program:
            self.engine.end(EndOfPart.of(done))

    def _raise_failure(self) -> None:
        """Raise the error that has ended the worker, if any, or a deferred `KeyboardInterrupt`."""
        assert self.engine.outcome is not None
        if self._watchdog.is_interrupted:
            with contextlib.suppress(Interrupted):
                self.engine.outcome.raise_error()
            raise KeyboardInterrupt
        self.engine.outcome.raise_error()

    def leave(self, error: BaseException | None = None) -> None:
        """Leave the run: stop the network thread, wait for it, and release all resources.

        Args:
            error: the exception of the user's program, which is reported to the other workers.
        """
        self._watchdog.is_leaving = True
        self._step_timer.close()
        is_interrupt = isinstance(error or sys.exception(), KeyboardInterrupt)
        is_aborted = is_interrupt and not self.engine.outcome
        forget_loop(self)
        self._loops.at_exit.cancel()
        if self.network.ask_to_stop(error):
            self.engine.end(EndOfPart())
        self.network.join()
        delivery = None if self._process is None else self._process.results.take_late_delivery()
        if delivery:
            delivery.end(is_revised=False)  # the program has failed, or has not trained to the end
        if is_aborted and self._process is not None:
            notify("interrupted", f"interrupted: {self._process.stop_note()}", severity="info")
        if (
            self._reservation.holder is not None
        ):  # still open if the run was refused before its worker began
            self._reservation.holder.close()
        if self._phase is not _Phase.LEFT and self.site.is_leader:
            self.options.events("end", {"summary": self._summary()})
        self.options.events.close()
        self.engine.close()
        self._watchdog.leave_ranks()
        self.site.close()
        self._after_leaving.close()
        self._phase = _Phase.LEFT
        self._watchdog.close()
        if self.inputs.loader is not None:
            self.inputs.loader.close()
        if self._process is not None and self._process.last_checkpoint is not None:
            self._process.last_checkpoint.begin()

    # --------------------------------------------------------------------------- the network thread

    async def _take_part(self, proxy: EngineProxy) -> dict[str, Any]:
        """Create the worker process in the network thread, run it, and return its summary."""
        options = self.options
        reserved = self._reservation.reserved()
        assert self._reservation.holder is not None
        with self._reservation.holder:
            free_port(self._reservation.holder, options.listen)
            work = UserJob(
                method=with_syncers_of(self._reservation.settings(), self.sites.method),
                training=options.training(self._reservation.settings()),
                settings=options.shared_settings(self._reservation.settings()),
                checkpoint_every=options.checkpoint_every,
                engine=proxy,
                program=self._hooks(proxy),
                tokenizer=self.inputs.tokenizer,
            )
            process = WorkerProcess(
                work,
                ProcessLink(
                    options.address,
                    credentials=self._reservation.credentials,
                    **options.link_options(),
                ),
                folder=options.folder,
                worker=reserved.worker,
                events=options.events,
                digests=False,
                journal=True,
                evaluates=True,
                program=work.program,
            )
            self.network.process = process
            self._watchdog.watch_worker(
                NetworkThread(process, self.network.call, self.network.stop)
            )
            calls = WorkerCalls(
                count_rounds=lambda: process.progress.rounds_completed,
                shared_model=process.measurements.shared_model,
                global_weights=process.measurements.global_weights,
                copying=partial(process.progress.working, "copying its model", is_awaited=True),
                announce=partial(self.network.call, process.announce),
            )
            proxy.connect(calls)
            return await process.run()

    def _hooks(self, proxy: EngineProxy) -> ProgramHooks:
        return ProgramHooks(
            notices=self.options.events.notices,
            sizes=program_sizes(
                proxy.model, proxy.replica, self.given.program.optimizer, self.inputs.trainer_files
            ),
            position=self.engine.setup.position,
            loader_length=self.given.state.loader_length(),
            has_own_data=self.sites.has_own_data,
            has_evaluate=self.options.evaluate is not None,
            batch_growth=float(self.engine.setup.plan.batch_growth),
            batch_divisor=float(self.engine.setup.plan.batch_divisor),
            can_divide_batch=self.sites.division.would_gain_by_keep,
            whole_step=lambda: self._step_timer.result,
            used_rates=lambda: self.given.program.rates.used,
            on_step_offset=self._set_step_offset,
            read_bounds=proxy.read_bounds,
            project=proxy.project,
            renew_statistics=proxy.renew_statistics if norm_layers(proxy.model) else None,
            may_revise=lambda: proxy.steps_here > 0 and not self._is_exiting,
            may_move_state=proxy.may_move_state,
            move_state=proxy.move_state,
            keep_frozen=proxy.keep_frozen,
            write_template=partial(write_template, proxy, self.inputs.tokenizer),
            await_conclusion=proxy.await_conclusion if self.inputs.has_trainer else None,
            best_history=lambda: self.best_history,
            best_metric=lambda: self.best_metric,
        )
