"""`simulate`: one simulated run of one method, from settings to summary.

`simulate_together` does several such runs at once, whose workers all compute in one pass.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from torch import Tensor

from gossamer.comm.ledger import Ledger
from gossamer.comm.mixing.data_weights import shares_among
from gossamer.core.introspection import implements
from gossamer.core.metrics import frame, rounds_of
from gossamer.core.process.gc_tuning import light_collector
from gossamer.core.seeding import derive_seed
from gossamer.decoupled.anchored_average import final_model
from gossamer.errors import ConfigError, GossamerError, Interrupted
from gossamer.events import Start
from gossamer.methods.auto_outer import outer_note, resolve_outer
from gossamer.methods.base import Method, training_of
from gossamer.outer.rule import outer_values_in
from gossamer.runtime.identity.description import describe_task
from gossamer.runtime.measure.replicas import (
    averaged_state,
    is_measured_first,
    measure_replicas,
    sha256_of,
)
from gossamer.runtime.measure.rising_loss import overshoot_warning
from gossamer.runtime.measure.settings import Measure
from gossamer.runtime.membership.settings import CHECKPOINTS_KEPT, FoundingSettings
from gossamer.runtime.memory import MemoryPlan, activation_bytes, free_bytes, plan_memory
from gossamer.runtime.performance.verdict import verdict_of
from gossamer.sim.best_model import read_best
from gossamer.sim.checkpoint import load_checkpoint, saved_method
from gossamer.sim.compute import Timing
from gossamer.sim.ending import costs_of
from gossamer.sim.faults.settings import Faults
from gossamer.sim.listener import Listener, NullListener, StopFlag
from gossamer.sim.network.links import Network
from gossamer.sim.run_state import RunState, SimulationSettings, count_peers
from gossamer.sim.world import Simulation
from gossamer.tasks.settings import SIZES
from gossamer.training.batched import BatchedEngine, JointPass
from gossamer.training.devices import current_device, find_device, to_host
from gossamer.training.engine import Engine
from gossamer.training.settings import Training
from gossamer.training.task import Prepares, Task
from gossamer.training.trial_export import check_export

if TYPE_CHECKING:
    from pandas import DataFrame


SCHEMA_VERSION = 1
EVALUATIONS = (
    *("eval_loss", "eval_perplexity", "eval_bits_per_byte", "eval_accuracy", "eval_excess_loss"),
    "worker_eval_losses",
)
DISAGREEMENTS = ("consensus_l2", "consensus_l2_inner", "js_distance", "js_divergence_mway")
# Older headers lack these.
_LATER_TIMING = ("ranks", "syncer_cores", "trains_on_cpu", "plain_bf16", "disk_rate")


@dataclass(frozen=True)
class SimulationResult:
    """The result of a run.

    Args:
        parameters: [M, P], every worker's parameters after its last outer step (of a worker that
            was lost, as they were then), in host memory; on the meta device without numerics. Where
            workers have joined, a row for each peer id: theirs follow those of the syncers.
        workers: indices of the workers that did the last round.
        summary: the run in numbers; the keys that every run folder's `summary.json` has.
        history: rounds, measurements and lost workers, in order.
        ledger: every payload byte.
        averaged: state dict of the averaged model; empty without numerics.
    """

    parameters: Tensor
    workers: tuple[int, ...]
    summary: dict[str, Any]
    history: list[dict[str, Any]]
    ledger: Ledger
    averaged: dict[str, Tensor]

    def rounds(self) -> DataFrame:
        """Return a pandas table with a row for each round, and what was measured then.

        Raises `ConfigError` where pandas is not installed.
        """
        return frame(rounds_of(self.history))


def simulate(
    *,
    method: Method,
    task: Task,
    workers: int | None = None,
    rounds: int | None = None,
    seed: int = 0,
    training: Training | None = None,
    network: Network | None = None,
    timing: Timing | None = None,
    faults: Faults | None = None,
    measure: Measure | None = None,
    numerics: Literal["real", "none"] = "real",
    batched: bool | JointPass = False,
    listener: Listener | None = None,
    checkpoint_every: int | None = None,
    checkpoint_dir: Path | str | None = None,
    resume: Path | str | None = None,
    stop: StopFlag | None = None,
    cuts_averages: bool = True,
    as_programs: bool = False,
    founding: FoundingSettings | None = None,
    best_file: Path | None = None,
) -> SimulationResult:
    """Train with `method` on simulated workers; `gossamer.simulate` describes the arguments.

    Where workers may crash `checkpoint_every` is one of the run's settings: each has its own newest
    checkpoints when it returns, and where all were lost, the run continues from them. With a
    `JointPass` for `batched` it shares its passes with other runs, as `simulate_together` does it.
    Without `cuts_averages` each average goes in one piece, which takes a third less time to
    simulate, and lacks the headers of the other pieces. `founding` is a recipe's `[cluster]`.
    For `as_programs` see `SimulationSettings`.
    """
    check_kinds(method, task, (training, network, timing, faults, measure))
    _check_sizes(task, training or Training())
    training = training_of(method, _overridden(training or Training(), task, workers, rounds))
    settings = SimulationSettings(
        method=method_of_run(method, training, resume),
        num_workers=training.workers,
        num_rounds=training.rounds,
        seed=_checked_seed(seed),
        network=network or Network(),
        timing=(timing or Timing()).with_batch_divisor(training.batch_divisor),
        faults=faults or Faults(),
        measure=measure or Measure(),
        checkpoint_every=checkpoint_every,
        checkpoint_dir=Path(checkpoint_dir) if checkpoint_dir is not None else None,
        cuts_averages=cuts_averages,
        as_programs=as_programs,
        founding=founding or FoundingSettings(),
    )
    real = numerics == "real"
    _check(settings, numerics, resumes=resume is not None)
    if batched and not real:
        raise ConfigError('run.batched = true has nothing to do with run.numerics = "none"')
    settings.measure.validate_for(task)
    free = free_bytes(find_device(training.device)) if real else None
    build = _engine_kind(batched, real=real)
    engine = _prepare_engine(task, training, method, seed=seed, build=build)
    _check_engine(settings, engine)
    if checkpoint_dir is not None:  # a run with a folder
        check_export(engine)
    header = _header(settings, training, engine, numerics, batched=bool(batched))
    settings = _with_timed_size(settings, engine)
    plan = _check_memory(settings, engine, free) if free is not None else None
    model = describe_task(engine) if real and (checkpoint_dir or resume) else {}
    simulation = Simulation(
        settings,
        engine,
        header=header,
        listener=listener or NullListener(),
        stop=stop or StopFlag(),
        saved=None if resume is None else load_checkpoint(Path(resume), header, model),
    )
    simulation.state.model = model
    simulation.state.best_file = best_file
    if plan is not None and plan.is_large:
        simulation.state.emit("memory", {"message": str(plan)})
    return _run(simulation, is_alone=not isinstance(batched, JointPass), resumes=resume is not None)


def _overridden(
    training: Training, task: Task, workers: int | None, rounds: int | None
) -> Training:
    """Return the training settings with the given numbers, and the batch that "keep" divides."""
    given = {"workers": workers, "rounds": rounds}
    if training.global_batch == "keep":
        given["batch_size"] = getattr(task, "batch_size", None)
    changes = {name: value for name, value in given.items() if value is not None}
    return Training(**{**training.model_dump(exclude_unset=True), **changes})


def _with_timed_size(settings: SimulationSettings, engine: Engine) -> SimulationSettings:
    """Return the settings with the method of the model that the run is timed as."""
    size = settings.timing.parameters
    if not size:
        return settings
    return replace(settings, method=settings.method.standing_for(engine.layout, size))


def method_of_run(method: Method, training: Training, resume: Path | str | None) -> Method:
    """Return the method with values in place of `outer = "auto"`; a resumed run keeps its own."""
    stored = saved_method(Path(resume)) if resume is not None else {}
    return resolve_outer(method, training.workers, training.rounds, outer_values_in(stored))


def _engine_kind(batched: bool | JointPass, *, real: bool) -> Callable[..., Engine]:
    """Return the constructor of the run's engine."""
    if not batched:
        return partial(Engine, real=real)
    return partial(BatchedEngine, joint=batched if isinstance(batched, JointPass) else None)


