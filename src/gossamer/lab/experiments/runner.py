"""The runs of a comparison: in turn, side by side in processes, or on the nodes of a Ray cluster.

All three simulate a run with `run_entry`, and leave the same files.
"""

import json
import multiprocessing
import select
import shutil
import tempfile
import tomllib
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from concurrent.futures.process import BrokenProcessPool
from contextlib import suppress
from dataclasses import dataclass, replace
from multiprocessing.connection import Connection
from multiprocessing.sharedctypes import Synchronized
from multiprocessing.synchronize import Event
from pathlib import Path
from typing import Any, Literal

import torch
from rich.console import Console

from gossamer.core.files.checkpoint_folders import written_atomically
from gossamer.core.process.signals import leave_signals_to_parent, signals_held_back
from gossamer.errors import ConfigError, GossamerError, Interrupted, RunFailed
from gossamer.lab.experiments.single import device_note, run_simulation
from gossamer.lab.plan.model import planned_model
from gossamer.notices import notify
from gossamer.recipe.loading import Recipe, build_recipe, dump_recipe
from gossamer.recipe.validation import Prepared, prepare
from gossamer.report.comparison import ComparedRun, Comparison
from gossamer.report.progress import Display, RunProgress
from gossamer.report.run_folder import RunFolder
from gossamer.sim.listener import StopFlag
from gossamer.tasks.data.sequences import SequenceTask
from gossamer.training.layout import ParameterLayout

Where = Literal["local", "ray"]
_POLL_S = 0.5  # between two checks of the stop flag
_MESSAGE_MAX = 600  # characters, of up to six bytes each as JSON


@dataclass(frozen=True)
class Runner:
    """Simulates the runs of comparisons.

    Args:
        jobs: runs at a time on this machine.
        where: "ray": as many at a time as the cluster has room for.
        stop: stops all runs, which save their state.
        again: the command that resumes them.
    """

    jobs: int
    where: Where
    stop: StopFlag
    again: str

    def run(self, comparison: Comparison) -> None:
        """Simulate the runs that are left.

        A run that fails is recorded in its folder and does not keep the others from running. Raises
        `Interrupted` where the runs were stopped, `RunFailed` where a process was killed, and
        `ConfigError` where a run was refused: at once before any has finished, else at the end.
        """
        left = comparison.left()
        if not left:
            return
        refusal = None
        if self.where == "ray":
            self._on_ray(comparison, left)
        elif self.jobs == 1:
            refusal = self._in_turn(comparison, left)
        else:
            refusal = self._in_processes(comparison, left)
        if refusal is not None:
            refusal.add_note(
                f"all others are done; once this is fixed, continue with: {self.again}"
            )
            raise refusal

    def _in_turn(self, comparison: Comparison, left: list[ComparedRun]) -> ConfigError | None:
        """Simulate one run after the other, and return why one was refused."""
        refusal = None
        with Display(len(left)) as display:
            for entry in left:
                try:
                    plan = _prepared(comparison.recipe_of(entry), is_plan=comparison.is_plan)
                    run_entry(
                        comparison, entry, plan, display=display, stop=self.stop, again=self.again
                    )
                except ConfigError as error:
                    if not comparison.has_results:
                        raise
                    refusal = refusal or error
                    notify("run_refused", f"{entry.name} was refused: {error}")
        return refusal

    def _in_processes(self, comparison: Comparison, left: list[ComparedRun]) -> ConfigError | None:
        """Simulate the runs in a pool of processes, and return why one was refused.

        The processes stay for several runs, as importing torch takes seconds.
        """
        context = multiprocessing.get_context("spawn")
        halt = context.Event()
        num_processes = min(self.jobs, len(left))
        pipes = [context.Pipe(duplex=False) for _ in range(num_processes)]
        initial = halt, [writer for _, writer in pipes], context.Value("i", 0)
        news = ProgressReader([reader for reader, _ in pipes])
        with (
            Display(len(left)) as display,
            ProcessPoolExecutor(
                num_processes, context, initializer=_begin_process, initargs=initial
            ) as pool,
        ):
            if len(left) > 1:  # it takes seconds until there is progress to show
                display.say(f"{len(left)} runs, {num_processes} at a time")
            running: dict[Future[bool], ComparedRun] = {}
            num_done = 0
            failure = None
            refusal = None
            try:
                with signals_held_back():
                    for entry in left:
                        future = pool.submit(_run_in_process, comparison.path, entry, self.again)
                        running[future] = entry
                while running:
                    done, _ = wait(running, timeout=_POLL_S, return_when=FIRST_COMPLETED)
                    news.show(display)
                    for future in done:
                        entry = running.pop(future)
                        error = future.exception()
                        if isinstance(error, ConfigError) and comparison.has_results:
                            refusal = refusal or error
                            notify("run_refused", f"{entry.name} was refused: {error}")
                        elif error is not None:
                            failure = failure or error
                        elif future.result():
                            num_done += 1
                            display.say(_result_line(comparison, entry, num_done, len(left)))
                    if (self.stop.requested or failure) and not halt.is_set():
                        halt.set()  # they save what they have
                        running = {f: entry for f, entry in running.items() if not f.cancel()}
            except BaseException:
                for process in multiprocessing.active_children():
                    process.kill()
                display.say(f"aborted; continue with: {self.again}")
                raise
        if isinstance(failure, BrokenProcessPool):
            raise RunFailed(
                f"a process of the comparison was killed, perhaps for lack of memory; continue "
                f"with fewer --jobs: {self.again}"
            )
        if failure is not None:
            raise failure
        self._raise_if_stopped(comparison)
        return refusal

    def _on_ray(self, comparison: Comparison, left: list[ComparedRun]) -> None:
        """Simulate each run as a task, which Ray restarts if its node is lost."""
        from gossamer.launch.processes.ray_backend import gpus_for, ray_cluster

        with ray_cluster() as ray:
            waiting = {}
            task = ray.remote(run_remotely)
            for entry in left:
                recipe = comparison.recipe_of(entry)
                device = recipe.train.device if recipe.run.numerics == "real" else "cpu"
                needs = {
                    "num_cpus": recipe.run.threads or 1,
                    "num_gpus": gpus_for(ray, device, at_once=1),
                }
                reference = task.options(max_retries=-1, **needs).remote(
                    entry.name, dump_recipe(recipe), comparison.is_plan
                )
                waiting[reference] = entry
            num_done = 0
            printed: set[str | None] = {None}
            while waiting and not self.stop.requested:
                for reference in ray.wait(list(waiting), timeout=_POLL_S)[0]:
                    entry = waiting.pop(reference)
                    try:
                        files, note = ray.get(reference)
                    except ray.exceptions.RayError as error:
                        cause = getattr(error, "cause", None) or error
                        raise RunFailed(
                            f"{entry.name}: {cause}; continue with: {self.again}"
                        ) from None
                    if note not in printed:
                        printed.add(note)
                        notify("device", note, severity="info")
                    _write_files(comparison.folder_of(entry), files)
                    for event in comparison.folder_of(entry).events("warning"):
                        if event.get("is_advice"):  # the nodes print nothing
                            notify("advice", f"{event['message']}")
                    num_done += 1
                    notify(
                        "run_finished",
                        _result_line(comparison, entry, num_done, len(left)),
                        severity="info",
                    )
        self._raise_if_stopped(comparison)

    def _raise_if_stopped(self, comparison: Comparison) -> None:
        if self.stop.requested and (left := comparison.left()):
            error = Interrupted(f"stopped; {len(left)} of {len(comparison.entries)} runs are left")
            error.add_note(f"continue with: {self.again}")
            raise error


