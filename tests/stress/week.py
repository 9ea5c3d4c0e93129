"""A week of a run in minutes, with each of the four systems, handled as the docs tell an operator.

    python tests/stress/week.py --out /tmp/week

Three sites are started one by one, each with its own folder; the last is two ranks under FSDP2.

1. One site makes a wild update. It must be dropped, and nothing else.
2. The sharded site is killed and started again. Its data must go on from its checkpoint.
3. All sites get bad data. Prometheus must fire the shipped alert then, and not before.
4. The run goes back ten rounds, skips that data, and ends with half the learning rate.
5. The page of `gossamer watch` must show all of it in Chromium.

The sites wait at given rounds, so no check depends on the machine's speed. Processes fork from one
that has imported torch. It needs Debian's `prometheus` and `chromium-driver`. Logs and a picture of
each page stay in `--out`.
"""

import argparse
import base64
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))
from harnesses import warm_python
from harnesses.ports import reserve_address
from harnesses.prometheus import prometheus
from stress.report_in_browser import IS_DRAWN, browser, call

ROOT = Path(__file__).resolve().parents[2]
STEPS = 10  # of a round
METHODS: dict[str, dict[str, Any]] = {
    "factored_gossip": {"outer": "auto"},
    "gasloc": {"outer": "auto"},
    "decoupled_diloco": {"outer": "auto", "fragments": 2},
    "local_mixvr-stable": {},
}
SITES = range(3)
WILD, SHARDED = 1, 2
RANKS = [(0, 0), (1, 0), (SHARDED, 0), (SHARDED, 1)]
WILD_ROUND, KILL_ROUND, BAD_ROUND, ALERT_ROUND, BACK_TO, ROUNDS = 12, 16, 34, 40, 30, 50
PATIENCE_S = 180.0
STOPPED = 130  # the exit code

# The columns that the browser has drawn, by figure and by curve.
CURVES = """
return Object.fromEntries([...drawn].filter(([, figure]) => figure).map(([id, figure]) => [
    id.split("-").at(-1),
    Object.fromEntries([...figure.all_models].filter(m => m.data?.round).map(m => [
        m.name.slice(items.source.length),
        Array.from(m.data.round, (round, i) => [round, (m.data.value ?? m.data.text)?.[i]])]))]));
"""


class Week:
    """The processes of one run, and the operator's commands."""

    def __init__(self, method: str, folder: Path, stack: ExitStack) -> None:
        self.method, self.folder, self._stack = method, folder, stack
        self.settings = {"inner_steps": STEPS, **METHODS[method]}
        self.address, self.metrics = reserve_address(), reserve_address()
        self.fired = stack.enter_context(prometheus(self.metrics)).fired
        self.run: dict[str, subprocess.Popen[bytes]] = {}
        self.script: dict[str, Any] = {}
        self.num_failed = 0

    def check(self, holds: object, claim: str) -> None:
        self.num_failed += not holds
        print(f"{self.method}: {'ok' if holds else 'FAILED'}: {claim}", flush=True)

    def wait(self, what: str, is_so: Callable[[], object]) -> None:
        """Wait for something. Raises `TimeoutError`, at once if a process of the run has failed."""
        due_s = time.monotonic() + PATIENCE_S
        while not is_so():
            failed = [name for name, p in self.run.items() if p.poll() not in (None, 0, STOPPED)]
            if failed or time.monotonic() > due_s:
                raise TimeoutError(f"waited in vain for {what}; failed processes: {failed}")
            time.sleep(0.2)

    def start(self, name: str, *command: object, **variables: str) -> subprocess.Popen[bytes]:
        with (self.folder / f"{name}.log").open("a") as log:
            process = subprocess.Popen(
                list(map(str, command)), cwd=self.folder, env=os.environ | variables,
                stdin=subprocess.DEVNULL, stdout=log, stderr=log,
            )  # fmt: skip
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        return process

    def gossamer(self, line: str) -> subprocess.Popen[bytes]:
        words = line.split()
        return self.start(words[0], warm_python.program(), "-m", "gossamer", *words)

    def said(self, name: str) -> str:
        return (self.folder / f"{name}.log").read_text()

    def status(self) -> Any:
        command = [warm_python.program(), "-m", "gossamer", "status", self.address, "--json"]
        return json.loads(subprocess.check_output(command))

    def start_run(self, rate_factor: float) -> None:
        settings = ",".join(f"{key}={value}" for key, value in self.settings.items())
        run = f"--method {self.method}:{settings} --workers {len(SITES)} --rounds {ROUNDS}"
        self.run["coordinator"] = self.gossamer(
            f"coordinator {run} --listen {self.address} --store run.sqlite --metrics "
            f"{self.metrics} --set cluster.keep_checkpoints=20 --set measure.every=2"
        )
        if self.method == "decoupled_diloco":
            self.run["syncer"] = self.gossamer(f"syncer {run} --join {self.address} --out syncer")
        for worker in SITES:
            self.start_site(worker, rate_factor)

    def start_site(self, worker: int, rate_factor: float) -> None:
        host, port = reserve_address().split(":")
        command = [warm_python.program(), ROOT / "tests/harnesses/week_site.py", self.address]
        command += [self.method, json.dumps(self.settings), worker, rate_factor]
        for rank in (rank for site, rank in RANKS if site == worker):
            group = {"RANK": str(rank), "WORLD_SIZE": "2", "MASTER_ADDR": host, "MASTER_PORT": port}
            name = f"site-{worker}-{rank}"
            self.run[name] = self.start(name, *command, **(group if worker == SHARDED else {}))

    def direct(self, **changes: object) -> None:
        """Change the script that the sites follow."""
        self.script |= changes
        (self.folder / "script.new").write_text(json.dumps(self.script))
        (self.folder / "script.new").replace(self.folder / "script.json")

    def starts(self, worker: int, rank: int = 0) -> list[list[Any]]:
        """Return the steps of each process that a rank has had."""
        file, found = self.folder / f"steps-{worker}-{rank}.jsonl", dict[int, list[Any]]()
        for step in map(json.loads, file.read_text().split("\n")[:-1] if file.exists() else ()):
            found.setdefault(step["pid"], []).append(step)
        return list(found.values())

    def train_until(self, rounds: int) -> None:
        self.direct(until_round=rounds)
        folders = [self.folder / f"site-{w}/worker-{w:03d}/round-{rounds:06d}" for w in SITES]
        self.wait(f"round {rounds}", lambda: all(map(Path.exists, folders)))

    def exit_codes(self) -> dict[str, int]:
        self.wait("the end", lambda: None not in [p.poll() for p in self.run.values()])
        return {name: process.returncode for name, process in self.run.items()}


