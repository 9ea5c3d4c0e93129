"""The figures of a timed run, and the table that compares runs."""

from collections.abc import Mapping
from itertools import pairwise
from statistics import fmean, median

from gpu_runs.runner import Record, Run

FIRST_STEPS = 60
ROWS = {
    "step_s": ("a step, once steady", "{:.3f} s"),
    "median_step_s": ("the median step", "{:.3f} s"),
    "longest_step_s": ("the longest step after the first", "{:.2f} s"),
    "merge_steps": ("steps between merges", "{:.1f}"),
    "answer_bits": ("sent in a merge, for each parameter", "{:.2f} bits"),
    "first_blocked_s": (f"the loop is blocked in its first {FIRST_STEPS} steps", "{:.1f} s"),
    "round_blocked_s": ("the loop is blocked in a later round", "{:.2f} s"),
    "start_s": ("until the first step has ended", "{:.0f} s"),
    "steps_s": ("all further steps, with the last merge", "{:.1f} s"),
    "command_s": ("the command, with the model's writing", "{:.0f} s"),
    "host_gb": ("host memory, with the syncer", "{:.1f} GB"),
    "device_gb": ("device memory of a site", "{:.1f} GB"),
    "site_merge_cpu_s": ("CPU time of one merge at the site", "{:.2f} s"),
    "syncer_merge_cpu_s": ("CPU time of one merge at the syncer", "{:.2f} s"),
    "steps": ("steps of the first site", "{}"),
    "loss": ("held-out loss", "{:.4f}"),
}


def figures_of(run: Run, alone: Record | None) -> Record:
    """Return the figures of `ROWS` and some more; a run that was cut off lacks some.

    Args:
        alone: the figures of the same program alone, whose CPU time is not the merges'.
    """
    steps = run.marks("step")
    found: Record = {
        "failure": run.failure(),
        "command_s": run.ended_s - run.began_s,
        "host_gb": run.usage.peak_bytes["working"] / 1e9,
        "peak_bytes": run.usage.peak_bytes,
        "cpu_s": run.usage.cpu_s[-1][1] if run.usage.cpu_s else {},
        "steps": len(steps),
    }
    for mark in (*run.marks("start"), *run.marks("trained"), *run.marks("result")):
        found |= {name: value for name, value in mark.items() if name not in ("kind", "cpu_s")}
    if len(steps) < 10:
        return found
    # The run's end is no steady step, and nor are its first merges.
    steady = steps[min(FIRST_STEPS, len(steps) // 2) : -1]
    first, last = steady[0], steady[-1]
    times_s = [later["clock_s"] - earlier["clock_s"] for earlier, later in pairwise(steps[:-1])]
    found |= {
        "step_s": (last["clock_s"] - first["clock_s"]) / (len(steady) - 1),
        "step_cpu_s": (last["cpu_s"] - first["cpu_s"]) / (len(steady) - 1),
        "median_step_s": median(times_s),
        "longest_step_s": max(times_s),
        "start_s": steps[0]["clock_s"] - run.began_s,
    }
    for trained in run.marks("trained"):
        found["steps_s"] = trained["clock_s"] - steps[0]["clock_s"]
    found |= _journal_figures(run, first["clock_s"], last["clock_s"], found["parameters"])
    if interval := found.get("merge_steps"):
        if alone and "step_cpu_s" in alone:
            found["site_merge_cpu_s"] = (found["step_cpu_s"] - alone["step_cpu_s"]) * interval
        if cores := run.usage.cores("syncer", first["clock_s"], last["clock_s"]):
            found["syncer_merge_cpu_s"] = cores * found["step_s"] * interval
    return found


def _journal_figures(run: Run, from_s: float, until_s: float, parameters: int) -> Record:
    """Return what the first site has recorded; its steady steps lie between the two times."""
    journal = run.records("run/worker-000/metrics.jsonl")
    activities = [event for event in journal if event["kind"] == "activity"]
    if not activities:
        return {}
    before_end = [event for event in activities if event["clock_s"] <= until_s]
    early = [event["blocked_s"] for event in before_end if event["step"] <= FIRST_STEPS]
    later = [event["blocked_s"] for event in before_end if event["step"] > FIRST_STEPS]
    found = {"first_blocked_s": sum(early), "round_blocked_s": median(later) if later else None}
    rounds = [event for event in journal if event["kind"] == "round"]
    steady = [event for event in rounds[1:] if from_s < event["clock_s"] <= until_s]
    intervals = [event.get("logged", {}).get("effective_inner_steps") for event in steady]
    if not any(intervals):
        return found
    found["merge_steps"] = fmean(filter(None, intervals))
    before, last = rounds[rounds.index(steady[0]) - 1], steady[-1]
    sent = _answer_bytes(last) - _answer_bytes(before)
    step_of = {event["round"]: event["step"] for event in activities}
    merges = (step_of[last["round"]] - step_of[before["round"]]) / found["merge_steps"]
    return found | {"answer_bits": 8 * sent / merges / parameters}


def _answer_bytes(round_event: Record) -> int:
    return int(round_event["totals"]["bytes_by_kind"].get("fragment", 0))


def table(columns: Mapping[str, Record]) -> str:
    """Return a table in Markdown, with a column for each run's figures."""
    rows = [["", *columns]]
    for key, (title, form) in ROWS.items():
        values = [figures.get(key) for figures in columns.values()]
        if any(value is not None for value in values):
            rows.append([title, *("" if each is None else form.format(each) for each in values)])
    rows.insert(1, ["---", *["--:"] * len(columns)])
    first, *others = (max(map(len, column)) for column in zip(*rows, strict=True))
    line = f"| {{:{first}}} |" + "".join(f" {{:>{width}}} |" for width in others)
    return "\n".join(line.format(*row) for row in rows)