def _result_line(comparison: Comparison, entry: ComparedRun, done: int, total: int) -> str:
    """Return the progress line of a run that has ended."""
    run = comparison.folder_of(entry)
    loss = run.summary().get("eval_loss") if run.is_finished else None
    result = "failed" if run.has_failed else "done" if loss is None else f"eval loss {loss:.4f}"
    return f"[{done}/{total}] {entry.name}: {result}"


class ProgressReader:
    """Shows the progress that other processes report of their runs."""

    def __init__(self, readers: list[Connection]) -> None:
        self._readers = readers
        self._shown: dict[str, RunProgress] = {}

    def show(self, display: Display) -> None:
        """Show the progress messages that have arrived since the last call."""
        for reader in self._readers:
            while reader.poll():
                message_fields = json.loads(reader.recv_bytes())
                if "code" in message_fields:
                    display.notify(**message_fields)
                    continue
                if (message := message_fields.get("message")) is not None:
                    display.say_once(message)
                    continue
                if (label := message_fields["label"]) not in self._shown:
                    self._shown[label] = display.run(label)
                run = self._shown[label]
                run.steps = message_fields["steps"]
                run.total_steps = message_fields["total"]
                run.latest = message_fields["latest"]
                display.finish(run) if message_fields["is_over"] else display.show(run)


class Relay(Display):
    """The display of a pool process, which sends its progress to the parent's `ProgressReader`."""

    def __init__(self, news: Connection) -> None:
        super().__init__(1, Console(quiet=True))
        self._news = news

    def show(self, run: RunProgress, *, at_end: bool = False) -> None:
        self._send(
            label=run.label,
            steps=run.steps,
            total=run.total_steps,
            latest=run.latest,
            is_over=at_end,
        )

    def say(self, message: str) -> None:
        self._send(message=message[:_MESSAGE_MAX])

    def notify(self, code: str, text: str) -> None:
        self._send(code=code, text=text[:_MESSAGE_MAX])

    def _send(self, **message_fields: Any) -> None:
        # Nobody reads any more where another run's error ends the command: this one must not wait.
        if select.select([], [self._news], [], 0)[1]:  # there is room for 4 KB
            self._news.send_bytes(json.dumps(message_fields).encode())


