"""Sites' names, and what consoles say while something is wrong. No time passes."""

from typing import Any

import pytest
from test_membership import Rig

from gossamer.cli.control import _index_of, _print_status
from gossamer.cluster.progress_lines import ProgressLines, ProgressPoint
from gossamer.cluster.site_name import NAME_VARIABLE, give_name, site_name
from gossamer.errors import ConfigError
from gossamer.report.site_tables import site_rows
from gossamer.runtime.membership.persistence import rebuild
from gossamer.runtime.membership.protocol import Busy, JoinRequest, Trouble
from gossamer.runtime.membership.stops import drain
from gossamer.runtime.membership.troubles import TroubleWatch
from gossamer.runtime.membership.views import note_of, status_of, view_of


class Watched(Rig):
    """Two named sites that have trained for a while, at one step in `step_s` seconds."""

    def __init__(self, step_s: int = 1) -> None:
        super().__init__(2, deadline_s=120.0)
        self.watch = TroubleWatch({})
        for action in (self.enter, self.step):
            action(0)
            action(1)
        for step in range(1, 4):
            self.after(step_s, step=step, gpus="8 x H100")

    def request(self, worker: int | None, *args: Any) -> JoinRequest:
        return super().request(worker, *args).model_copy(update={"machine": f"gpu-{worker}"})

    def after(self, seconds: int, **of_second: Any) -> list[tuple[str, float]]:
        """Return the troubles after a time in which worker 1, if it runs, reports these fields."""
        for _ in range(seconds):
            self.now += 1
            self.report(0)
            if self.running[1]:
                self.report(1, **of_second)
            self.members.tick(self.now)
            self.watch.look(self.members, note_of(self.members), self.now)
        return [(trouble.text, trouble.age_s) for trouble in self.watch.troubles(self.now)]

    def row(self) -> list[str]:
        status = status_of(self.members, self.now, (), self.watch.troubles(self.now))
        return site_rows(status.model_dump(mode="json"))[1]


def test_a_sleeping_site_is_silent_and_then_lost_until_it_is_drained() -> None:
    run = Watched(step_s=2)
    assert run.row()[:5] == ["gpu-1", "worker 1", "running", "8 x H100", "2.00 s/step"]
    run.hang(1)
    assert run.after(4) == []
    assert run.after(4) == [("worker 1 (gpu-1) is silent", 8)]
    assert run.row()[2:5] == ["silent", "8 x H100", "-"]
    assert run.after(192) == [("worker 1 (gpu-1) is lost, and the others train on", 200)]
    drain(run.members, _index_of("gpu-1", status_of(run.members, run.now)))
    assert run.after(1) == [] and run.row()[2] == "retired"


def test_the_speed_of_a_program_is_that_of_its_own_steps() -> None:
    run = Watched()
    for steps in range(4, 8):
        run.after(1, step=10 * steps, steps_here=steps)
    assert run.row()[4] == "1.0 steps/s"


def test_the_speeds_of_all_sites_have_one_unit() -> None:
    status = status_of(Watched().members, 0).model_dump(mode="json")
    for row, steps_per_s in zip(status["workers"], [0.8, 1.25], strict=True):
        row["steps_per_s"] = steps_per_s
    assert [row[4] for row in site_rows(status)] == ["1.25 s/step", "0.80 s/step"]


def test_a_name_stays_text(capsys: pytest.CaptureFixture[str]) -> None:
    run = Watched()
    run.members.seats[1].machine = "[/b]:smile:\x1b[2J"
    run.kill(1)
    run.after(1)
    status = status_of(run.members, run.now, (), run.watch.troubles(run.now))
    _print_status(status.model_dump(mode="json"))
    assert capsys.readouterr().out.count(r"[/b]:smile:\x1b[2J") == 2  # the heading and the table


def test_a_hang_keeps_its_time_through_the_eviction() -> None:
    run = Watched()
    assert run.after(11, advance=0) == [("worker 1 (gpu-1) makes no progress", 11)]
    assert run.after(189, advance=0) == [("worker 1 (gpu-1) is lost, and the others train on", 200)]


def test_long_steps_waits_and_declared_work_are_no_hang() -> None:
    assert Watched(step_s=20).after(60, advance=0) == []
    assert Watched().after(60, advance=0, waiting=True) == []
    busy = Busy(number=1, reason="evaluation", at_most_s=200.0)
    assert Watched().after(60, advance=0, busy=busy) == []  # as nobody waits for it
    ((text, _),) = Watched().after(150, advance=0, busy=busy)
    assert text == "worker 1 (gpu-1) is busy with evaluation, for at most 200 s"


def test_a_broken_link_is_a_trouble_while_it_lasts() -> None:
    run = Watched()
    assert run.after(9, unreached=(0,)) == [("worker 1 (gpu-1) cannot reach worker 0 (gpu-0)", 8)]
    assert run.after(1) == []


def test_a_coordinator_that_has_slept_blames_no_site() -> None:
    run = Watched()
    run.now += 30
    run.watch.look(run.members, "", run.now)
    assert run.watch.troubles(run.now) == ()


def test_a_lost_site_keeps_its_name_with_or_without_the_store() -> None:
    run = Watched()
    run.kill(1)
    assert rebuild(run.plan, view_of(run.members), now_s=0.0).seats[1].machine == "gpu-1"
    run.restart()
    assert run.row()[:3] == ["gpu-1", "worker 1", "lost"]


def test_a_resumed_run_calls_no_site_lost_until_it_trains_without_that() -> None:
    run = Watched()
    for worker in range(2):
        run.kill(worker)
    run.restart()
    run.watch = TroubleWatch({})
    for _ in range(60):
        run.now += 1
        run.members.tick(run.now)
        run.watch.look(run.members, note_of(run.members), run.now)
        assert [trouble.kind for trouble in run.watch.troubles(run.now)] == ["waiting"]

    run = Watched()
    run.kill(1)
    run.restart()
    run.watch = TroubleWatch({1: run.now - 100})
    assert run.after(1) == [("worker 1 (gpu-1) is lost, and the others train on", 101)]


def test_a_run_that_stands_still_repeats_its_trouble_and_shows_the_end_of_it() -> None:
    lines, position = ProgressLines(), ProgressPoint(3, 10, 90, 0.3, None, None)
    shown = {}
    for now_s in range(200):
        lasts = 20 <= now_s < 70
        troubles = [Trouble(kind="lost", text="it is lost", age_s=now_s - 20)] if lasts else []
        if line := lines.due(position, now_s, troubles):
            shown[now_s] = "it is lost, since " in line
    assert shown == {5: False, 22: True, 52: True, 70: False}


@pytest.mark.parametrize("name", ["", "3", "-1", " a", "a\x1b[2J", "a\nb", "a" * 65])
def test_a_bad_name_is_refused_in_one_line(name: str) -> None:
    with pytest.raises(ConfigError, match="--name") as refusal:
        give_name(name)
    assert str(refusal.value).isprintable()


def test_a_host_name_of_digits_is_no_index(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(NAME_VARIABLE, "")
    monkeypatch.setattr("socket.gethostname", lambda: "1")
    assert site_name() == "host-1"
    give_name("Zürich 2")
    assert site_name() == "Zürich 2"
