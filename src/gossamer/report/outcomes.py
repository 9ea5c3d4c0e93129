"""Results of runs: loss after equal time, failures, and a summary in words.

Runs are also compared with one worker alone, by the time in which each reaches its final loss.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from gossamer.core.units import format_duration
from gossamer.errors import RunFailed
from gossamer.report.over_seeds import words_over_seeds
from gossamer.runtime.guard.divergence import RISE

if TYPE_CHECKING:
    from gossamer.report.run_folder import RunFolder


Row = Mapping[str, Any]
Events = Sequence[Mapping[str, Any]]

_RISE = 0.05  # a relative rise of the loss that is more than noise


def reaching(baseline: Row | None, measured: Events) -> dict[str, float | None]:
    """Return a run's `target_loss`, `time_to_target_s` and `speedup`.

    The time is that of the first measurement at or below the target, not interpolated.

    Args:
        baseline: the row of the worker alone.
        measured: the run's events of the kind "measure".
    """
    if baseline is None:
        return dict.fromkeys(("target_loss", "time_to_target_s", "speedup"))
    target = baseline["eval_loss"]
    known = (event for event in measured if event.get("eval_loss") is not None)
    time_s = next((event["time_s"] for event in known if event["eval_loss"] <= target), None)
    speedup = baseline["time_s"] / time_s if time_s else None
    return {"target_loss": target, "time_to_target_s": time_s, "speedup": speedup}


def _words_of_target(rows: Sequence[Row]) -> list[str]:
    """Return who reaches the final loss of one worker alone first, and who never does."""
    others = [row for row in rows if not row.get("is_alone") and row.get("target_loss") is not None]
    if not others:
        return []
    reached = [row for row in others if row["speedup"] is not None and not row.get("failure")]
    missed = [str(row["label"]) for row in others if row["time_to_target_s"] is None]
    always = " with every seed" if any(row.get("seeds") for row in rows) else ""
    if len(missed) == len(others):
        return [f"No method reaches the final loss of one worker alone{always}."]
    words = []
    if reached:
        best = max(reached, key=lambda row: row["speedup"])
        words.append(
            f"{best['label']} reaches the final loss of one worker alone "
            f"({best['target_loss']:.3g}) {_how_soon(best['speedup'])}, after "
            f"{format_duration(best['time_to_target_s'])}."
        )
    if missed:
        words.append(f"Not reached{always} by: {', '.join(missed)}.")
    return words


def _how_soon(speedup: float) -> str:
    if speedup >= 1.05:
        return f"with a speed-up of {speedup:.1f}"
    return "in about the same time" if speedup > 1 / 1.05 else f"in {1 / speedup:.1f} times as long"


def row_of(run: RunFolder, events: Events | None = None) -> dict[str, Any]:
    """Return the run's summary with `failure`: how it has failed, or None.

    Args:
        events: the run's, if they have been read.
    """
    summary = run.summary()
    spoilt = summary.get("failure")
    events = run.events() if events is None else events
    rounds, measured = ([e for e in events if e["kind"] == kind] for kind in ("round", "measure"))
    return {**summary, "failure": spoilt or failure(rounds, measured)}


def check_learned(row: Row) -> None:
    """Raise `RunFailed` where a run, given by its `row_of`, has not learned."""
    if row["failure"] is not None:
        raise RunFailed(
            f"the run has diverged: {row['failure']}; a smaller train.learning_rate may help"
        )


def row_so_far(settings: Mapping[str, Any], events: Events) -> dict[str, Any]:
    """Return the table's line of a run that has no summary, from its newest events.

    Args:
        settings: the settings of its `config.toml`, by dotted key.
    """
    rounds = [event for event in events if event["kind"] == "round"]
    measured = [event for event in events if event["kind"] == "measure"]
    last: Mapping[str, Any] = rounds[-1] if rounds else {}
    workers = settings["train.workers"]
    failed = [event["reason"] for event in events[-1:] if event["kind"] == "failed"]
    return {
        **(measured[-1] if measured else {}),  # first: rounds may have ended since
        "method": settings["method.name"],
        "world": settings["run.world"],
        "workers": workers,
        "inner_steps": settings["method.inner_steps"],
        "seed": settings["seed"],
        "rounds_done": last.get("round", 0),
        "last_train_loss": last.get("train_loss"),
        "utilization": last.get("utilization"),
        "goodput": last.get("goodput"),
        "time_s": last.get("time_s", 0.0),
        "bytes_sent": last.get("bytes_sent_total", 0) / workers,
        "failure": failed[0] if failed else None,
    }


def failure(rounds: Events, measured: Events) -> str | None:
    """Return how a run that came to its end has failed to learn, or None where it has not.

    A run has failed whose last eval loss is above its first, and above the mean training loss of
    its first round, each by more than 5 %: less is chance in a run of few steps. The first eval
    loss alone is no measure: in a short run the next may be higher while the workers are far apart.
    With a single eval loss the training loss has to have risen.

    Args:
        rounds: the run's events of the kind "round".
        measured: those of the kind "measure".
    """
    if not measured:
        return None
    evaluated = [event.get("eval_loss") for event in measured]
    trained = [event.get("train_loss") for event in rounds]
    if evaluated[-1] is None:
        return "its eval loss is not finite"
    losses, what = (evaluated, "eval") if len(evaluated) > 1 else (trained, "training")
    has_exploded = evaluated[-1] > RISE * (evaluated[0] or 0.0) > 0  # perhaps in the first round
    if has_exploded or (_rose(losses) and _rose([*trained[:1], evaluated[-1]])):
        return f"its {what} loss rose from {losses[0]:.3f} to {losses[-1]:.3f}"
    return None


def with_equal_time(rows: Sequence[Row], measured: Sequence[Events]) -> list[dict[str, Any]]:
    """Return the rows with `equal_time_s` and `equal_time_eval_loss`, where they compare anything.

    The time is the end of the shortest run that has not failed. The loss is each run's newest
    measurement by then, not interpolated; None where there is none. Both are None where fewer than
    two runs were measured by then.

    Args:
        rows: one a run, with `failure`.
        measured: each run's events of the kind "measure".
    """
    ends = [row["time_s"] for row in rows if row["failure"] is None]
    time_s = min(ends, default=0.0)
    losses = [_loss_by(time_s, events) for events in measured]
    if sum(loss is not None for loss in losses) < 2:
        return [{**row, "equal_time_s": None, "equal_time_eval_loss": None} for row in rows]
    return [
        {**row, "equal_time_s": time_s, "equal_time_eval_loss": loss}
        for row, loss in zip(rows, losses, strict=True)
    ]


def plain_words(rows: Sequence[Row]) -> list[str]:
    """Return what a comparison shows, in a few sentences; none where nothing was compared."""
    has_seeds = any(row.get("seeds") for row in rows)
    return [*_words_of_target(rows), *(words_over_seeds if has_seeds else _words_of_losses)(rows)]


def _words_of_losses(rows: Sequence[Row]) -> list[str]:
    sound = [row for row in rows if row.get("failure") is None]
    known = [row for row in sound if row.get("equal_time_eval_loss") is not None]
    if len(known) < 2:
        return []
    time_s = known[0]["equal_time_s"]
    after = f"After {format_duration(time_s)}"
    (best, least), (worst, most) = (
        _alike(known, "equal_time_eval_loss", choose) for choose in (min, max)
    )
    if least == most:
        return [f"{after} all that were measured have an eval loss of {least}."]
    ended = [row for row in sound if row.get("eval_loss") is not None]
    lowest, loss = _alike(ended, "eval_loss", min)
    ratio = min(row["time_s"] for row in lowest) / time_s
    longer = f", after {ratio:,.{0 if ratio >= 10 else 1}f} times as long" if ratio > 1.05 else ""
    return [
        f"{after} {_have(best)} the lowest eval loss ({least}), {_have(worst)} the highest "
        f"({most}).",
        f"At the end of all rounds {_have(lowest)} the lowest ({loss}){longer}.",
    ]


def _alike(
    rows: Sequence[Row], key: str, choose: Callable[[Iterable[float]], float]
) -> tuple[list[Row], str]:
    """Return the rows with the least or greatest value to three digits, and that value."""
    digits = f"{choose(float(row[key]) for row in rows):.3g}"
    return [row for row in rows if f"{row[key]:.3g}" == digits], digits


def _have(rows: Sequence[Row]) -> str:
    """Return the rows' labels with a verb: "a has", "a and b have", "a, b and c have"."""
    *others, last = (str(row["label"]) for row in rows)
    return f"{', '.join(others)} and {last} have" if others else f"{last} has"


def _loss_by(time_s: float, measured: Events) -> float | None:
    """Return the newest eval loss that was measured at or before `time_s`, after some training."""
    known = [e.get("eval_loss") for e in measured if e["time_s"] <= time_s and e.get("round") != 0]
    return known[-1] if known else None


def _rose(losses: Sequence[float | None]) -> bool:
    """Return whether the last loss is clearly above the first."""
    first, last = (losses[0], losses[-1]) if losses else (None, None)
    return first is not None and last is not None and last - first > _RISE * abs(first)