def wild_update(week: Week) -> None:
    week.direct(until_round=0, wild=[WILD, WILD_ROUND * STEPS - 1], bad=[[0] for _ in SITES])
    week.start_run(rate_factor=1.0)
    week.train_until(KILL_ROUND)
    week.wait("the alert of the wild update", lambda: "GossamerUpdateRejected" in week.fired())
    week.check("this run needs up to" in week.said("site-0-0"), "a site says what disk it needs")


def killed_site(week: Week) -> None:
    for process in [week.run.pop(f"site-{SHARDED}-{rank}") for rank in range(2)]:
        process.kill()
    week.wait("the site's loss", lambda: not week.status()["workers"][SHARDED]["alive"])
    week.direct(until_round=KILL_ROUND + 2)  # so that its donor is elsewhere in its data
    week.start_site(SHARDED, rate_factor=1.0)
    week.wait("its return", lambda: week.status()["workers"][SHARDED]["alive"])
    week.train_until(BAD_ROUND)
    for rank in range(2):
        before, after = week.starts(SHARDED, rank)
        last, first = before[-1]["batch"], after[0]["batch"]
        week.check(first == last + 1, f"rank {rank}, killed after batch {last}, reads {first} next")


def bad_data(week: Week) -> None:
    week.check(week.fired() == {"GossamerUpdateRejected"}, f"alerts so far: {week.fired()}")
    firsts = [week.starts(worker)[-1][-1]["batch"] + 1 for worker in SITES]
    week.direct(bad=[[first, first + (ALERT_ROUND - BAD_ROUND) * STEPS] for first in firsts])
    week.train_until(ALERT_ROUND)
    week.wait("the alert of the rising loss", lambda: "GossamerLossRising" in week.fired())
    week.check(True, "Prometheus fires GossamerLossRising on bad data")


