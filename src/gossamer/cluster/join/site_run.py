"""Makes a user's training loop one worker of a distributed run.

The loop stays in the user's thread. On rank 0, `SiteRun` starts a network thread, which runs the
training method and talks to the coordinator and the other sites. The two threads meet in the engine
(`engine`), which `Run.step` calls.
"""

from __future__ import annotations

import asyncio
import contextlib
import operator
import sys
import threading
import warnings
import weakref
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from enum import Enum, auto
from functools import partial
from itertools import takewhile
from types import TracebackType
from typing import Any, Self

import torch
from torch import Tensor, nn

from gossamer.cluster.coordinator.reservations import free_port
from gossamer.cluster.join import declaring, finished_runs
from gossamer.cluster.join.after_loop import AfterLoop, is_sharded, stop_watching
from gossamer.cluster.join.engine.closure import Closure, ClosureEngine, PlainSgd, PointParameters
from gossamer.cluster.join.engine.engine import UserEngine
from gossamer.cluster.join.engine.handoff import EndOfPart, WorkerCalls
from gossamer.cluster.join.engine.proxy import EngineProxy
from gossamer.cluster.join.engine.setup import EngineSetup, Optimizers, Schedulers, UserProgram
from gossamer.cluster.join.engine.turns import TurnEngine
from gossamer.cluster.join.job import UserJob, saving_warning, write_template
from gossamer.cluster.join.loop_exit import (
    is_clean_exit,
    is_left_by_break,
    keeping_process_group,
    uncaught,
)
from gossamer.cluster.join.options import Options, run_is_over
from gossamer.cluster.join.ranks.site import Site, notify_of_site
from gossamer.cluster.join.ranks.tensor_parallel import ranks_per_batch
from gossamer.cluster.join.registration import Registration
from gossamer.cluster.join.revision import Destination
from gossamer.cluster.join.schedule.run_length import RunLength
from gossamer.cluster.join.schedule.schedules import check_pace, length_warning, steps_left_in
from gossamer.cluster.join.state.ema import Ema
from gossamer.cluster.join.state.held_weights import Fingerprint
from gossamer.cluster.join.state.models import (
    Models,
    as_module,
    outside_parameters,
    thawed,
    with_outside,
)
from gossamer.cluster.join.state.parameters import UserParameters
from gossamer.cluster.join.state.state_device import checked_state_on
from gossamer.cluster.join.state.user_state import Stateful, UserState
from gossamer.cluster.join.state.zero_engines import optimizer_and_scheduler
from gossamer.cluster.join.watchdog.watchdog import NetworkThread, RankWatchdog
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.process.position import Position, reads_by_cursor
from gossamer.cluster.process.program_hooks import ProgramHooks
from gossamer.cluster.process.trainer import BusyKind
from gossamer.cluster.process.worker import WorkerProcess
from gossamer.errors import ConfigError, Interrupted, without_data
from gossamer.membership.protocol import HeldOutLoss
from gossamer.methods.base import Method
from gossamer.migrations.outside_parameters import STAYS_LOCAL, lacks_outside
from gossamer.notices import notify
from gossamer.order.queue import StepQueue
from gossamer.training.devices import own_stream
from gossamer.training.norm_statistics import STALE, gathers_statistics
from gossamer.training.step_plan import StepPlan
from gossamer.utils.forks import forget_loop, note_loop

_NEARLY_DONE = 0.95  # of a run's steps; a loop's own count of them may be off by a few
_of_thread = threading.local()  # `runs`: weak references to the runs that the thread has joined


def _open_runs() -> list[SiteRun]:
    """Return the runs that this thread has joined and not left."""
    found = (reference() for reference in getattr(_of_thread, "runs", ()))
    return [run for run in found if run is not None and run._phase is not _Phase.LEFT]


def leave_abandoned(address: str) -> None:
    """Leave the runs at `address` that this thread has joined earlier and abandoned.

    A notebook's cell that has failed leaves such a run behind. It would keep its worker index, and
    the other workers would wait for it.
    """
    for run in _open_runs():
        if run._options.address == address:
            run._leave_if_abandoned()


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


def _is_built(model: nn.Module | None) -> bool:
    """Return True if the model has trainable parameters, none of them on the meta device."""
    if model is None:
        return False
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    return bool(trained) and not any(parameter.is_meta for parameter in trained)