def _run(simulation: Simulation, *, is_alone: bool, resumes: bool) -> SimulationResult:
    """Run a simulation between its "start" and "end" events, and return its result."""
    run = simulation.state
    about = Start(method=run.method.name, workers=run.num_workers, seed=run.seed)
    is_new = run.engine.real and not resumes
    notes = [
        outer_note(run.method, run.num_workers, run.num_rounds),
        run.engine.opening_note(run.method.scaling_rule),
    ]
    if is_new and any(notes):
        about["note"] = "; ".join(filter(None, notes))
    run.emit("start", dict(about))
    # Methods draw from `ctx.rng`; one that does not gets the same numbers in each run, too. Runs
    # that are not alone are threads, which share the generators.
    seed = derive_seed(run.seed, "method")
    seeded = run.engine.generators.seeded(seed) if is_alone else nullcontext()
    try:
        with light_collector(), seeded, current_device(run.engine.device):
            if is_new and is_measured_first(run.engine.task):
                _measure_start(run)
            simulation.run()
    except Interrupted:
        raise
    except GossamerError as error:
        _explain(error, run)
        raise
    result = _result(run)
    best, _ = read_best(run.best_file)
    best_round = best.round if best else None
    warning = overshoot_warning(run.history, dict(run.method), best_round)
    if warning:
        run.advise("overshoot", warning)
    run.emit("end", {"summary": result.summary})
    return result


