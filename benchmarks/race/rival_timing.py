"""A rival's times, from a short run between real processes on shaped links.

The first steps have fast links, and the next ones are timed. In a disturbed heat a site is then
killed, and as many steps follow. Steps, links and the site's absence share one scaled clock.

`measure` runs this file in the rival's interpreter. That loads the task once and forks the sites,
as their imports would take more CPU time than their steps.
"""

import ctypes
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import asdict, replace
from multiprocessing.context import ForkProcess
from pathlib import Path

from heats import MTU, SITES, Heat
from rival_sites import KILLED_SITE, LIGHTHOUSE_PORT, Course, ddp_site, lighthouse, torchft_site
from rival_training import Replica, score_in_one_process, use_one_core
from rivals import DILOCO, Lane, Rival
from runs import AWAY_S, Score
from store import RunFailed

from gossamer.testing.namespaces import Hosts, shaped_hosts

TIMED_S = 12.0
TIMED_STEPS_LEAST = 6
STEP_S_LEAST = 0.15  # in which two cores compute the steps of all sites
FAST_MBIT = 1000
FAST_STEPS = 2  # of DDP
LOSS_TOLERANCE = 0.01


def run_sites(course: Course, enter: Callable[[int], None], away_s: float) -> list[Score]:
    """Run the sites, restart them after the kill, and return each one's result.

    Args:
        enter: moves a new process to a site's host.
    """
    is_torchft = course.rival.system == DILOCO
    program = torchft_site if is_torchft else ddp_site
    Replica(course.task, 0)  # loads the modules and files that all sites need
    with ExitStack() as stack:

        def start(site: int, target: Callable[..., None], *more: object) -> ForkProcess:
            def on_host() -> None:
                enter(site)
                target(course, *more)
                os._exit(0)  # the libraries' threads would keep the process

            process = ForkProcess(target=on_host)
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
            return process

        if is_torchft:
            start(0, lighthouse)
        sites = [start(site, program, site, False) for site in range(SITES)]
        if course.kill_step is not None:
            _wait(sites, lambda codes: codes[KILLED_SITE] == -signal.SIGKILL)
            time.sleep(away_s)
            for site in [KILLED_SITE] if is_torchft else range(SITES):
                sites[site].kill()
                sites[site] = start(site, program, site, True)
        _wait(sites, lambda codes: set(codes) == {0})
    return [json.loads((course.folder / f"end-{site}.json").read_text()) for site in range(SITES)]


def _wait(sites: list[ForkProcess], is_done: Callable[[list[int | None]], bool]) -> None:
    while not is_done(codes := [site.exitcode for site in sites]):
        if any(codes):
            raise RunFailed(f"the sites' exit codes are {codes}")
        time.sleep(0.02)


def _enter(hosts: Hosts, site: int) -> None:
    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    with Path("/run/netns", hosts.name(site)).open("rb") as namespace:
        if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), 0):
            raise OSError(ctypes.get_errno(), f"cannot enter {namespace.name}")


def _set_rates(hosts: Hosts, mbit: float) -> None:
    for site in range(SITES):
        hosts.set_rate(site, mbit, mtu=MTU)


def _compared_losses(course: Course, results: list[Score]) -> Score:
    """Return the sites' loss and that of one process; raise if they should agree and do not."""
    losses = {result["loss"] for result in results}
    if len(losses) > 1:
        raise RunFailed(f"the sites ended with different losses: {losses}")
    loss = losses.pop()
    expected = score_in_one_process(course.task, course.rival, 0)["loss"]
    has_lost_steps = course.rival.system == DILOCO and course.kill_step is not None
    if not has_lost_steps and not abs(loss - expected) <= LOSS_TOLERANCE:
        raise RunFailed(f"the sites' loss is {loss}, but that of one process {expected}")
    return {"loss": loss, "loss_of_one_process": expected}


def _timed(lane: Lane, folder: Path) -> Score:
    heat = lane.heat
    is_torchft = lane.rival.system == DILOCO
    fast_steps = lane.rival.period if is_torchft else FAST_STEPS
    timed_steps = max(TIMED_STEPS_LEAST, lane.rival.size if is_torchft else 0)
    first = 2 * fast_steps  # when the sites have settled on the slow links
    last = first + timed_steps
    steps = last + timed_steps if heat.is_disturbed else last
    task = heat.alone().program
    task = replace(task, epochs=(steps + 0.5) * task.batch_size / len(task.data().train))
    clock = lane.calculated().step_s / max(STEP_S_LEAST, TIMED_S / timed_steps)
    mbit = clock * lane.bits_per_s / 1e6
    with shaped_hosts(SITES, mbit=mbit, mtu=MTU) as hosts:

        def after_step(done: int) -> None:
            with (folder / "steps.jsonl").open("a") as file:
                print(json.dumps([done, time.monotonic()]), file=file)
            if done == fast_steps:
                _set_rates(hosts, mbit)

        _set_rates(hosts, FAST_MBIT)
        for site in range(SITES):
            hosts.exempt(site, LIGHTHOUSE_PORT)  # its traffic does not shrink with the model
        course = Course(
            task,
            lane.rival,
            folder,
            addresses=[hosts.address(site) for site in range(SITES)],
            steps_s=[heat.step_s(site) / clock for site in range(SITES)],
            kill_step=last if heat.is_disturbed else None,
            after_step=after_step,
        )
        results = run_sites(course, lambda site: _enter(hosts, site), AWAY_S / clock)
    # torchft repeats a count if its merge fails, and the first one holds.
    done_s = dict(map(json.loads, reversed((folder / "steps.jsonl").read_text().splitlines())))
    final = max(done_s)
    step_s = (done_s[last] - done_s[first]) / timed_steps
    average_s = max(result["ended_s"] for result in results) - done_s[final]
    times = {
        "step_s": step_s,
        "ends_s": average_s if is_torchft else 0,
        "restart_s": max(0, done_s[final] - done_s[last] - (final - last) * step_s),
    }
    scaled = {name: round(clock * seconds, 3) for name, seconds in times.items()}
    return scaled | _compared_losses(course, results)


def measure(lane: Lane, python: str) -> Score:
    """Return the fields of a rival's `Times`, and the short run's losses."""
    folder = Path(tempfile.mkdtemp(prefix="race-"))
    command = [python, __file__, json.dumps(asdict(lane)), str(folder)]
    environment = os.environ | {"OMP_NUM_THREADS": "1", "TORCHFT_USE_OTEL": "false"}
    with (
        (folder / "log").open("w") as log,
        subprocess.Popen(command, env=environment, stdout=log, stderr=log) as process,
    ):
        try:
            if process.wait():
                raise RunFailed(f"a rival's run has failed: see {log.name}")
        finally:
            process.terminate()
    return dict(json.loads((folder / "times.json").read_text()))


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that namespaces are removed
    use_one_core()
    given = json.loads(sys.argv[1])
    lane = Lane(Heat(**given.pop("heat")), Rival(**given.pop("rival")), **given)
    folder = Path(sys.argv[2])
    (folder / "times.json").write_text(json.dumps(_timed(lane, folder)))


if __name__ == "__main__":
    main()
