"""The coordinator's sums of goodput, over deaths, restarts and stops."""

import json

from gossamer.runtime.performance.goodput import Accounts, Effort, SiteTime

SYNCERS = range(2, 3)


def report(accounts: Accounts, worker: int, time_s: int, now_s: float, process: str = "a") -> None:
    """Of a process that trains all the time, in rounds of 10 s."""
    rounds = time_s // 10
    effort = Effort(
        process=process, time_s=time_s, useful_s=time_s, settled_s=10 * rounds, rounds=rounds,
        round_s=10,
    )  # fmt: skip
    accounts.note(worker, effort, now_s, is_founder=worker < 2)


def after_25_s() -> Accounts:
    accounts = Accounts(SYNCERS)
    for worker in range(2):
        report(accounts, worker, 25, 1025)
    return accounts


def test_a_crash_loses_its_round_and_the_time_dead_counts() -> None:
    accounts = after_25_s()
    accounts.end(1, "crash")
    report(accounts, 0, 50, 1050)
    assert accounts.of(1).goodput == 20 / 50
    report(accounts, 1, 40, 1100, "b")
    assert accounts.of(1).goodput == 60 / 100
    assert accounts.before(1) == SiteTime(useful_s=20, time_s=60)


def test_an_early_end_counts_and_the_time_before_joining_or_after_a_drain_does_not() -> None:
    accounts = after_25_s()
    accounts.end(0, "finished")
    accounts.end(1, "drained")
    report(accounts, 3, 80, 1100)
    assert [accounts.of(worker).goodput for worker in (0, 1, 3)] == [0.25, 1.0, 1.0]


def test_the_clock_covers_an_outage_of_the_coordinator_and_not_a_stop() -> None:
    saved = json.loads(json.dumps(after_25_s().dump()))
    for process, expected_s in (("a", 60), ("b", 85)):
        accounts = Accounts(SYNCERS)
        accounts.load(saved)
        report(accounts, 0, 60, 1e6, process)
        assert accounts.of(0) == SiteTime(useful_s=expected_s, time_s=expected_s)


def test_rounds_after_the_checkpoint_that_a_run_goes_back_to_are_lost_once() -> None:
    accounts = after_25_s()
    for worker in range(2):
        accounts.end(worker, "crash")
        accounts.go_back(1)
    assert accounts.total().goodput == 10 / 25


def test_a_rollback_takes_no_more_time_than_the_lost_rounds_had() -> None:
    accounts = Accounts(SYNCERS)

    def note(peer_id: int, useful_s: float, rounds: int, round_s: float) -> None:
        times = {"time_s": abs(useful_s), "useful_s": useful_s, "settled_s": useful_s}
        effort = Effort(process="a", rounds=rounds, round_s=round_s, **times)
        accounts.note(peer_id, effort, 0.0, is_founder=peer_id == 0)

    note(0, 108.0, 100, 9.0)  # rounds of 1 s, and a slow last one
    note(3, 0.0, 80, 0.0)  # a newcomer
    note(3, 20.0, 100, 1.0)
    note(SYNCERS[0], -32.0, 0, 0.0)  # a quarter is discarded
    accounts.go_back(8)
    assert [accounts.of(peer_id).useful_s for peer_id in (0, 3, SYNCERS[0])] == [8, 0, -2]


def test_a_sites_journal_counts_once_and_only_for_unknown_processes() -> None:
    accounts = after_25_s()
    report(accounts, 1, 25, 1050, "b")
    for worker in (0, 0, 1):
        accounts.restore(worker, SiteTime(useful_s=15, time_s=75))
    assert accounts.of(0) == SiteTime(useful_s=40, time_s=100)
    assert accounts.of(1) == SiteTime(useful_s=50, time_s=50)