def rollback(week: Week) -> None:
    command = week.gossamer(f"rollback run.sqlite --to {BACK_TO} --skip-data")
    week.wait("the rollback's answer", lambda: week.said("rollback"))
    week.direct(until_round=ROUNDS - 2)  # a stop needs a round or two
    if command.wait(PATIENCE_S):
        raise TimeoutError(f"no rollback: {week.said('rollback')}")
    week.exit_codes()
    week.start_run(rate_factor=0.5)
    week.train_until(ROUNDS - 2)
    if "syncer" in week.run:
        week.check("syncer 0 goes back" in week.said("coordinator"), "the syncer goes back too")
    for worker, rank in RANKS:
        *_, before, after = week.starts(worker, rank)
        last, first = before[-1], after[0]
        week.check(
            BACK_TO <= first["round"] < ALERT_ROUND
            and first["batch"] == last["batch"] + 1
            and all(step["rate"] == last["rate"] / 2 and not step["bad"] for step in after),
            f"site {worker}, rank {rank} goes on: "
            + ", ".join(f"{key} {last[key]} -> {first[key]}" for key in ("round", "batch", "rate")),
        )


def read_page(week: Week) -> tuple[str, Any]:
    """Return the text and the curves of the live page, and save its picture."""
    week.gossamer(f"watch {week.address}")
    week.wait("the page", lambda: "http://" in week.said("watch"))
    with browser(1200, dark=False) as session:

        def run(script: str) -> Any:
            return call(f"{session}/execute/sync", script=script, args=[])

        url = next(word for word in week.said("watch").split() if word.startswith("http://"))
        call(f"{session}/url", url=url)
        week.wait("its figures", lambda: run(IS_DRAWN))
        picture = base64.b64decode(call(f"{session}/screenshot", "GET"))
        (week.folder / "page.png").write_bytes(picture)
        console = call(f"{session}/se/log", type="browser")
        errors = [line["message"] for line in console if line["level"] == "SEVERE"]
        week.check(not errors, f"errors of the page: {errors}")
        return run("return document.body.innerText"), run(CURVES)


def one_page(week: Week) -> None:
    text, figures = read_page(week)
    losses = figures["loss"]
    for mark, fact in {
        "update rejected": f"worker {WILD}",
        "site lost": f"worker {SHARDED}",
        "rollback": f"round {BACK_TO}",
        "settings changed": "lr",
    }.items():
        lines = [" ".join(line.split()) for _, line in losses.get(mark, ())]
        is_shown = lines and all(fact in line and line in text for line in lines)
        week.check(is_shown, f"the page lists and marks {lines or mark}")
    kept, abandoned = dict(losses["worker 0"]), dict(losses["abandoned worker 0"])
    week.check(set(range(1, ALERT_ROUND)) <= kept.keys(), "it has the loss from the first round on")
    spike, highest = max(abandoned.values()), max(kept[r] for r in kept if r >= WILD_ROUND)
    week.check(spike > 3 * highest, f"loss {spike:.3f} when abandoned, else up to {highest:.3f}")
    held_out = [loss for _, loss in figures["eval_loss"]["all sites"]]
    week.check(held_out[-1] < held_out[0], f"held-out loss {held_out[0]:.3f} to {held_out[-1]:.3f}")
    rates = dict(figures["learning_rate"]["worker 0"])
    week.check(rates[ALERT_ROUND] == rates[KILL_ROUND] / 2, "its learning rate falls to half")


def end(week: Week) -> None:
    week.direct(until_round=ROUNDS + 1)
    codes = week.exit_codes()
    week.check(not any(codes.values()), f"exit codes {list(codes.values())}")
    models = [file.read_bytes() for file in week.folder.glob("site-*/*/model/*.safetensors")]
    week.check(len(models) == len(SITES) and len(set(models)) == 1, "all sites save one model")


def play(method: str, folder: Path) -> int:
    """Return the number of failed checks."""
    folder.mkdir()
    with ExitStack() as stack:
        week = Week(method, folder, stack)
        try:
            for event in (wild_update, killed_site, bad_data, rollback, one_page, end):
                event(week)
        except TimeoutError as error:
            week.check(False, f"{error}; see {folder}")
    return week.num_failed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, required=True, help="a new folder, with a short path")
    parser.add_argument("--methods", nargs="+", choices=METHODS, default=list(METHODS))
    options = parser.parse_args()
    if not all(map(shutil.which, ("prometheus", "chromedriver"))):
        sys.exit("needs prometheus and chromedriver: apt-get install prometheus chromium-driver")
    out = options.out.resolve()
    if out.exists():
        sys.exit(f"--out: {out} exists; give a new folder")
    out.mkdir(parents=True)
    warm_python.install(out)
    os.environ[warm_python.FOLDER] = str(out)
    command = [sys.executable, warm_python.__file__, out, "--serve"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server:
        assert server.stdout is not None and server.stdout.readline()
        num_failed = sum(play(method, out / method) for method in options.methods)
    sys.exit(f"{num_failed} checks have failed" if num_failed else 0)


if __name__ == "__main__":
    main()
