"""`make demo`: real processes train a language model, and one of them is killed and returns.

The program runs five commands of Gossamer, and prints each command first. Its arguments change the
recipe, demo.toml:

    python examples/demo.py train.workers=2 train.rounds=60
"""

import io
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, redirect_stdout
from pathlib import Path

from gossamer import cli
from gossamer.core.shell import gossamer_command
from gossamer.errors import ConfigError

RECIPE = Path(os.path.relpath(Path(__file__).with_suffix(".toml")))
CONSOLE = sys.stdout  # also while a command's output is redirected
KILLED_WORKER = 1
KILL_AFTER = 0.2  # of the rounds; the rest leaves a slow machine time to restart the worker


def say(text: str) -> None:
    """Print a paragraph of the demo's own, between the output of the commands."""
    print(f"\n== {text}", file=CONSOLE, flush=True)


def gossamer(*arguments: str | Path, shows_result: bool = False) -> None:
    """Run a command in this process, which saves an import of PyTorch. Exit if it fails.

    By default only its progress is shown, as the demo ends with the figures that matter.
    """
    print(f"$ {gossamer_command(*arguments)}{'' if shows_result else ' > /dev/null'}", flush=True)
    with redirect_stdout(CONSOLE if shows_result else io.StringIO()):
        if code := cli.run([str(argument) for argument in arguments]):
            sys.exit(code)


@contextmanager
def in_background(log: Path, *arguments: str | Path) -> Iterator[None]:
    """Run a command on another core, and wait for it at the end. Exit if it fails."""
    print(f"$ {gossamer_command(*arguments)} > {log} &", flush=True)
    command = [sys.executable, "-m", "gossamer", *arguments]
    with log.open("w") as file, subprocess.Popen(command, stdout=file, stderr=file) as process:
        try:
            yield
            if process.wait():
                sys.exit(f"error: the command in the background has failed; see {log}")
        finally:
            process.kill()


def kill_worker(run: Path, after_round: int, ended: threading.Event) -> None:
    """Send SIGKILL to a worker's process as soon as the run has completed a round."""
    from gossamer.report.run_folder import RunFolder

    folder = RunFolder(run)
    while not ended.wait(0.2):
        rounds = folder.events("round") if (run / "metrics.jsonl").exists() else []
        if rounds and rounds[-1]["round"] >= after_round:
            if folder.events("given_up"):
                return  # a process has failed for good, and its id may be outdated
            place = {e["worker"]: e["place"] for e in folder.events("started")}[KILLED_WORKER]
            say(f"The demo now kills worker {KILLED_WORKER} ({place}). The others keep training.")
            os.kill(int(place.removeprefix("process ")), signal.SIGKILL)
            return


def launch_with_crash(run: Path, changes: Sequence[str], num_rounds: int) -> None:
    """Launch the recipe, and kill a worker on the way."""
    ended = threading.Event()
    killer = threading.Thread(target=kill_worker, args=(run, int(KILL_AFTER * num_rounds), ended))
    killer.start()
    try:
        gossamer("launch", RECIPE, *(f"--set={change}" for change in changes), "--out", run)
    finally:
        ended.set()
        killer.join()


def crash_line(run: Path) -> str:
    """Return a sentence on the killed worker, from the run's events."""
    from gossamer.report.run_folder import RunFolder

    events = [e for e in RunFolder(run).events() if e.get("worker") == KILLED_WORKER]
    kinds = [event["kind"] for event in events]
    if "died" not in kinds:
        return "No worker was killed and restarted; raise train.rounds or cluster.restarts."
    restart = kinds.index("died")
    rounds = [event["round"] for event in events[restart:] if event["kind"] == "activity"]
    if not rounds:
        return f"Worker {KILLED_WORKER} was killed, and the others finished before its return."
    return f"Worker {KILLED_WORKER} was killed, and trained again from round {rounds[0]} on."