def _prepared(recipe: Recipe, *, is_plan: bool) -> Prepared:
    """Return a run with the tensors that it has in its comparison.

    Those of a plan are of the model that the recipe's stands for, if that is a decoder: subsets and
    fragments have another share of a large model than of a small one.
    """
    prepared = prepare(recipe)
    size = recipe.timing.parameters
    task = prepared.task
    if not is_plan or size is None or not isinstance(task, SequenceTask):
        return prepared
    model = planned_model(size)
    model.unit = task.unit
    model.units_per_batch = task.units_per_batch
    with torch.device("meta"):
        layout = ParameterLayout.of(model.build())
    try:
        recipe.method.validate_for(layout, recipe.train.workers)
    except ConfigError:  # it names tensors that only the recipe's own model has
        return prepared
    return replace(prepared, task=model, layout=layout)


def run_entry(
    comparison: Comparison,
    entry: ComparedRun,
    plan: Prepared,
    *,
    display: Display,
    stop: StopFlag,
    again: str,
) -> None:
    """Simulate one run, from its newest checkpoint where it has one.

    An error that it would end with again is recorded in its folder. Raises `ConfigError` for what
    shows to be wrong only now, and `Interrupted` where it was stopped.
    """
    folder = comparison.folder_of(entry)
    checkpoint = None
    if folder.latest_checkpoint() is not None:
        checkpoint = folder.reopen()
    else:
        shutil.rmtree(folder.path, ignore_errors=True)  # of a run killed before it saved
        folder = RunFolder.create(folder.path, plan.recipe)
    _run(plan, folder, entry.name, display, stop, resume=checkpoint, resume_command=again)


def _run(
    plan: Prepared, folder: RunFolder, name: str, display: Display, stop: StopFlag, **how: Any
) -> None:
    try:
        run_simulation(plan, folder, label=name, display=display, stop=stop, **how)
    except ConfigError, Interrupted:
        raise
    except GossamerError as error:  # which is in the folder now
        display.say(f"{name} has failed: {error}")


class _Halt(StopFlag):
    """The stop flag of a pool process, which its parent sets."""

    def __init__(self, event: Event) -> None:
        super().__init__()
        self._event = event

    @property
    def requested(self) -> bool:
        return self._event.is_set()


_halt: _Halt  # of this process
_news: Connection  # from this process


def _begin_process(event: Event, writers: list[Connection], taken: Synchronized[int]) -> None:
    """Leave signals to the process that started this one, and end with it."""
    global _halt, _news  # noqa: PLW0603  (a pool hands nothing else on to its tasks)
    _halt = _Halt(event)
    with taken.get_lock():
        _news = writers[taken.value]
        taken.value += 1
    leave_signals_to_parent()


def _run_in_process(path: Path, entry: ComparedRun, again: str) -> bool:
    """Simulate a run of the comparison at `path`; returns whether it has ended."""
    if _halt.requested:  # the pool hands out one run more than it has processes
        return False
    with suppress(Interrupted), Relay(_news) as display:
        comparison = Comparison.reopen(path)
        plan = _prepared(comparison.recipe_of(entry), is_plan=comparison.is_plan)
        run_entry(comparison, entry, plan, display=display, stop=_halt, again=again)
        return True
    return False


def run_remotely(
    name: str, recipe: str, is_plan: bool = False
) -> tuple[dict[str, bytes], str | None]:
    """Simulate a recipe on a node that does not have the comparison's folder.

    Returns the files of the run by their paths in its folder, and the line that says which device
    "auto" took on that node.
    """
    plan = _prepared(build_recipe(tomllib.loads(recipe), base=Path.cwd()), is_plan=is_plan)
    with tempfile.TemporaryDirectory(prefix="gossamer-") as scratch:
        folder = RunFolder.create(Path(scratch) / "run", plan.recipe)
        with Display(1, Console(quiet=True)) as display:
            _run(plan, folder, name, display, StopFlag())
        files = (path for path in sorted(folder.path.rglob("*")) if path.is_file())
        contents = {str(path.relative_to(folder.path)): path.read_bytes() for path in files}
    return contents, device_note(plan.recipe)


def _write_files(folder: RunFolder, files: dict[str, Any]) -> None:
    """Write the files of a run that was run elsewhere; all of them appear at once."""
    with written_atomically(folder.path) as temporary:
        for name, content in files.items():
            (temporary / name).parent.mkdir(parents=True, exist_ok=True)
            (temporary / name).write_bytes(content)
