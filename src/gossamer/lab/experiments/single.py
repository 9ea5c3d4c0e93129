"""Simulate a prepared run in its folder: progress, Ctrl-C, results, advice after errors."""

import os
import sys
import sysconfig
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import torch

from gossamer.core.files.run_files import BEST_SIMULATED
from gossamer.core.process.signals import handling_signals
from gossamer.core.shell import gossamer_command
from gossamer.errors import ConfigError, GossamerError, Interrupted, RunFailed
from gossamer.events import Failed
from gossamer.methods.base import training_of
from gossamer.notices import notify
from gossamer.recipe.loading import Recipe
from gossamer.recipe.runtime_support import unsimulated
from gossamer.recipe.validation import Prepared
from gossamer.report.progress import Display
from gossamer.report.run_folder import FolderListener, RunFolder
from gossamer.runtime.memory import plan_memory
from gossamer.sim.listener import Listener, StopFlag
from gossamer.sim.run_state import count_peers
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.training.devices import auto_note, find_device
from gossamer.training.layout import ParameterLayout


def check_simulated(recipe: Recipe, instead: str) -> None:
    """Refuse a recipe of the cluster runtime where only the simulator is meant.

    Prints a note of the settings that a simulation ignores.
    """
    if recipe.run.world != "sim":
        raise ConfigError(
            f'run.world = "{recipe.run.world}", and this command simulates; use {instead}, or add '
            f"--set run.world=sim"
        )
    if (note := unsimulated(recipe)) is not None:
        notify("setting_unused", note, severity="info")


def run_simulation(
    prepared: Prepared,
    folder: RunFolder,
    *,
    label: str,
    display: Display,
    stop: StopFlag,
    resume: Path | None = None,
    resume_command: str | None = None,
) -> dict[str, Any]:
    """Run, write the results into `folder` and return the summary.

    Errors get notes: where the files are, and which command resumes or repeats the run. A
    run that is refused after all leaves no folder.
    """
    progress = display.run(label, device_note(prepared.recipe))
    try:
        folder.track(prepared.recipe)
        result = simulate_prepared(
            prepared,
            listener=FolderListener(folder, progress),
            stop=stop,
            checkpoint_dir=folder.checkpoints,
            best_file=folder.path / BEST_SIMULATED,
            resume=resume,
        )
        folder.write_results(prepared.recipe, prepared.task, result)
    except ConfigError as error:
        if resume is None and not folder.events("round"):
            folder.discard()
        else:  # such as a task's batch that is unlike those before
            error.add_note(f"files: {folder.path}; {_resume_advice(folder, resume_command)}")
        raise
    except Interrupted as error:
        display.say_verdict(error.verdict_lines)
        error.add_note(_resume_advice(folder, resume_command))
        raise
    except KeyboardInterrupt:
        display.say(f"aborted; {_resume_advice(folder, resume_command)}")
        raise
    except GossamerError as error:
        folder.record("failed", dict(Failed(reason=str(error))))
        again = gossamer_command("train", folder.path / "config.toml")
        error.add_note(f"files: {folder.path}")
        error.add_note(f"again from the start: {again}")
        raise
    except OSError as error:
        error.add_note(f"files: {folder.path}; {_resume_advice(folder, resume_command)}")
        raise
    finally:
        display.finish(progress)
        folder.close()
    return dict(result.summary)


def device_note(recipe: Recipe) -> str | None:
    """Return the line that names the device of a simulation, if its recipe does not."""
    note = auto_note(recipe.train.device) if recipe.run.numerics == "real" else None
    return None if note is None else f"training on {note}"


def _resume_advice(folder: RunFolder, command: str | None) -> str:
    if folder.latest_checkpoint() is None:
        return f"no checkpoint was saved in {folder.path}"
    return f"continue with: {command or gossamer_command('train', '--resume', folder.path)}"


def check_room(recipe: Recipe, layout: ParameterLayout, *, num_devices: int = 1) -> None:
    """Raise `ConfigError` where all replicas of a run on this machine take more than there is."""
    num_peers = count_peers(recipe.method, recipe.train.workers, recipe.faults)
    device = find_device(recipe.train.device)
    num_syncers = recipe.method.num_syncers
    in_processes = recipe.run.world == "cluster"
    if in_processes and device.type != "cpu":  # the syncers' processes use host memory
        num_peers -= num_syncers
        num_syncers = 0
    plan_memory(
        layout,
        training_of(recipe.method, recipe.train),
        device,
        method=recipe.method,
        num_replicas=-(-num_peers // num_devices),
        num_syncers=num_syncers,
        in_processes=in_processes,
    ).check()


def simulate_prepared(
    prepared: Prepared,
    *,
    listener: Listener,
    stop: StopFlag,
    checkpoint_dir: Path | None = None,
    best_file: Path | None = None,
    resume: Path | None = None,
) -> SimulationResult:
    """Run a prepared recipe in the simulator.

    Whatever the user's own method or task raises is a `RunFailed`, with the line in their code.
    """
    recipe = prepared.recipe
    if recipe.run.threads is not None:
        torch.set_num_threads(recipe.run.threads)
    if recipe.run.numerics == "real":  # before a model is built that may be too large by itself
        check_room(recipe, prepared.layout)
    try:
        return simulate(
            **prepared.arguments(),
            listener=listener,
            checkpoint_every=recipe.run.checkpoint_rounds,
            checkpoint_dir=checkpoint_dir,
            best_file=best_file,
            resume=resume,
            stop=stop,
        )
    except GossamerError, OSError:
        raise
    except Exception as error:
        raise _failure_of_user_code(error) from error


def _failure_of_user_code(error: Exception) -> RunFailed:
    """Return the failure of a run for an error that is not Gossamer's, with where it came from."""
    frames = traceback.extract_tb(error.__traceback__)
    others = str(Path(__file__).parents[2]), sys.base_prefix, sysconfig.get_path("purelib")
    own = [number for number, f in enumerate(frames) if not f.filename.startswith(others)]
    origin = frames[own[0] if own else -1]
    failure = RunFailed(f"{type(error).__name__}: {error} ({origin.filename}:{origin.lineno})")
    shown = frames[own[0] :] if own else frames
    failure.add_note("".join(traceback.format_list(shown)).rstrip())
    return failure


@contextmanager
def stopping_on_signals() -> Iterator[StopFlag]:
    """Yield a stop flag that the first signal sets; the second Ctrl-C aborts at once."""
    flag = StopFlag()

    def stop() -> None:
        flag.request()
        # Not through a buffered stream: the signal may have come in the middle of a write to it.
        with suppress(OSError):  # its terminal was closed
            os.write(2, b"\nstopping at the next round boundary (again to abort)\n")

    def abort() -> None:
        raise KeyboardInterrupt

    with handling_signals(stop, abort):
        yield flag
