"""Events of cluster runs, as people read them."""

import pytest

from gossamer.cli.processes import event_sink
from gossamer.cluster.process.syncers.user_syncer import UserSyncerJob
from gossamer.methods import DecoupledDiLoCo
from gossamer.report.event_lines import event_line
from gossamer.runtime.membership.protocol import Entry, Loss
from gossamer.runtime.membership.records import MemberRecord, check_vacant
from gossamer.runtime.membership.spec import EventRefused, RunSpec, SharedSettings
from gossamer.training.settings import Training


@pytest.mark.parametrize(
    ("start", "said"),
    [
        ("seed", "worker 1 begins at round 4 with the initial parameters"),
        ("checkpoint", "worker 1 resumes from its checkpoint of round 4"),
        ("donor", "worker 1 joins after round 4 and catches up with worker 2"),
        ("wait", "worker 1 waits for its turn"),
        ("over", "worker 1 came after the last round"),
    ],
)
def test_each_way_into_a_run_is_a_sentence(start: str, said: str) -> None:
    entry = Entry(
        worker=1, incarnation=1, start=start, round=4, donor=2 if start == "donor" else None
    )
    assert event_line("entry", entry.model_dump(mode="json")) == said


def test_a_syncer_goes_on_from_a_merge_and_not_from_a_round() -> None:
    entry = Entry(worker=2, incarnation=1, start="checkpoint", round=374).model_dump(mode="json")
    told = event_line("entry", entry, name=lambda place: "syncer 0")
    assert told == "syncer 0 resumes from its checkpoint of merge 374"


def test_a_change_names_the_site_that_has_made_it() -> None:
    change = {"round": 3, "changes": {"optimizer.lr": [2, 1]}, "worker": 7}
    assert "worker 7" in event_line("settings_changed", change)


def test_losses_say_when_and_why() -> None:
    loss = Loss(worker=1, incarnation=1, cause="hang", reason="nothing heard for 6 s", round=19)
    told = event_line("lost", loss.model_dump(mode="json"))
    assert told == "worker 1 is lost in round 20: nothing heard for 6 s"
    left = loss.model_copy(update={"cause": "stopped", "reason": "by its user", "round": -1})
    assert event_line("lost", left.model_dump(mode="json")) == "worker 1 has left: by its user"


def test_an_event_without_a_sentence_shows_its_fields() -> None:
    assert event_line("measured", {"at": 3, "time_s": 1.25}) == "measured: at 3, time_s 1.25"
    assert event_line("warning", {"message": "full disk"}) == "warning: full disk"


def test_a_syncer_tells_how_much_it_has_sent() -> None:
    figures = {"time_s": 0.0, "bytes_sent": 1_973_609}
    assert event_line("stopped", figures) == "stopped: 1.97 MB sent"


@pytest.mark.parametrize(("peer_id", "name"), [(1, "worker 1"), (3, "syncer 1"), (4, "worker 4")])
def test_a_peer_is_named_by_its_role_and_index(
    peer_id: int, name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    plan = RunSpec(2, 5, SharedSettings(), 2)
    record = MemberRecord(peer_id, plan.role_of(peer_id))
    with pytest.raises(EventRefused, match=name):
        check_vacant(record, record.last_report_s, plan)
    job = UserSyncerJob(DecoupledDiLoCo(syncers=2), Training(workers=2), SharedSettings())
    for kind in "lost", "without a sentence":
        event_sink(job, tied=False)(kind, {"worker": peer_id})
        assert name in capsys.readouterr().err