def comparison(run: Path, alone: Path, longer: Path) -> str:
    """Return the losses of the run and of its baselines, and the terms of that comparison."""
    from gossamer.report.run_folder import RunFolder

    ours, short, long = (RunFolder(folder).summary() for folder in (run, alone, longer))
    share = short["tokens"] / long["tokens"]
    return (
        f"Loss on held-out text (lower is better), and wall-clock time from the first step:\n"
        f"  {ours['eval_loss']:.3f}  {ours['workers']} workers, which divide the text and each "
        f"batch: {ours['time_s']:.0f} s\n"
        f"  {short['eval_loss']:.3f}  one worker alone, {share:.0%} of the text: "
        f"{short['time_s']:.0f} s\n"
        f"  {long['eval_loss']:.3f}  one worker alone, as much text: simulated, and would take "
        f"{short['time_s'] / share:.0f} s\n"
        f"All runs have the same seed, global batch and peak learning rate. Steps are slowed to\n"
        f"one time per token, as if each worker had a machine of its own."
    )


def main(changes: Sequence[str]) -> None:
    """Run the demo in the next free folder runs/first-N."""
    say("Loading PyTorch. The demo takes about three minutes on two cores; Ctrl-C stops it.")
    # The imports of this file that load PyTorch are late, so that the line above appears at once.
    from gossamer.recipe.loading import dump_recipe, load_recipe, with_changes, with_one_worker
    from gossamer.report.run_folder import RunFolder, claim_next
    from gossamer.runtime.performance.verdict import lines_in

    recipe = load_recipe(RECIPE, changes)
    if recipe.train.workers <= KILLED_WORKER:
        raise ConfigError("train.workers: the demo kills a worker, so it needs 2 or more, got 1")
    if recipe.train.tokens is not None:
        raise ConfigError("train.tokens: the demo derives it; give train.rounds instead")
    folder = claim_next("first")
    run, alone, page = folder / "together", folder / "alone", folder / "report.html"

    say(f"{recipe.train.workers} worker processes train one language model on Shakespeare's plays.")
    train, longer = recipe.train, folder / "alone-longer"
    tokens = train.rounds * recipe.method.inner_steps * train.batch_size * train.sequence_length
    # With a budget, the others make up for the killed worker.
    budget = [f"train.tokens={tokens}"] if recipe.method.ends_by_tokens else []
    launch_with_crash(run, [*changes, *budget], train.rounds)

    summary = RunFolder(run).summary()
    say("\n".join(["The run's verdict:", *lines_in(summary)]))

    say("For comparison, one worker trains alone: on as much text, and for about as long.")
    baseline = with_changes(with_one_worker(recipe), ["measure.every=1"])
    (file := folder / "alone.toml").write_text(dump_recipe(baseline))
    simulated = ("--set=measure.every=0", "--set=run.world=sim", "--set=run.play=false")
    with in_background(longer.with_suffix(".log"), "train", file, *simulated, "--out", longer):
        round_s = baseline.method.inner_steps * baseline.timing.step_time
        rounds = min(train.rounds, max(1, round(summary["time_s"] / round_s)))
        gossamer("launch", file, f"--set=train.rounds={rounds}", "--out", alone)

        say("The report shows the crash, the return, and the one worker, on the wall clock.")
        gossamer("report", run, alone, "--out", page)

        say("The workers' model writes. A model this small learns short words, but no grammar.")
        gossamer("sample", run, "--length", "300", "--temperature", "0.6", shows_result=True)
        say("Waiting for the one worker that trains on as much text.")

    say(f"{crash_line(run)}\n{comparison(run, alone, longer)}")
    say(
        f"Open the report in a browser: {page.resolve().as_uri()}\n"
        "Next, after `. .venv/bin/activate`:\n"
        "  gossamer launch --workers 2 -- python examples/own_loop.py   # or your own program\n"
        "  gossamer demo   # simulates four methods on slow links, in about ten minutes"
    )


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except ConfigError as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit(cli.INTERRUPTED)
