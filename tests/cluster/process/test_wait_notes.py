"""A process says whom it waits for."""

from gossamer.cluster.process.reports.peer_logs import WaitLog
from gossamer.runtime.membership.protocol import Peer

SLOW = [Peer(worker=1, role="worker", address="10.0.0.1:1", incarnation=1, phase="running")]


def test_a_slow_peer_is_named_within_a_deadline_and_once() -> None:
    notes = WaitLog("worker", deadline_s=8.0)
    said = [(now, line) for now in range(40) for line in notes.due(SLOW, now // 20, now)]
    ((now, line),) = said
    assert now < 8 and line.startswith("this worker waits for worker 1, which has sent nothing")


def test_short_waits_and_waits_beside_training_are_not_told() -> None:
    notes = WaitLog("worker", deadline_s=8.0)
    assert not any(notes.due(SLOW, now // 3, now) for now in range(40))
    assert not any(notes.due(SLOW, None, now) for now in range(40, 80))
