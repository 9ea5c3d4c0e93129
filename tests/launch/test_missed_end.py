"""A site that is not there when its run ends: its `gossamer start` ends as the run did."""

import json
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from gossamer.cluster.checkpoints.abandoned import write_rollbacks
from gossamer.cluster.coordinator import client
from gossamer.cluster.coordinator.store import Store, peek_state
from gossamer.cluster.model.selection import read_label
from gossamer.core.files.checkpoint_folders import complete
from gossamer.launch.processes import supervisor
from gossamer.launch.processes.programs import Program
from gossamer.launch.sites import places, site_session
from gossamer.launch.sites.site_file import read_site_file
from gossamer.launch.sites.site_programs import prepared_of
from gossamer.runtime.membership.protocol import Rollback
from gossamer.runtime.membership.records import SPOILT
from harnesses.command_line import folder, gossamer
from harnesses.relays import closed_address

pytestmark = pytest.mark.extended

__all__ = ["folder", "gossamer"]

FINISHED = Path(__file__).parents[1] / "releases/stored/b150a6f6/launch-default/coordinator.sqlite"
SITE, WAITED = "run/site-0.json", "out of reach"


@pytest.fixture
def prepare(gossamer: Any, folder: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Return a function that prepares a run with a bucket, whose coordinator never answers."""
    for module, name in (
        (site_session, "ASK_S"),
        (site_session, "LOOK_S"),
        (places, "RENEW_S"),
        (supervisor, "KILLED_S"),
    ):
        monkeypatch.setattr(module, name, 0.02)
    monkeypatch.setattr(places, "ENDED_S", 0)
    monkeypatch.setattr(client, "AWAY_PATIENCE_S", 0.2)
    Path("bucket/coordinator").mkdir(parents=True)
    with closed_address() as address:
        run = f"--bucket={(folder / 'bucket').as_uri()}", f"--coordinator={address}", "--out=run"
        yield lambda *words: gossamer("prepare", *words, *run)


def state_of(ending: str) -> dict[str, Any]:
    state = peek_state(FINISHED)
    assert state is not None
    if ending == "failed":
        state["membership"]["seats"][0] |= {"cause": SPOILT, "reason": "it diverged"}
    elif ending == "reopened":  # as by a stop, a rollback or added rounds
        state["membership"]["phase"] = "gathering"
    return state


def upload(ending: str) -> None:
    Path("bucket/coordinator/state.json").write_text(json.dumps(state_of(ending)))


@pytest.mark.parametrize(("workers", "file"), [("2", SITE), ("2:3", "run/site.json")])
def test_a_late_site_ends_as_the_bucket_says(
    gossamer: Any, prepare: Any, workers: str, file: str
) -> None:
    prepare(f"--workers={workers}")
    for ending, code, fact in (
        ("finished", 0, "too late"),
        ("reopened", 3, WAITED),  # although the site has seen an end before
        ("failed", 3, "it diverged"),
    ):
        upload(ending)
        outcome = gossamer("start", file, "--", "touch", "started")
        assert outcome.code == code and fact in outcome.err, outcome
    assert not Path("started").exists()


@pytest.mark.parametrize("cause", ["another run", "local rollback", "added rounds"])
def test_an_outdated_end_is_not_believed(gossamer: Any, prepare: Any, cause: str) -> None:
    rounds = state_of("finished")["identity"]["rounds"] + (cause == "added rounds")
    prepare("recipe.toml", f"--rounds={rounds}")
    upload("finished")
    if cause == "another run":
        owner = {"schema_version": 1, "run": "other", "coordinator": "0"}
        Path("bucket/owner.json").write_text(json.dumps(owner))
    elif cause == "local rollback":
        Path("out").mkdir()
        with closing(Store(Path("out/coordinator.sqlite"))) as store:
            store.save(1, state_of("reopened"))
    assert WAITED in gossamer("start", SITE, "recipe.toml", "--out=out").error_line


@pytest.mark.parametrize("by_file", [True, False])
def test_a_site_waits_after_a_rollback_on_the_coordinators_machine(
    gossamer: Any, prepare: Any, by_file: bool
) -> None:
    prepare("--workers=2")
    upload("finished")
    start = "start", SITE, "--out=elsewhere", "--", "true"
    assert gossamer(*start).code == 0
    file = read_site_file(Path("run/coordinator.json"))
    file.default_folder.mkdir(parents=True, exist_ok=True)
    with closing(Store(file.default_folder / "coordinator.sqlite")) as store:
        store.save(1, state_of("finished") | {"bucket": "" if by_file else file.bucket})
    run = "run/coordinator.json" if by_file else str(store.path)
    to = f"--to={min(json.loads(gossamer('rollback', run, '--json').out)['rounds'])}"
    later = state_of("finished") | {"saves": 10**6}
    Path("bucket/coordinator/state.json").write_text(json.dumps(later))
    assert "a later state" in gossamer("rollback", run, to).error_line
    upload("finished")
    assert gossamer("rollback", run, to).code == 0
    assert WAITED in gossamer(*start).error_line


def test_a_sites_export_learns_of_a_rollback_from_the_bucket(gossamer: Any, prepare: Any) -> None:
    prepare("--workers=2")
    upload("finished")
    assert gossamer("start", SITE, "--out=out", "--", "true").code == 0
    shutil.copytree(FINISHED.parents[1] / "join/worker-000", "out/worker-000", dirs_exist_ok=True)
    first, *_, last = sorted(complete(Path("out/worker-000")))
    before = gossamer("export", "out", "--out=a", "--json")
    assert before.code == 0 and before.json["round"] == last, before
    back = Rollback(
        generation=1000,
        from_round=last,
        to_round=first,
        workers=(0,),
        skip_data=False,
        skipped_steps=0,
    )
    run_id = read_label(complete(Path("out/worker-000"))[last])["run_id"]
    write_rollbacks(Path("bucket/rollbacks.json"), run_id, [back])
    assert gossamer("export", "out", "--out=b", "--json").json["round"] == first


@pytest.mark.parametrize("failure", ["", "it diverged"])
@pytest.mark.parametrize("then", ["exec sleep 600", "exit 1"])
def test_a_site_that_loads_or_restarts_ends_with_the_run(
    gossamer: Any, prepare: Any, monkeypatch: pytest.MonkeyPatch, then: str, failure: str
) -> None:
    prepare("--workers=2")
    prepared = prepared_of(read_site_file(Path(SITE)))

    async def status(*_: object) -> Mock:
        phase = "ended" if Path("started").exists() else "running"
        return Mock(phase=phase, failure=failure, prepared=prepared, workers=[], events=[])

    monkeypatch.setattr(Program, "command", lambda *_: ["sh", "-c", f"echo >>started; {then}"])
    with monkeypatch.context() as answering:
        answering.setattr(site_session.SiteSession, "_status", status)
        first = gossamer("start", SITE, "--", "true")
    for outcome in first, gossamer("start", SITE, "--", "true"):  # the second has no coordinator
        assert outcome.code == (3 if failure else 0) and (failure or "too late") in outcome.err
    assert Path("started").read_text() == "\n"