def _measure_start(run: RunState) -> None:
    """Evaluate the model that all workers start from."""
    vectors = [(r.parameters, r.buffers, r.counters) for r in run.replicas[: run.num_workers]]
    figures = measure_replicas(run.engine, vectors, run.measure)
    run.emit("measure", {"round": 0, "time_s": 0.0, **figures})


def _prepare_engine(
    task: Task, training: Training, method: Method, *, seed: int, build: Callable[..., Engine]
) -> Engine:
    """Prepare the task for the run, and build its model. Raises `ConfigError`."""
    total_steps = training.rounds * method.inner_steps
    if implements(task, Prepares):
        num_batches = math.ceil(total_steps / training.batch_divisor)
        task.prepare(num_workers=training.workers, seed=seed, num_steps=num_batches)
    engine = build(task, training, seed=seed, total_steps=total_steps)
    engine.weigh_sites()
    if engine.real:  # else this would show after the first rounds, or the last
        with engine.generators.preserved():
            batches = task.eval_batches()
            if isinstance(batches, Iterator) and task.eval_batches() is batches:
                raise ConfigError(
                    f"{type(task).__name__}.eval_batches returned the same iterator twice, which "
                    f"has nothing left after the first evaluation; return a list"
                )
            if next(iter(batches), None) is None:
                raise ConfigError("the task has no evaluation batches")
    return engine


def _check_engine(settings: SimulationSettings, engine: Engine) -> None:
    """Raise `ConfigError` if the method or the faults do not fit the task and its model."""
    method = settings.method
    method.validate_for(engine.layout, settings.num_workers)
    if getattr(method, "js_threshold", None) is not None and not engine.predicts:
        raise ConfigError("method.js_threshold needs a task with predictions")
    _check_slices(settings.faults, engine)
    engine.training.check_data_weights(_num_peers(settings) - method.num_syncers)


def _check_slices(faults: Faults, engine: Engine) -> None:
    """Refuse slices of workers whose batches cannot shrink."""
    slices = None if faults.chaos is None else faults.chaos.slices
    if slices is None:
        return
    if isinstance(engine, BatchedEngine):
        raise ConfigError(
            "run.batched = true computes batches of one size in one pass, and faults.chaos.slices "
            "makes them differ; leave one of the two out"
        )
    engine.check_slices(slices)


def _check_memory(
    settings: SimulationSettings, engine: Engine, free: dict[str, int | None]
) -> MemoryPlan:
    """Return the memory that all replicas take. Raises `ConfigError` where it is not there."""
    return plan_memory(
        engine.layout,
        engine.training,
        engine.device,
        method=settings.method,
        num_replicas=_num_peers(settings),
        num_syncers=settings.method.num_syncers,
        is_batched=isinstance(engine, BatchedEngine),
        num_checkpoints=CHECKPOINTS_KEPT if settings.save_rounds(engine.layout).every else 0,
        free=free,
        activations=lambda: activation_bytes(engine.task, engine.training),
    ).check()


def check_kinds(method: object, task: object, sections: tuple[object, ...]) -> None:
    """Refuse arguments of another kind, such as the class of a task instead of a task."""
    if not isinstance(method, Method):
        raise ConfigError(
            f"method: an object such as DiLoCo(inner_steps=20) needed; got {method!r}"
        )
    if isinstance(task, type) or not implements(task, Task):
        raise ConfigError(
            "task: an object with build(), loss(model, batch), train_batch(worker, step) and "
            f"eval_batches() needed; got {task!r}"
        )
    kinds = (Training, Network, Timing, Faults, Measure)
    for section, kind in zip(sections, kinds, strict=True):
        if section is not None and not isinstance(section, kind):
            name = kind.__name__
            raise ConfigError(f"{name.lower()}: {name}(...) needed; got {section!r}")


def _check_sizes(task: Task, training: Training) -> None:
    """Refuse sizes of batches that a task with sizes of its own would ignore."""
    for name in SIZES:
        asked = getattr(training, name)
        own = getattr(task, name, None)
        if name in training.model_fields_set and own not in (None, asked):
            raise ConfigError(
                f"training: {name} = {asked} would be ignored, as the task has its own, {own}; "
                f"give it to {type(task).__name__}(...) alone"
            )


