"""Makes all sites agree on their batch sizes and the training length before a run starts.

Each site sends the coordinator a `Declaration` of its data loader and length, and waits for the
agreement. The coordinator's side is `cluster.coordinator.agreements.declarations`.

The run's `StepPlan` follows from what the sites' programs have declared.
"""

import math
import os
from collections.abc import Sequence
from contextlib import suppress
from fractions import Fraction
from pathlib import Path

from gossamer.cluster.bucket.home import Home
from gossamer.cluster.checkpoints.abandoned import read_rollbacks
from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.model.selection import read_label
from gossamer.cluster.outcome import OUTCOME_VARIABLE, Outcome, report_outcome
from gossamer.cluster.process.data.position import ENDLESS, DataPlan
from gossamer.cluster.program_fingerprint import of_this_process, record_program, recorded_program
from gossamer.core.files.checkpoint_folders import complete
from gossamer.core.files.run_files import worker_folder
from gossamer.errors import ConfigError, Interrupted
from gossamer.methods.base import Method
from gossamer.outer.rule import outer_values_in
from gossamer.program.loaders import PreparedLoader
from gossamer.program.loaders.comparison import sample_or_warn
from gossamer.program.options import Options, ask_coordinator
from gossamer.program.ranks.site import Site
from gossamer.runtime.membership.lineage import is_abandoned
from gossamer.runtime.membership.protocol import (
    SERIES_REPORTED,
    DataSample,
    Declaration,
    Declared,
    Length,
    Pace,
    Reached,
    SiteData,
    Stage,
)
from gossamer.runtime.membership.spec import rounds_for
from gossamer.runtime.order.account import division_from_json
from gossamer.training.scaling.step_plan import StepPlan

NO_LENGTH = (
    "this program names no length, and the run has no --rounds; loop over `run.steps(n)` or "
    "`run.epochs(n)`, or start the run with --rounds N"
)
LENGTH_UNKNOWN = (
    "the run has no --rounds, so `run.num_steps` and `run.num_rounds` are unknown until "
    "`run.steps(n)` or `run.epochs(n)` starts it; use your own n (times `len(loader)` for epochs), "
    "or start the run with --rounds N"
)


def length_of(steps: int, epochs: float | None, method: Method, num_workers: int) -> Length:
    """Return a program's training length, with the method's rule for dividing it into rounds."""
    pace: Pace = "long_last_round" if method.makes_own_steps else "short_last_round"
    if method.is_asynchronous(num_workers):
        pace = "asynchronous"
    return Length(
        steps=steps,
        epochs=epochs,
        inner_steps=method.inner_steps,
        pace=pace,
        batch_divisor=getattr(method, "batch_divisor", 1),
    )


def declare(declaration: Declaration, options: Options, site: Site) -> Declared:
    """Send a site's declaration to the coordinator, and wait until the sites have agreed.

    Returns the coordinator's answer on all ranks. Raises `ConfigError` if this site's data or
    training length conflicts with the other sites', and `Interrupted` if the run is stopped.
    """

    async def ask(client: Client) -> Declared:
        saved: tuple[Reached, ...] = ()
        if declaration.stage == Stage.START and options.folder is not None:
            home = Home.of(options.folder).below("", run_id=(await client.status()).run_id)
            saved = _checkpoint_positions(home.folder, declaration.worker)
        program = of_this_process() if declaration.stage in (Stage.START, Stage.PROGRAM) else None
        former = recorded_program(os.environ.get(OUTCOME_VARIABLE)) if saved else None
        known = {"saved": saved, "program": program, "former_program": former}
        try:
            declared = await client.declare(declaration.model_copy(update=known))
        except Interrupted as stop:
            report_outcome(*Outcome.of(stop))
            raise
        if program and not declared.is_finished:
            record_program(program, os.environ.get(OUTCOME_VARIABLE))
        return declared

    return ask_coordinator(options, site, ask, Declared)


