"""Learners of real processes that come and go, and the accounts of every token."""

import asyncio
import statistics
from collections.abc import Iterable
from itertools import pairwise
from typing import Any

from gossamer.cluster.coordinator.client import Client
from harnesses.processes import Cluster, Event, Process

LEARNERS, NEWCOMERS, LEAVING = 4, 5, 3
RUN: dict[str, Any] = {
    "method": "decoupled_diloco",
    "hyperparameters": {"inner_steps": 4, "fragments": 2, "due_steps": 2},
    "workers": LEARNERS,
    "rounds": 100_000,  # it is stopped
    "step_time_s": 0.25,
    "deadline_s": 30.0,
    "keepalive_s": 20.0,  # longer than the newcomer stands still, or it waits for another donor
    "checkpoint_every": 0,
}


def newest(process: Process, kind: str) -> Event:
    process.wait(kind)
    return process.find(kind)[-1]


def goes_on(processes: Iterable[Process], rounds: int = 2) -> None:
    """Each passes so many more boundaries than it has."""
    for process, done in [(it, newest(it, "boundary")["round"]) for it in processes]:
        process.wait("boundary", round=done + rounds)


def has_merged(syncer: Process, learner: int, after: int) -> None:
    """In each fragment the learner is in a merge of a later version than `after`."""
    syncer.wait_until(
        f"merge with learner {learner}",
        lambda process: (
            all(
                row[learner : learner + 1] > [after]  # a newcomer has no column at first
                for e in process.find("durable")[-1:]
                for row in e["merged_in"]
            )
            and process.find("durable")
        ),
    )


def drain(run: Cluster, worker: int | None) -> None:
    """Let a worker leave gracefully, or all end, as `gossamer drain` and `gossamer stop` do."""

    async def ask() -> None:
        client = Client(run.address)
        try:
            await client.drain(worker)
        finally:
            await client.close()

    asyncio.run(ask())


def come_and_go(
    run: Cluster, joining: int = NEWCOMERS, num_leaving: int = LEAVING
) -> dict[str, Any]:
    """Let learners join the run of `RUN` and some of all leave it, and stop it; what was seen.

    One newcomer stands still while its state comes, until the others have gone on without it.
    """
    run.start_all()
    syncer, planned = run.syncers[0], list(run.workers.values())
    for learner in range(len(planned)):
        has_merged(syncer, learner, 0)
    before = len(syncer.find("durable"))
    hold = {0: [("received:join", None)]}
    newcomers = [
        run.start(100 + index, worker=None, hold=hold.get(index, [])) for index in range(joining)
    ]
    newcomers[0].wait("held")
    goes_on(planned)
    syncer.wait("durable", count=len(syncer.find("durable")) + 2)
    newcomers[0].go()
    for process in newcomers:
        process.wait("boundary")
    places = {int(newest(it, "position")["worker"]): it for it in newcomers}
    for place in places:
        has_merged(syncer, place, 0)
    everybody = {**dict(enumerate(planned)), **places}
    leaving = [1, *sorted(places)[: num_leaving - 1]]
    for place in leaving:
        drain(run, place)
    for place in leaving:
        assert "shut down" in everybody[place].wait("error")["message"]
    goes_on([process for place, process in everybody.items() if place not in leaving])
    drain(run, None)
    for process in (*everybody.values(), syncer):
        process.wait_until("end", lambda it: it.ended)
    times = [event["at"] for event in syncer.find("durable")]
    pauses = [after - earlier for earlier, after in pairwise(times)]
    return {
        "joined": sorted(places),
        "left": leaving,
        "merges": len(times),
        "pause_s_median": [
            round(statistics.median(p), 3) for p in (pauses[:before], pauses[before:])
        ],
        "pause_s_max": [round(max(p), 3) for p in (pauses[:before], pauses[before:])],
        **account(syncer, everybody.values()),
    }


def account(syncer: Process, learners: Iterable[Process]) -> dict[str, int]:
    """Return what became of all tokens, each counted once for every fragment.

    Those of a merge that its learner had not heard of are in `merged` and in `left_over`; `unheard`
    says how many. So trained = merged + discarded + left_over - unheard.
    """
    versions: dict[tuple[int, int], tuple[int, int]] = {}  # by fragment, learner: newest merge
    merged = 0
    for state in syncer.find("durable"):
        for fragment, rows in enumerate(
            zip(state["merged_in"], state["merged_tokens"], strict=True)
        ):
            for learner, (version, tokens) in enumerate(zip(*rows, strict=True)):
                if version > versions.get((fragment, learner), (0, 0))[0]:
                    versions[fragment, learner] = version, tokens
                    merged += tokens
    trained = discarded = left = unheard = 0
    for process in learners:
        totals, position = newest(process, "boundary"), newest(process, "position")
        trained += totals["samples"] * len(position["versions"])
        records = totals["records"].get("discarded_tokens", {"count": 0, "mean": 0.0})
        discarded += round(records["count"] * records["mean"])
        left += sum(position["tokens"])
        for fragment, heard in enumerate(position["versions"]):
            version, tokens = versions.get((fragment, position["worker"]), (0, 0))
            unheard += tokens if version > heard else 0
    return {
        "trained": trained, "merged": merged, "discarded": discarded, "left_over": left,
        "unheard": unheard,
    }  # fmt: skip
