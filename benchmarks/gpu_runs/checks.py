"""The checks: ordinary CUDA programs at two sites, each judged against itself alone."""

import hashlib
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from functools import partial

from safetensors import deserialize

from gpu_runs.programs.variants import VARIANTS
from gpu_runs.runner import Job, Record, Run, Runner

SITES = 2
FALL_LEAST = 0.8  # of the fall of the held-out loss alone
WAITS_MAX = 0.25  # for the device, in each step; a round's end and a merge may wait
_TRAINER = (
    *("trainer.py", "--shape=tiny", "--steps=300", "--batch=8", "--length=32", "--accumulation=2"),
    *("--learning-rate=3e-3", "--pace=0.03", "--evaluate", "--digests"),
)
CHECKS = {
    **{variant: Job(["cuda_loop.py", variant], SITES) for variant in VARIANTS},
    "adapters": Job([*_TRAINER, "--lora=16"], SITES, ["--attach"]),
    "kill": Job([*_TRAINER, "--kill"], SITES, ["--attach"], restarts=1),
}


def check_all(runner: Runner, names: Sequence[str], *, jobs: int) -> bool:
    """Run checks side by side, and print each verdict. Return whether all have passed."""
    # Trainers take longest to start.
    ordered = sorted(names, key=lambda name: name in VARIANTS)
    with ThreadPoolExecutor(jobs) as pool:
        passed = list(pool.map(partial(_check, runner), ordered))
    if names:
        print(f"{sum(passed)} of {len(passed)} checks have passed", flush=True)
    return all(passed)


def _check(runner: Runner, name: str) -> bool:
    job = CHECKS[name]
    with ExitStack() as stack, ThreadPoolExecutor(2 if runner.device == "cuda" else 1) as pool:
        runs = [runner.run(f"{name}-alone", replace(job, sites=0)), runner.run(name, job)]
        found = verdict_of(name, *pool.map(stack.enter_context, runs))
    faults = found["faults"]
    runner.keep(name, found)
    details = [f"{found['seconds']:.0f} s", f"{found['merges']} merges"]
    if "loss" in found:
        details.append(
            "loss {first_loss:.2f} to {loss:.3f}, alone {loss_alone:.3f}".format(**found)
        )
        details.append(f"{found['more_device_mb']:+.0f} MB on the device")
    verdict = f"{name}: {'FAILED' if faults else 'passed'} ({'; '.join(details)})"
    print("\n  ".join([verdict, *faults]), flush=True)
    return not faults


def verdict_of(name: str, alone: Run, together: Run) -> Record:
    """Return a check's figures, and its "faults" in words."""
    found = _figures(alone, together)
    return found | {"faults": list(_faults(name, alone, together, found))}


def _figures(alone: Run, together: Run) -> Record:
    events = together.records("run/syncer-*/metrics.jsonl")
    merges = [event.get("totals", {}).get("records", {}).get("merged_steps") for event in events]
    found = {
        "seconds": together.ended_s - together.began_s,
        "merges": round(max((each["count"] for each in merges if each), default=0)),
    }
    if alone.marks("result") and together.marks("result"):
        peak_gb = together.marks("trained")[0]["device_gb"] or 0
        found |= {
            "first_loss": alone.marks("start")[0]["first_loss"],
            "loss_alone": alone.marks("result")[0]["loss"],
            "loss": together.marks("result")[0]["loss"],
            "more_device_mb": 1000 * (peak_gb - (alone.marks("trained")[0]["device_gb"] or 0)),
        }
    return found


def _faults(name: str, alone: Run, together: Run, found: Record) -> Iterator[str]:
    """Yield what is wrong with the run of two sites."""
    if failure := alone.failure():
        yield f"the program fails alone too: {failure}"
    if failure := together.failure():
        yield f"the run has failed: {failure}"
    if alone.failure() or together.failure():
        return
    if "Traceback (most recent call last)" in together.output():
        yield "a log has a traceback"
    if not found["merges"]:
        yield "nothing was merged"
    fall, fall_alone = (found["first_loss"] - found[key] for key in ("loss", "loss_alone"))
    if not fall >= FALL_LEAST * fall_alone > 0:
        yield f"the loss has fallen by {fall:.3f}, and alone by {fall_alone:.3f}"
    results = [mark for site in range(SITES) for mark in together.marks("result", site)]
    if len(results) < SITES or any(each["digests"] != results[0]["digests"] for each in results):
        yield "the sites have not ended with equal weights"
    if not set(results[0]["digests"]) <= _saved_digests(together):
        yield "model/ does not hold the sites' weights"
    if results[0].get("waits", 0) > WAITS_MAX * len(together.marks("step")):
        yield f"Gossamer has made the loop wait for the device {results[0]['waits']} times"
    if name == "kill":
        _, *later_lives = together.marks("start", 1)
        if not later_lives or together.marks("step", 1)[-1]["clock_s"] < later_lives[0]["clock_s"]:
            yield "the killed site has not trained again"


def _saved_digests(run: Run) -> set[str]:
    files = run.folder.glob("run/model/**/*.safetensors")
    tensors = (tensor for file in files for _, tensor in deserialize(file.read_bytes()))
    return {hashlib.sha256(tensor["data"]).hexdigest() for tensor in tensors}