class _Phase(Enum):
    """The lifecycle state of a `SiteRun`. Only `_leave` moves it from `INSIDE` to `LEFT`."""

    NEW = auto()
    AWAITS_LOOP = auto()  # entered without a length, so `steps` or `epochs` will start it
    INSIDE = auto()
    LEFT = auto()

    @property
    def has_started(self) -> bool:
        return self in (_Phase.INSIDE, _Phase.LEFT)


class SiteRun(Registration):
    """The `Run` of a program that trains together with other sites, through a coordinator.

    Each rank of the site has one. On rank 0 it runs the training method in a network thread.
    That thread sets `_loop`, `_main` and `_process`, once. All else belongs to the user's thread.
    """

    _phase = _Phase.NEW
    _last_loss: Tensor | float | Closure | None = None
    _given: tuple[nn.Module | None, Optimizers, Schedulers] = None, None, None
    _has_asked_to_end = False
    _has_completed_round = False
    _has_broken_off = False
    _lacks_outside = False  # see `gossamer.migrations.outside_parameters`
    _has_logged_late = False
    _is_exiting = False  # Python's exit finishes the run
    _first_weights: tuple[Fingerprint, ...] = ()  # see `AfterLoop`
    _is_watched = False  # see `_watch_weights`
    _concludes = False  # a Trainer evaluates and saves after its last step
    _best_metric: tuple[str, int] | None = None  # see `ProgramHooks`
    _compares_tokenizer = False  # a Trainer's must be equal at all sites
    _is_at_boundary = True  # no step has been done in this round
    _last_known: tuple[HeldOutLoss, ...] = ()  # rank 0's source of `held_out`
    held_out: tuple[HeldOutLoss, ...] = ()

    def __init__(self, method: Method, options: Options, site: Site) -> None:
        self._state_on = checked_state_on(options.state_on, method)
        self._made_program: UserProgram | None = None
        self._made_engine: UserEngine | None = None  # from the start on
        self._method = method
        self._options = options
        self._site = site
        self._state = UserState(site)
        self._ema = Ema()
        self._outside: list[Tensor] = []  # the engine's trained parameters outside the model
        self._thread = ThreadPoolExecutor(1, "gossamer", options.events.notices.enter)
        self._result: Future[dict[str, Any]] | None = None
        self._begun = threading.Event()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._main: asyncio.Task[Any] | None = None
        self._process: WorkerProcess | None = None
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
        self._check_new()
        if model is None:
            model = self._given[0]
            optimizer = self._given[1] if optimizer is None else optimizer
            scheduler = self._given[2] if scheduler is None else scheduler
        optimizer, scheduler = optimizer_and_scheduler(model, optimizer, scheduler)
        self._give_accumulation(model)
        self._schedules.use(scheduler, model)
        unprepared = self._schedules.unprepared
        check_pace(unprepared, self._site.size, lambda: self._known_rounds and self.num_steps)
        self._schedule_steps = steps_left_in(scheduler)
        self._state.add({} if state is None else state)
        self._ema = self._ema if ema is None else Ema(ema)
        model = None if model is None else as_module(model, self._site)
        self._given = model, optimizer, scheduler
        self._made_program = None
        if not self._site.sum([not _is_built(model)])[0]:  # rank 0 alone may have the weights
            _ = self._program  # build it now, so that an error points at the call that caused it

    # No `cached_property`: in Python 3.11 all instances share its lock, and this waits for ranks.
    @property
    def _program(self) -> UserProgram:
        """The wrapped model and optimizers, made on first use, as a Trainer may build them late."""
        if self._made_program is not None:
            return self._made_program
        model, optimizer, scheduler = self._given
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
                scheduler,
                master_weights=self._options.master_weights,
                site=self._site,
                state_on=self._state_on,
                values_type=PointParameters if takes_closure else UserParameters,
            )
            if takes_closure and program.optimizer is not None:  # else `use` may still give one
                PlainSgd(self._method, program).check()
        self._made_program = program
        return program

    @property
    def _engine(self) -> UserEngine:
        """The engine. Raises `ConfigError` before the run has started."""
        if self._made_engine is None:
            raise ConfigError("run.step: enter the run first, with `with gm.join(...) as run:`")
        return self._made_engine

    def _find_outside(self) -> list[Tensor]:
        """Return the parameters that the optimizers train, but that are not part of the model."""
        model, optimizer, _ = self._given
        if model is None or self._lacks_outside:
            return []
        with thawed(optimizer):
            state = self._state.objects.values()
            return outside_parameters(model, optimizer, self._options.master_weights, state)

    def _settle_outside(self) -> None:
        """Discard `_program`, to be rebuilt, if its parameters outside the model are out of date.

        The optimizers may have gained such parameters, or the run may date from before 0.6.0, which
        did not exchange them.
        """
        found = self._find_outside()
        if found and self._has_layout_of_0_5(lacks_outside):
            notify_of_site(self._site, "outside_parameters_stay", STAYS_LOCAL)
            self._lacks_outside = True
        if self._lacks_outside or {*found} - {*self._outside}:
            self._made_program = None

    def _follow_state_on(self) -> None:
        """Apply the run's `state_on` (device or host memory); `_program` is rebuilt if it differs.

        `join` has not fetched that setting if the program has passed its own `method=`.
        """
        options = self._options.within(self._run_settings())
        if options.state_on != self._options.state_on:
            self._options = options
            self._made_program = None
            self._state_on = options.state_on

    @property
    def _is_inside(self) -> bool:
        return self._phase is _Phase.INSIDE

    def _check_new(self) -> None:
        if self._phase.has_started:
            raise ConfigError(
                "this run has already started: call `run.prepare` and `run.use` before "
                "`run.steps`, `run.epochs` and `with`. For another run, call `gm.join` again, "
                "and use what it returns (with a Trainer: in a new callback)"
            )

    def _check_has_length(self) -> None:
        if self._phase is _Phase.AWAITS_LOOP:
            raise ConfigError(declaring.NO_LENGTH)

    def _declare_start(self) -> tuple[Position | None, StepPlan]:
        """Describe the program to the coordinator; return its data position, if any, and plan."""
        position = None
        if self._has_step_queue:
            self._declare_length(self._program.values.layout.numel)
            if self._loader is not None and self._options.folder is not None:
                has_cursor = self._loader.cursor or self._has_layout_of_0_5(reads_by_cursor)
                self._state.add(self._loader.saved_objects() if has_cursor else {})
            data = self._data_plan()
            position = Position(data, self._site.broadcast, self._site.gather)
            plan = self._step_plan(data)
        else:
            self._declare_program()
            plan = StepPlan(sites=self._planned_sites(), batch_divisor=self._batch_divisor)
        self._warn_of_whole_batch()
        return position, self._with_first_rules(plan)

    def _build_engine(self, position: Position | None, plan: StepPlan) -> UserEngine:
        site = self._site
        accumulate = 1 if self._loader is None else self._loader.accumulate
        tensor_parallel = ranks_per_batch(self._program.values.model, site.size)
        num_steps = self._steps_with(position, offset=None)
        setup = EngineSetup(
            program=self._program,
            user_state=self._state,
            ema=self._ema,
            predict=self._options.predict,
            project=self._options.project,
            evaluate=self._options.evaluate,
            length=RunLength(num_steps, self._planned_sites(), self.tokens),
            position=position,
            plan=plan,
            batch_note=self._division.note(plan, accumulate),
            counts=self._counts,
            ranks_per_batch=max(site.size // self._data_rank()[1], tensor_parallel),
            own_data=self._own_data(self._state.loaders()),
            tokenizer=self._tokenizer if self._compares_tokenizer else None,
            lacks_outside=self._lacks_outside,
        )
        if self._method.makes_own_steps:
            return ClosureEngine(setup, self._method)
        return TurnEngine(setup)

    def __enter__(self) -> Self:
        self._check_new()
        self._options.events.notices.enter()
        _ = self._program  # raises if the model is still not built
        has_length = self._wanted is not None or self._has_given_rounds
        self._phase = _Phase.NEW if has_length else _Phase.AWAITS_LOOP
        if not has_length:
            return self
        self._check_not_finished()
        self._follow_state_on()
        self._settle_outside()
        position, plan = self._declare_start()
        self._begin_counts(plan)
        self._program.rates.is_of_trainer = self._concludes
        self._fit_schedules(self._program.rates)
        self._made_engine = self._build_engine(position, plan)
        self._watchdog = RankWatchdog(self._engine)
        stop_watching(self._whole_model())
        self._first_weights = (self._fingerprint(),)
        self._phase = _Phase.INSIDE
        note_loop(self)
        try:
            self._engine.begin()
            self._program.rates.begin(self._method.inner_steps, position)
            schedule = self._program.rates.schedule
            if schedule is not None and not self._method.is_asynchronous(self.num_workers):
                schedule.agree_on_metrics(lambda: self.steps_completed, self._mean_of_sites)
            self._watchdog.watch_ranks()
            self._note_shards()
            if self._site.is_leader:
                self._remark_on_program()
                self._result = self._thread.submit(self._run_network_thread, self._engine.proxy)
                self._watchdog.result = self._result
                self._result.add_done_callback(self._on_result)
            if not self._engine.wait():
                self._raise_failure()
                if self._site.is_leader and not self._came_late:
                    notify("run_is_over", run_is_over(self._options.folder))
            elif not self.steps_completed:  # the run may begin with another site's weights
                self._first_weights += (self._fingerprint(),)
        except BaseException:  # without `__enter__` there is no `__exit__` to end the thread
            self._leave()
            raise
        return self

    def _remark_on_program(self) -> None:
        """Tell the user what is worth knowing about the model and the schedule; on rank 0."""
        if note := self._engine.values.device_note:
            notify("state_device", note, severity="detail")
        if gathers_statistics(self._engine.values.model):
            notify("stale_statistics", STALE, severity="info")
        has_folder = self._options.folder is not None
        if self._state.objects and not has_folder:
            message = "`state=` is saved with checkpoints, which need a `folder=`; give one"
            notify("state_without_folder", message)
        warning = saving_warning(self._engine.values.model) if has_folder else None
        if warning:
            notify("model_not_savable", warning)
        length = self._engine.setup.length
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
        if error is None and self._has_broken_off and self._engine.outcome is not None:
            self._raise_failure()  # Python ignored the error when `break` closed the generator

    def start(self) -> Self:
        self.__enter__()
        if self._phase is _Phase.AWAITS_LOOP:
            return self
        self._started_in = threading.current_thread()
        self._at_exit.register(self._finish_at_exit)
        if self._site.size > 1:
            self._after_leaving.enter_context(keeping_process_group())
        return self

    def finish(self, error: BaseException | None = None) -> None:
        if self._phase is _Phase.LEFT:
            return
        has_unstarted_loop = self._wanted is not None and self._phase is not _Phase.INSIDE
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
                self._complete_round()
            if error is None:
                self._conclude()
            if cause is None or isinstance(cause, GeneratorExit):
                self._watch_weights()
        finally:
            self._finish(error)

    def _conclude(self, score: float | None = None) -> None:
        """Let the worker finish, if it waits for a Trainer's last evaluation and save."""
        if self._engine.is_concluding:
            self._engine.conclude(score)
            self._renew_held_out()
            self._raise_failure()

    def _whole_model(self) -> nn.Module:
        return self._engine.values.runnable

    def _fingerprint(self) -> Fingerprint:
        return Fingerprint(self._whole_model(), set(self._engine.values.layout.names))

    @property
    def _asked_length(self) -> float:
        """The run's length as the user has given it: in rounds, epochs or steps."""
        if self._has_given_rounds or self._wanted is None:
            return self.num_rounds
        steps, epochs = self._wanted
        return epochs or steps

    def _check_not_finished(self) -> None:
        model = self._given[0]
        assert model is not None
        try:
            finished_runs.check_start(
                model, self._options, self._site, self.worker, self._asked_length
            )
        except ConfigError:
            self._release_index()
            raise

    def _watch_weights(self) -> None:
        """Once the model is final, let the program's later changes to it become the run's model."""
        engine = self._engine
        site = self._site
        summary = self._summary()
        is_final = summary is not None and not engine.is_concluding
        if self._is_watched or self._is_exiting or not is_final:
            return
        self._is_watched = True
        assert summary is not None
        finished = finished_runs.FinishedRun(
            run_id=summary["run_id"],
            address=self._options.address,
            worker=self.worker,
            length=self._asked_length,
            weights=self._fingerprint(),
        )
        finished_runs.remember(finished)
        model = self._whole_model()
        if is_sharded(model):
            found = site.broadcast(lambda: {"destination": self._destination()})["destination"]
        else:
            found = self._destination()
        if found is None:
            return
        delivery = None if self._process is None else self._process.results.take_late_delivery()
        self._after_loop = AfterLoop(
            model,
            engine.values.layout.names,
            Destination(*found),
            first=self._first_weights,
            rank=site.rank,
            num_ranks=site.size,
            on_end=None if delivery is None else delivery.end,
        )

    def _destination(self) -> Destination | None:
        """Return, on rank 0, where this worker has saved the final model; None if it has not."""
        process = self._process
        if process is None or process.summary is None or process.result_home is None:
            return None
        refusal = ""
        if process.first_site != process.worker:
            refusal = f"the run's model is that of its first site, worker {process.first_site}"
        elif not self._engine.steps_here:
            refusal = "this process has not trained, so the run's model stays as it was"
        return Destination.of(process.result_home, process.summary, refusal)

    def _complete_round(self) -> None:
        """Finish the current round without further steps, after the user's loop has ended early.

        The run ends with that round if the loops of all sites have ended. A loop that has given no
        length may have left in order to resume later, so only the run's last round is finished for
        it.
        """
        is_in_last = self.rounds_completed + 1 == self.num_rounds and not self._is_at_boundary
        is_due = is_in_last or (self._wanted and self._engine.steps_here)
        if self.tokens is not None or not is_due or self._has_completed_round:
            return
        process = self._process
        self._has_completed_round = True
        position = self._position()
        is_far_from_end = self.steps_completed + 1 < _NEARLY_DONE * self.num_steps
        if process is not None:
            process.early_end.ends_all = self._has_asked_to_end
            process.early_end.loop = "ended"
            text = f"this loop has ended after {position}; waiting for the round's end"
            notify("loop_ended", text, severity="info")
        while self._engine.skip_turn():
            has_ended_alone = process is not None and process.early_end.loop == "ended alone"
            if self._site.sum([has_ended_alone])[0]:
                return
        self._raise_failure()
        if is_far_from_end and process is not None and process.early_end.is_unasked:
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
        if self._site.size > 1 and not torch.distributed.is_initialized():
            self._leave()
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

    def _leave_if_abandoned(self) -> None:
        """Leave if this thread has started the run, or an uncaught error has ended its set-up."""
        has_new_error = id(uncaught()) != self._uncaught_before
        if self._started_in is threading.current_thread():
            if not self.over:
                notify(
                    "earlier_attempt_leaves",
                    "this program joins again, so its earlier attempt leaves the run",
                    severity="info",
                )
            self._leave()
        elif self._phase is not _Phase.INSIDE and self._holder and has_new_error:
            self._release_index()

    def _finish(self, error: BaseException | None) -> None:
        """Leave the run, and warn or raise `ConfigError` if the loop has ended before the run."""
        is_early = error is None and not self.over
        counts = (self.steps_completed, self._engine.steps_here)
        has_counted_steps = is_early and self.tokens is not None and self.num_steps in counts
        if isinstance(error, torch.OutOfMemoryError) and self._engine.values.device.type != "cpu":
            error.add_note('`gm.join(..., state_on="host")` leaves more GPU memory to training')
        self._leave(error)
        if is_early and self._has_asked_to_end:
            raise ConfigError(
                "the loop was left before the run had finished, so it lacks the final weights; "
                "after `run.end_early`, keep training until `run.step` returns False"
            )
        if has_counted_steps:  # all workers would leave like this, and none would get the model
            raise ConfigError(
                f"this loop has ended after `run.num_steps` = {self.num_steps} steps, at "
                f"{self._position()}: with train.tokens a worker's steps are not known in advance; "
                f"train `while not run.over`, or until `run.step` returns False"
            )
        if is_early and self._site.is_leader:
            warnings.warn(
                f"this worker has left the run after {self._position()}, and the run continues "
                f"without it, so it lacks the final model; `run.end_early()` ends a run for all",
                stacklevel=3,
            )

    def _position(self) -> str:
        """Return the run's progress as text for messages, such as "30 of 100 steps"."""
        if self.tokens is None:
            return f"{self.steps_completed} of {self.num_steps} steps"
        return f"{int(100 * self.progress)}% of the run's {self.tokens:g} tokens"

    def _step(
        self, loss: Tensor | float | Closure | None, num_samples: Tensor | int | None
    ) -> bool:
        self._check_has_length()
        _check_closure(self._method, is_given=callable(loss))
        self._count_call()
        if self._made_engine is not None and self._made_engine.setup.position is not None:
            if loss is not None:
                self._last_loss = loss.detach() if isinstance(loss, Tensor) else loss
            is_counted = self._loader is not None and self._queue() is not None
            counted = self._loader.count_step() if self._loader is not None and is_counted else 1
            if counted is None:
                return True
            num_samples = counted if num_samples is None else num_samples
        counts_steps = num_samples is None and self._method.weighs_by_samples and not self.tokens
        num_samples = 1 if counts_steps else _known_samples(self._method, num_samples)
        engine = self._engine
        if self._started_in is not None:
            self._started_in = threading.current_thread()
        if self._phase is _Phase.INSIDE:
            self._watchdog.loop_thread = threading.get_ident()
            note_loop(self)
        if self._has_reported_end:
            warnings.warn(
                "the run is over, and this loop continues, though its steps are not saved: end "
                "it when `run.step` returns False",
                stacklevel=3,
            )
        self._options.events.notices.enter()  # the loop may have moved to another thread
        if self._phase is not _Phase.LEFT and engine.outcome is None:
            engine.check_loop()
        self._pause.close()
        rounds_before = engine.rounds_completed
        if callable(loss):
            assert isinstance(engine, ClosureEngine)
            continues = engine.step_with(loss, num_samples)
        else:
            with engine.values.in_use(by_user=False):
                continues = engine.step(loss, num_samples)
        self._is_at_boundary = engine.rounds_completed != rounds_before
        if continues:
            self._follow_step()
            return True
        self._raise_failure()
        had_ended = self._has_reported_end or self._phase is _Phase.LEFT
        if self._options.evaluate is not None and not had_ended:
            self._renew_held_out()
        self._has_reported_end = True
        self._forget_training()  # such a step is undone
        self._watch_weights()
        return False

    def _follow_step(self) -> None:
        """Do what is due after a step that has ended a round or an epoch."""
        if self._is_at_boundary and self._options.evaluate is not None:
            self._renew_held_out()
        ends_epoch = self._given_epoch is not None and self._epoch() != self._given_epoch
        if ends_epoch or self._is_at_boundary:
            self._note_epoch_end(ends_epoch)

    def _count_call(self) -> None:
        self._num_step_calls += 1
        if self._num_step_calls == 1 and not self._concludes:
            self._warn_of_few_examples()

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
            self._in_network_thread(self._process.early_end.ask, str(reason))

    def _mean_of_sites(self, scheduler: int, step: int, value: float) -> float:
        """Return the sites' mean of a metric that the loop gives a scheduler on rank 0.

        Without the coordinator, or after the run, it is this site's own value.
        """
        if self._phase is not _Phase.INSIDE or self._engine.outcome is not None:
            return value
        patience_s = self._run_settings().deadline_s

        def ask() -> float:
            assert self._process is not None and self._loop is not None
            averaging = self._process.member.client.average_metric(
                step, scheduler, value, patience_s
            )
            # The network thread may have ended, which the next step reports.
            with (
                self._busy("waiting for the other sites' metric", 2 * patience_s, "overhead"),
                contextlib.suppress(RuntimeError, CancelledError, TimeoutError),
            ):
                asked = asyncio.run_coroutine_threadsafe(averaging, self._loop)
                return asked.result(2 * patience_s)
            return value

        # Some programs step the scheduler on rank 0 alone, and broadcast the learning rate.
        return self._site.publish(ask)

    def _renew_held_out(self) -> None:
        """Broadcast rank 0's evaluation results to `held_out`, so that all ranks decide alike."""

        def changes() -> dict[str, Any]:
            known = self._process.member.client.held_out if self._process is not None else ()
            same = takewhile(bool, map(operator.is_, known, self._last_known))
            kept = len(list(same))
            self._last_known = known
            return {"kept": kept, "new": [loss.model_dump() for loss in known[kept:]]}

        update = self._site.broadcast(changes)
        new = (HeldOutLoss(**fields) for fields in update["new"])
        self.held_out = (*self.held_out[: update["kept"]], *new)

    def _in_network_thread(self, call: Callable[..., None], *args: Any) -> None:
        assert self._loop is not None
        with contextlib.suppress(RuntimeError):  # the thread has ended; the next step says so
            self._loop.call_soon_threadsafe(call, *args)

    @property
    def num_steps(self) -> int:
        engine = self._made_engine
        if engine is None:
            return self._planned_steps
        return self._steps_with(engine.setup.position, engine.state.step_offset)

    def _steps_with(self, position: Position | None, offset: int | None) -> int:
        """Return the run's steps, for a data position and a `WorkerState.step_offset`."""
        if position is not None and self.tokens is None:
            if position.queue is not None:
                return position.queue.settings.last_step
            return position.data_plan.steps or self._planned_steps
        if offset is None:
            return self._planned_steps
        return self.num_rounds * self._method.inner_steps + offset

    def _set_step_offset(self, offset: int) -> None:
        """Pass the worker's step offset to the loop; called in the network thread."""
        self._engine.proxy.note_step_offset(offset)
        num_steps = self._steps_with(self._engine.setup.position, offset)
        if self._wanted is None and num_steps != self._planned_steps:
            message = (
                f"as inner_steps has changed, `run.num_steps` is {num_steps}, and not "
                f"{self._planned_steps} as before `with`; if the schedule was made for that, stop "
                f"the run and start it again"
            )
            notify("steps_changed", message)

    @property
    def progress(self) -> float:
        self._program.rates.drift.is_over = True
        self._program.rates.reads_progress = True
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

    def _busy(
        self, reason: str, at_most_s: float, kind: BusyKind
    ) -> contextlib.AbstractContextManager[None]:
        if self._phase in (_Phase.NEW, _Phase.LEFT):
            raise ConfigError("run.busy is for work between steps, inside `with gm.join(...)`")
        if self._process is None:
            return contextlib.nullcontext()
        return self._process.progress.busy(reason[:256], at_most_s, kind)

    @contextlib.contextmanager
    def _training(self, steps: int, epochs: float | None) -> Iterator[None]:
        if self._phase.has_started:
            self._check_late_loop(steps)
        self._wanted = steps, epochs
        if not self._phase.has_started:
            self.start()
        try:
            yield  # after an exception the exit handler leaves the run, as it knows the cause
        except GeneratorExit:
            if is_left_by_break():
                self._has_broken_off = True
                self.finish()
            raise
        self._forget_training()
        self.finish()

    def _check_late_loop(self, steps: int) -> None:
        """Check a call of `steps` or `epochs` on a run that a `with` block has already started.

        That is allowed for the run's first loop, if --rounds has given the length. Raises
        `ConfigError` otherwise, and warns if `steps` differs from that length.
        """
        has_trained = self._num_step_calls or self._phase is _Phase.LEFT
        if self._wanted or has_trained:
            raise ConfigError(
                "a run has one loop of `run.steps` or `run.epochs`, and this one has trained "
                "already; call `gm.join` again for another"
            )
        if self._loader is not None and self._loader.site_data != self._declared_data:
            raise ConfigError(
                "with --rounds, `with` starts the run before the loop has named its `accumulate` "
                "or a stream's epochs; leave --rounds out"
            )
        if steps != self.num_steps and self._site.is_leader:
            notify(
                "length_overruled",
                f"this program asks for {steps} steps, but --rounds {self.num_rounds} decides: the "
                f"run has {self.num_steps}; leave --rounds out for the program's length",
            )

    def _next_step(self) -> int | None:
        if self._engine.setup.position is None:  # `with` has started the run, without a step queue
            return None if self.over else self.steps_completed
        return super()._next_step()

    def _queue(self) -> StepQueue | None:
        engine = self._made_engine
        if engine is None or self._phase is not _Phase.INSIDE or engine.outcome is not None:
            return None
        position = engine.setup.position
        return None if position is None else position.queue

    def _begin_pass(self, epoch: int | None) -> None:
        self._engine.begin_pass(epoch)

    def _note_shards(self) -> None:
        """Record the number of data shards if there is no prepared loader; warn if they overlap.

        Such a program may shard its data by `run.num_workers`, which is larger on an added site.
        """
        if self._loader is not None:
            return
        self._state.num_shards = self.num_workers
        planned = self._reservation().num_workers
        if self.num_workers > planned and self._site.is_leader:
            notify(
                "shards_overlap",
                f"this added site has `run.worker` = {self.worker}, which is beyond the original "
                f"sites' `run.num_workers` = {planned}, so shards by these numbers overlap. "
                f"`run.prepare(loader)` gives an added site examples of its own",
            )

    def _pass_step(self) -> None:
        self.step(self._last_loss, num_samples=0)

    @property
    def _came_late(self) -> bool:
        return self._process is not None and self._process.summary is None

    def _on_result(self, done: Future[dict[str, Any]]) -> None:
        if not self._watchdog.ends_program:
            self._engine.end(EndOfPart.of(done))

    def _raise_failure(self) -> None:
        """Raise the error that has ended the worker, if any, or a deferred `KeyboardInterrupt`."""
        assert self._engine.outcome is not None
        if self._watchdog.is_interrupted:
            with contextlib.suppress(Interrupted):
                self._engine.outcome.raise_error()
            raise KeyboardInterrupt
        self._engine.outcome.raise_error()

    def _leave(self, error: BaseException | None = None) -> None:
        """Leave the run: stop the network thread, wait for it, and release all resources.

        Args:
            error: the exception of the user's program, which is reported to the other workers.
        """
        self._watchdog.is_leaving = True
        is_interrupt = isinstance(error or sys.exception(), KeyboardInterrupt)
        is_aborted = is_interrupt and not self._engine.outcome
        forget_loop(self)
        self._at_exit.cancel()
        if self._result is not None and not self._result.done():
            self._begun.wait()
            self._in_network_thread(self._stop, error)
            self._engine.end(EndOfPart())
        self._thread.shutdown(wait=True)
        delivery = None if self._process is None else self._process.results.take_late_delivery()
        if delivery:
            delivery.end(is_revised=False)  # the program has failed, or has not trained to the end
        if is_aborted and self._process is not None:
            notify("interrupted", f"interrupted: {self._process.stop_note()}", severity="info")
        if self._holder is not None:  # still open if the run was refused before its worker began
            self._holder.close()
        if self._phase is not _Phase.LEFT and self._site.is_leader:
            self._options.events("end", {"summary": self._summary()})
        self._options.events.close()
        self._engine.close()
        self._watchdog.leave_ranks()
        self._site.close()
        self._after_leaving.close()
        self._phase = _Phase.LEFT
        self._watchdog.close()
        if self._loader is not None:
            self._loader.close()

    # --------------------------------------------------------------------------- the network thread

    def _stop(self, error: BaseException | None) -> None:
        if self._process is not None:
            self._process.stop()
        if self._main is not None:
            describe = without_data if self._has_own_data else repr
            self._main.cancel(describe(error) if isinstance(error, Exception) else None)

    def _run_network_thread(self, proxy: EngineProxy) -> dict[str, Any]:
        """Run the worker's event loop, and return the worker's summary.

        It uses a separate device stream, so that its kernels do not queue behind the user's steps.
        """
        with own_stream(proxy.replica.parameters.device):
            return asyncio.run(self._take_part(proxy))

    async def _take_part(self, proxy: EngineProxy) -> dict[str, Any]:
        """Create the worker process in the network thread, run it, and return its summary."""
        self._loop = asyncio.get_running_loop()
        self._main = asyncio.current_task()
        self._begun.set()
        options = self._options
        reserved = self._reservation()
        assert self._holder is not None
        with self._holder:
            free_port(self._holder, options.listen)
            work = UserJob(
                method=self._method,
                training=options.training(self._settings),
                settings=options.shared_settings(self._settings),
                checkpoint_every=options.checkpoint_every,
                engine=proxy,
                program=self._hooks(proxy),
                tokenizer=self._tokenizer,
            )
            process = WorkerProcess(
                work,
                ProcessLink(
                    options.address, credentials=self._credentials, **options.link_options()
                ),
                folder=options.folder,
                worker=reserved.worker,
                events=options.events,
                digests=False,
                journal=True,
                evaluates=True,
                program=work.program,
            )
            self._process = process
            self._watchdog.watch_worker(NetworkThread(process, self._in_network_thread, self._stop))
            announce: Callable[..., None] = self._process.announce
            calls = WorkerCalls(
                count_rounds=lambda: process.progress.rounds_completed,
                shared_model=process.measurements.shared_model,
                copying=partial(process.progress.working, "copying its model", is_awaited=True),
                announce=partial(self._loop.call_soon_threadsafe, announce),
            )
            proxy.connect(calls)
            return await self._process.run()

    def _hooks(self, proxy: EngineProxy) -> ProgramHooks:
        return ProgramHooks(
            notices=self._options.events.notices,
            position=self._engine.setup.position,
            loader_length=self._state.loader_length(),
            has_own_data=self._has_own_data,
            batch_growth=float(self._engine.setup.plan.batch_growth),
            batch_divisor=float(self._engine.setup.plan.batch_divisor),
            can_divide_batch=self._division.would_gain_by_keep,
            used_rates=lambda: self._program.rates.used,
            on_step_offset=self._set_step_offset,
            read_bounds=proxy.read_bounds,
            project=proxy.project,
            may_revise=lambda: proxy.steps_here > 0 and not self._is_exiting,
            keep_frozen=proxy.keep_frozen,
            write_template=partial(write_template, proxy, self._tokenizer),
            await_conclusion=proxy.await_conclusion if self._concludes else None,
            best_metric=lambda: self._best_metric,
        )