def _checked_seed(seed: int) -> int:
    if isinstance(seed, bool) or not isinstance(seed, int) or seed < 0:
        raise ConfigError(f"seed: a whole number, 0 or more, is needed; got {seed!r}")
    return seed


def _check(settings: SimulationSettings, numerics: str, *, resumes: bool) -> None:
    """Refuse what cannot run, before anything is built."""
    if numerics not in ("real", "none"):
        raise ConfigError(f'numerics: "real" or "none" is needed; got {numerics!r}')
    every = settings.checkpoint_every or 0
    if every < 0:
        raise ConfigError(f"checkpoint_every: a number of rounds, 0 or more, needed; got {every}")
    if every and settings.checkpoint_dir is None and not settings.faults.has_crashes:
        raise ConfigError(f"checkpoint_every = {every} needs a checkpoint_dir to write to")
    settings.network.validate_for(_num_peers(settings))
    settings.timing.validate_for(settings.num_workers)
    total = settings.num_workers + len(settings.faults.join_times)
    most = settings.founding.max_workers
    if settings.faults.joins and most and total > most:
        raise ConfigError(
            f"faults.joins: {total} workers in all, and cluster.max_workers allows {most}; raise it"
        )
    if numerics == "none":
        why = settings.method.needs_numerics()
        if why is not None:
            raise ConfigError(f'run.numerics = "none" is not possible: {why}')
        if resumes or (every and settings.checkpoint_dir is not None):
            raise ConfigError('run.numerics = "none" has nothing to save or to resume')


def _num_peers(settings: SimulationSettings) -> int:
    return count_peers(settings.method, settings.num_workers, settings.faults)


def _header(
    settings: SimulationSettings,
    training: Training,
    engine: Engine,
    numerics: str,
    *,
    batched: bool,
) -> str:
    """Return the settings that decide the run, as JSON; a resumed run must agree with them."""
    every = settings.own_checkpoint_every
    unset = {name for name in _LATER_TIMING if not getattr(settings.timing, name)}
    header: dict[str, Any] = {
        "seed": settings.seed,
        "numerics": numerics,
        "method": settings.method.identity(),
        "train": training.identity(),
        "network": settings.network.identity(),
        "timing": settings.timing.model_dump(mode="json", exclude=unset),
        "faults": settings.faults.identity(),
        "layout": engine.layout.fingerprint(),
    }
    if every:  # it decides what happens there
        header["checkpoint_every"] = every
    if batched:
        header["batched"] = True
    return json.dumps(header, sort_keys=True)


def _result(run: RunState) -> SimulationResult:
    finished = sorted(run.finished)
    averaged: dict[str, Tensor] = {}
    if run.engine.real:
        vectors = [
            (r.parameters, r.buffers, r.counters) for r in (run.replicas[w] for w in finished)
        ]
        weights = shares_among(run.engine.data_weights, finished)
        agreed = [own for w, own in zip(finished, vectors, strict=True) if w in run.agreed_ns]
        anchored = [run.anchored.get(w) for w in finished]
        model: tuple[Tensor, Tensor, Tensor] | None
        if agreed:
            agreed_parameters, buffers, counters = agreed[0]
            model = agreed_parameters.clone(), buffers, counters
        else:
            model = final_model(vectors, anchored, weights, run.num_rounds)
        for worker, parameters in run.own_parameters.items():  # as a recipe's workers save them
            run.replicas[worker].parameters.copy_(parameters)
        averaged = averaged_state(run.engine, vectors, weights, model)
        measured = {event["round"] for event in run.history if event["kind"] == "measure"}
        if run.num_rounds not in measured:  # a run that was resumed only to end where it was
            figures = measure_replicas(run.engine, vectors, run.measure, weights, model)
            run.emit("measure", {"round": run.num_rounds, "time_s": _ended_s(run), **figures})
    return SimulationResult(
        parameters=to_host(run.rows).contiguous(),
        workers=tuple(finished),
        summary=_summary(run),
        history=run.history,
        ledger=run.ledger,
        averaged=averaged,
    )


def _ended_s(run: RunState) -> float:
    finished_ns = [stats.finished_ns or 0 for stats in run.stats]
    return max([run.written_ns, *run.agreed_ns.values(), *finished_ns]) / 1e9