def shared_sample(loader: PreparedLoader | None) -> DataSample | None:
    """Return a sample of the loader's dataset, to check that all sites have the same data.

    Returns None without a loader, or if each site has a dataset of its own.
    """
    return sample_or_warn(loader.sample) if loader and loader.site_data.is_shared else None


def _checkpoint_positions(run: Path, worker: int) -> tuple[Reached, ...]:
    """Return the round and step of a worker's newest checkpoints, except rolled-back ones.

    They are reported to the coordinator, which may have lost its record of them.
    """
    folder = worker_folder(run, worker)
    found = []
    for rounds, checkpoint in sorted(complete(folder).items())[-SERIES_REPORTED:]:
        label = read_label(checkpoint)
        with suppress(KeyError, ValueError):  # a damaged one is reported when the worker joins
            order = (label.get("schedule") or {}).get("order")
            outer = outer_values_in((label.get("settings") or {}).get("method", {}))
            reached = Reached(
                generation=label.get("generation", 0),
                round=rounds,
                step=label["steps_completed"],
                epoch_steps=order and division_from_json(order["division"]).batching.epoch_steps,
                outer=None if outer is None else (outer[0], outer[1]),
            )
            rollbacks = read_rollbacks([run, folder], label["run_id"])
            if not is_abandoned(rollbacks, reached.generation, rounds):
                found.append(reached)
    return tuple(found)


def fitting_length(answer: Declared) -> Length | None:
    """Return the training length that the sites agreed on; None if --rounds overrides it."""
    length = answer.agreement.length
    rounds = answer.settings.rounds
    with suppress(ConfigError):
        if length and (rounds == answer.agreement.rounds or rounds == rounds_for(length)):
            return length
    return None


def overruled_warning(wanted: Length, answer: Declared, planned_steps: int) -> str | None:
    """Return a warning if --rounds or train.tokens overrides the program's training length."""
    run = answer.settings
    fitting = fitting_length(answer)
    if run.tokens is not None:
        return (
            f"this program asks for {wanted}, but train.tokens = {run.tokens:g} decides when the "
            f"run ends; leave that setting out for the program's length"
        )
    if wanted == fitting:
        return None
    steps = planned_steps if fitting is None else fitting.steps
    epochs = f" ({steps * wanted.epochs / wanted.steps:.3g} epochs)" if wanted.epochs else ""
    return (
        f"this program asks for {wanted}, but --rounds {run.rounds} decides: the run has {steps} "
        f"steps{epochs}; leave --rounds out for the program's length"
    )


def batch_divisor_of(sites: Sequence[SiteData]) -> Fraction:
    """Return the largest batch of the sites' programs, divided by the largest of their steps."""
    largest = max(site.batch * site.accumulate for site in sites)
    return Fraction(max(site.examples_alone for site in sites), largest)


def plan_of_program(data: DataPlan, batch_divisor: Fraction, *, is_shared: bool | None) -> StepPlan:
    """Return the steps and the batch of a run of programs.

    Args:
        is_shared: the sites divide one dataset; None without a prepared loader.
    """
    batching = data.batching
    program_size = max(batching.sizes) * batch_divisor
    steps = None if data.steps == ENDLESS else data.steps
    is_by_epochs = data.is_by_epochs and steps is not None
    step_ratio = Fraction(1)
    if is_by_epochs and is_shared:
        rounded = math.floor if batching.drops_last else math.ceil
        step_ratio = Fraction(rounded(batching.examples / program_size), batching.epoch_steps)
    elif is_by_epochs:
        step_ratio = 1 / batch_divisor
    # Without a loader the sizes are all 1, and only the ratio of the two batches means something.
    unit = data.examples_per_place or 1
    unit *= program_size.denominator
    return StepPlan(
        sites=len(batching.sizes),
        steps=steps,
        global_batch=sum(batching.sizes) * unit,
        program_batch=int(program_size * unit),
        batch_divisor=batch_divisor,
        step_ratio=step_ratio,
        counts_examples=is_shared is not None and not data.counts_batches,
        has_own_data=is_by_epochs and not is_shared,
    )