def _summary(run: RunState) -> dict[str, Any]:
    """The run in numbers; None stands for what was not measured."""
    rounds = [event for event in run.history if event["kind"] == "round"]
    measured = [event for event in run.history if event["kind"] == "measure"]
    last = measured[-1] if measured else {}
    stats = [run.stats[w] for w in run.workers if w < run.num_workers or _alive_ns(run.stats[w])]
    train_s = [s.train_ns / 1e9 for s in stats]
    alive_s = [_alive_ns(s) / 1e9 for s in stats]
    total = run.ledger.total()
    samples = sum(s.samples for s in stats)
    retries = [s.records.get("retries", [0.0])[0] for s in stats]
    unit = run.engine.unit
    weights = run.engine.data_weights
    weighting = {"data_weights": list(weights)} if weights else {}
    verdict = verdict_of(costs_of(run, _ended_s(run), run.num_rounds))
    return {
        "schema_version": SCHEMA_VERSION,
        "method": run.method.name,
        "world": "sim",
        "workers": run.num_workers,
        "rounds": run.num_rounds,
        "inner_steps": run.method.inner_steps,
        "parameters": _num_parameters(run),
        "unit": unit,
        "tokens": samples if unit == "tokens" else None,
        "samples": samples,
        **weighting,
        "train_loss": rounds[-1]["train_loss"] if rounds else None,
        **dict.fromkeys(EVALUATIONS),
        **{k: v for k, v in last.items() if k in EVALUATIONS or k.startswith("eval_")},
        "time_s": _ended_s(run),
        "train_time_s": sum(train_s) / len(train_s),
        "blocked_time_s": (sum(alive_s) - sum(train_s)) / len(alive_s),
        "utilization": run.utilization(),
        "goodput": run.goodput(_ended_s(run)),
        "verdict": verdict and verdict.model_dump(),
        "bytes_sent": round(total / len(stats)),
        "bytes_sent_total": total,
        "bytes_by_kind": run.ledger.by_kind(),
        **{name: last.get(name) for name in DISAGREEMENTS},
        "failed_transfers": sum(s.failed_transfers for s in run.stats),
        "retries": int(max(retries)),
        "failed_exchanges": sum(s.of_failures()["failed_exchanges"] for s in stats),
        "records": _records(run),
        "lost": run.lost,
        "seed": run.seed,
        "trace_hash": run.trace.hash(),
        "parameters_sha256": sha256_of(run.rows),
    }


def _num_parameters(run: RunState) -> int:
    """Return the size of the trained model; where nothing is trained, of the planned one."""
    planned = run.timing.parameters
    if run.engine.real or planned is None:
        return run.engine.layout.numel
    return round(planned)


def _alive_ns(stats: Any) -> int:
    alive: int = stats.alive_ns
    if stats.alive_since_ns is not None and stats.finished_ns is not None:
        alive += stats.finished_ns - stats.alive_since_ns
    return alive


def _records(run: RunState) -> dict[str, dict[str, float]]:
    """Return what the method recorded over all workers and rounds: how often, and the mean."""
    totals: dict[str, list[float]] = {}
    for stats in run.stats:
        for name, (count, total) in stats.records.items():
            cell = totals.setdefault(name, [0.0, 0.0])
            cell[0] += count
            cell[1] += total
    return {name: {"count": c, "mean": t / c} for name, (c, t) in sorted(totals.items())}


def _explain(error: GossamerError, run: RunState) -> None:
    """Attach what is needed to understand a failure; the same seed and settings repeat it."""
    plan = run.plan.describe()
    error.add_note(f"seed {run.seed}, at {run.loop.time():.6f} s of virtual time")
    faults = "; ".join(plan) if plan else "none"
    error.add_note(f"fault plan: {faults}")
    error.add_note("last events:\n" + run.trace.tail())


def simulate_together(runs: Sequence[Mapping[str, Any]]) -> list[SimulationResult | GossamerError]:
    """Return what `simulate(**run, batched=True)` returns for each run, or the error that ended it.

    Runs of one model that differ in seed, method or learning rate share each pass, which for small
    models takes little longer than that of one run. Others have passes of their own. Results equal
    those of single runs to rounding; the same runs together give the same bits.

    Args:
        runs: arguments of `simulate`. Each has a task object of its own.
    """
    stop = StopFlag()
    joint = JointPass(len(runs))

    def one(run: Mapping[str, Any]) -> SimulationResult | GossamerError:
        with joint.turn():
            try:
                return simulate(**{"stop": stop, **run, "batched": joint})
            except GossamerError as error:
                return error

    with light_collector(), ThreadPoolExecutor(max(1, len(runs))) as threads:
        futures = [threads.submit(one, run) for run in runs]
        try:
            return [future.result() for future in futures]
        except BaseException:
            stop.request()  # the others end with their rounds, and the pool waits for them
            raise
