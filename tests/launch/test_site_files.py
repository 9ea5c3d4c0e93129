"""`gossamer prepare` writes site files, and `gossamer start` refuses those that it cannot use."""

import json
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from gossamer.cluster.net import certs
from gossamer.core.files.checkpoint_folders import FolderLock
from gossamer.core.fingerprint import fingerprint
from gossamer.launch.sites.site_file import read_site_file
from gossamer.launch.sites.site_programs import SiteOptions, SitePrograms
from harnesses.command_line import folder, gossamer

__all__ = ["folder", "gossamer"]
pytestmark = pytest.mark.usefixtures("folder")

AGAIN = ("prepare", "--out", "run")
NEW = (*AGAIN, "--coordinator", "127.0.0.1:1", "--workers", "2", "--rounds", "3")
AT_SITES = "decoupled_diloco:syncers=2,syncers_divide=learners"
APART = (*AGAIN, "--coordinator", "first.invalid:1", "--workers", "3")
SITE = Path("run/site-1.json")


def syncers_by_file() -> dict[str, tuple[int, ...]]:
    return {path.stem: read_site_file(path).syncers for path in Path("run").glob("*.json")}


def contents() -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path("run").rglob("*.*")}


@pytest.mark.parametrize(
    ("method", "holders"),
    [
        ("gasloc", ["coordinator", "worker-0", "worker-1"]),
        ("decoupled_diloco", ["coordinator syncer-0", "worker-0", "worker-1"]),
        (AT_SITES, ["coordinator", "syncer-0 worker-0", "syncer-1 worker-1"]),
        ("recommended:syncers_at=sites", ["coordinator", "syncer-0 worker-0", "worker-1"]),
    ],
)
def test_a_file_is_private_and_has_only_its_own_keys(
    gossamer: Any, method: str, holders: list[str]
) -> None:
    assert gossamer(*NEW, "--method", method).code == 0
    keys = {p.name[:-8]: p.read_text().split("\n")[2] for p in Path("run/certs").glob("*-key.pem")}
    assert "ca" in keys
    for path, own in zip(sorted(Path("run").glob("*.json")), holders, strict=True):
        assert path.stat().st_mode & 0o777 == 0o600
        assert sorted(name for name in keys if keys[name] in path.read_text()) == own.split()


def test_the_nodes_of_a_site_have_one_syncer_and_one_outcome(gossamer: Any) -> None:
    gossamer(*NEW, "--method", AT_SITES)
    first, second = (
        SitePrograms(SITE, read_site_file(SITE), SiteOptions(words=("true",), node_rank=rank))
        for rank in range(2)
    )
    assert [*first.by_name(), *second.by_name()] == ["worker 1", "syncer 1", "worker 1"]
    assert first.by_name()["worker 1"].outcome == second.by_name()["worker 1"].outcome
    assert first.own_folder != second.own_folder  # each is locked
    assert "--node-rank" in gossamer("start", "run/coordinator.json", "--node-rank=1").error_line


def test_preparing_again_loses_nothing(gossamer: Any) -> None:
    gossamer(*NEW, "--method", "diloco", "--set", "seed=3")
    before = contents()
    assert gossamer(*NEW, "--method", "diloco").code == 0
    for wrong in ("--method=gasloc", "--revoke=7", "--coordinator=0.0.0.0:1", "recipe.toml"):
        assert gossamer(*AGAIN, wrong).code == 2
    assert contents() == before
    assert gossamer(*AGAIN, "--rounds", "9", "--json").json["files"] == ["coordinator.json"]
    settings = read_site_file(Path("run/coordinator.json")).settings
    assert settings and (settings.rounds, settings.changes) == (9, ("seed=3",))
    Path("run/certs/ca-key.pem").unlink()
    assert "ca-key.pem" in gossamer(*NEW, "--method", "diloco").error_line


@pytest.mark.parametrize(
    ("work", "site", "stops"),
    [
        ("--method=gasloc", 2, False),
        ("recipe.toml", 2, False),
        ("--method=local_sgd", 2, True),
        ("--method=decoupled_diloco", 3, False),
    ],
)
def test_a_further_site_gets_a_file(gossamer: Any, work: str, site: int, stops: bool) -> None:
    gossamer(*NEW, work)
    for index in site, site + 1:
        out = gossamer(*AGAIN, "--add-site").out
        assert f"start site-{index}.json" in out and ("restarts" in out) == stops
        assert read_site_file(Path(f"run/site-{index}.json")).worker == index


def test_a_run_with_a_syncer_is_prepared_for_other_workers(gossamer: Any) -> None:
    gossamer(*NEW)
    gossamer(*AGAIN, "--add-site")
    for workers in 3, 1:
        assert "restarts" in gossamer(*AGAIN, "--workers", str(workers)).out
        assert read_site_file(Path(f"run/site-{workers - 1}.json")).worker == workers - 1


def test_a_range_of_workers_gets_one_file(gossamer: Any) -> None:
    line = (*NEW, "--method=decoupled_diloco:syncers=1", "--workers=2:4", "--bucket=s3://b/run")
    assert gossamer(*line, "--json").json["files"] == ["coordinator.json", "site.json"]
    old = read_site_file(Path("run/site.json"))
    assert list(old.places) == [0, 1, 3, 4]
    assert not {"ca-key.pem", "coordinator-key.pem", "syncer-0-key.pem"} & set(old.certificates)
    assert sorted(old.at(3).certificates) == ["ca.pem", "worker-3-key.pem", "worker-3.pem"]
    assert "--workers 2:5" in gossamer(*AGAIN, "--add-site").error_line
    assert "site.json" in gossamer(*AGAIN, "--revoke=1").error_line
    assert gossamer(*AGAIN, "--workers=2:3", "--revoke=run/site.json").code == 0
    coordinator = read_site_file(Path("run/coordinator.json"))
    revoked = json.loads(coordinator.certificates["revoked.json"])["editions"]
    assert {f"{name}-key.pem" for name in revoked} == {n for n in old.certificates if "key" in n}
    assert coordinator.bucket == old.at(3).bucket == "s3://b/run"


@pytest.mark.parametrize(
    ("options", "fact"),
    [
        ("--workers=3:2", "2:8"),
        ("--workers=2:", "2:8"),
        ("--workers=2:99999", "max_workers"),
        (f"--workers=2:4 --method={AT_SITES}", "cannot grow"),
        ("--bucket=folder", "s3://"),
        ("--bucket=sftp://me:hunter2@localhost/run", "environment"),
    ],
)
def test_a_bad_range_or_bucket_writes_nothing(gossamer: Any, options: str, fact: str) -> None:
    line = gossamer(*NEW, "--method=diloco", *options.split()).error_line
    assert fact in line and "hunter2" not in line and not Path("run").exists()


@pytest.mark.parametrize(
    ("line", "fact"),
    [
        ("relay run/site-0.json --listen 127.0.0.1:0", "--relay"),
        ("relay --listen 127.0.0.1:0", "--certs"),
        ("start run/relay.json", "gossamer relay"),
        ("probe run/site-1.json --workers 2", "site 0 listens"),
        ("probe run/coordinator.json --workers 2", "not the file of site 0"),
    ],
)
def test_a_file_of_another_role_is_refused(gossamer: Any, line: str, fact: str) -> None:
    gossamer(*NEW, "--method=diloco", "--relay")
    assert fact in gossamer(*line.split()).error_line


def test_a_file_of_version_1_opens(gossamer: Any) -> None:
    gossamer(*NEW, "--method=diloco")
    file = read_site_file(SITE)
    old = file.model_dump(mode="json", exclude={"places", "is_relay", "bucket"})
    header = {"format": "gossamer site file", "version": 1, "checksum": fingerprint(old)}
    SITE.write_text(json.dumps(header | old))
    assert read_site_file(SITE) == file


def test_a_run_that_cannot_grow_says_what_to_do(gossamer: Any) -> None:
    gossamer(*NEW, "--method", AT_SITES)
    assert "export" in gossamer(*AGAIN, "--add-site").error_line


@pytest.mark.extended
@pytest.mark.parametrize(
    ("change", "fact"),
    [
        (lambda text: text[:900], "damaged"),
        (lambda text: "", "damaged"),
        (lambda text: text.replace("127.0.0.1:1", "127.0.0.1:2"), "damaged"),
        (lambda text: text.replace('"worker": 1', '"worker": NaN'), "damaged"),
        (lambda text: text.replace('"version": 3', '"version": 4'), "another version"),
        (lambda text: '{"hidden_size": 8}', "not a site file"),
        (lambda text: "[train]", "not a site file"),
    ],
)
def test_a_bad_file_gets_one_line(gossamer: Any, change: Callable[[str], str], fact: str) -> None:
    gossamer(*NEW, "--method", "diloco")
    SITE.write_text(change(SITE.read_text()))
    for command in (
        ("start", SITE, "--", "true"),
        ("status", SITE),
        ("rollback", SITE),
        ("watch", SITE),
    ):
        outcome = gossamer(*command)
        assert outcome.code == 2 and fact in outcome.error_line and str(SITE) in outcome.error_line
    assert not Path("runs").exists()


def test_a_file_may_be_formatted_anew(gossamer: Any) -> None:
    gossamer(*NEW, "--method", "diloco")
    before = read_site_file(SITE)
    SITE.write_text(json.dumps(json.loads(SITE.read_text()), sort_keys=True) + "\r\n")
    assert read_site_file(SITE) == before


def test_an_expired_file_is_renewed(gossamer: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    gossamer(*NEW, "--method", "diloco")
    file = read_site_file(SITE)
    with monkeypatch.context() as patch:
        patch.setattr(certs, "VALID_FOR", timedelta(minutes=-1))
        gossamer(*AGAIN, "--revoke", "1")  # which issues new ones
    assert "expired" in gossamer("start", SITE, "--", "true").error_line
    assert gossamer(*AGAIN, "--json").json["files"] == [SITE.name]
    assert read_site_file(SITE).run == file.run


def test_a_recipes_own_addresses_are_not_ignored(gossamer: Any) -> None:
    with Path("recipe.toml").open("a") as file:
        file.write('[cluster]\nlisten = "127.0.0.1:7701"')
    assert "--listen" in gossamer(*NEW, "recipe.toml").error_line
    assert not Path("run").exists()


@pytest.mark.parametrize("later", ["seed=1", "method.name=diloco", 'method={name="diloco"}'])
def test_a_file_brings_no_code(gossamer: Any, later: str) -> None:
    gossamer(*NEW, "recipe.toml")
    changed = read_site_file(SITE).model_copy(update={"changes": ("method.name=own.py:Own", later)})
    changed.write(SITE.parent)
    assert "no code" in gossamer("start", SITE, "recipe.toml").error_line


@pytest.mark.extended
@pytest.mark.parametrize(
    ("line", "fact"),
    [
        ("run/coordinator.json -- true", "coordinator's file"),
        ("run/site-1.json", "-- python"),
        ("run/site-1.json recipe.toml", "no recipe"),
        ("run/site-7.json -- true", "cannot read"),
        ("run/site-1.json --set seed=1 -- true", "prepare"),
        ("run/site-1.json --syncer-port 7703 -- true", "--syncer-port"),
        ("run/site-1.json --rate fast -- true", "rate"),
        ("run/site-1.json --out recipe.toml -- true", "cannot write"),
        ("run/site-1.json --out busy -- true", "running already"),
    ],
)
def test_a_start_that_cannot_work_is_refused(gossamer: Any, line: str, fact: str) -> None:
    gossamer(*NEW, "--method", "diloco")
    Path("busy/site-1").mkdir(parents=True)
    lock = FolderLock(Path("busy/site-1"))
    outcome = gossamer("start", *line.split())
    lock.release()
    assert outcome.code == 2 and fact in outcome.error_line


def test_spread_syncers_are_at_the_planned_sites_and_share_their_rate(gossamer: Any) -> None:
    assert "gasloc" in gossamer(*NEW, "--spread-syncers", "--method=gasloc").error_line
    too_many = "--method=decoupled_diloco:syncers=3,due_steps=2"
    assert "at most 2" in gossamer(*NEW, "--spread-syncers", too_many).error_line
    gossamer(*NEW, "--spread-syncers")
    gossamer(*AGAIN, "--add-site")
    assert syncers_by_file() == {"coordinator": (), "site-0": (0,), "site-1": (1,), "site-4": ()}
    assert "has a syncer" in gossamer("start", "run/site-4.json", "--only-syncer").error_line

    site = SitePrograms(SITE, read_site_file(SITE), SiteOptions(words=("true",), rate="80Mbit/s"))
    site.has_spread_syncer = True
    worker, syncer = site.by_name().values()
    assert "40Mbit/s" in worker.variables().values() and "40Mbit/s" in syncer.words


def test_further_places_of_a_shared_file_get_spread_syncers_too(gossamer: Any) -> None:
    gossamer(*NEW, "--workers=2:5", "--spread-syncers")
    places = read_site_file(Path("run/site.json")).places
    assert [tuple(own) for own in places.values()] == [(0,), (1,), (2,), (3,), ()]


def test_three_sites_share_the_merging_unasked_and_so_does_an_added_one(gossamer: Any) -> None:
    gossamer(*APART, "--method=recommended")
    planned = {"coordinator": (0,), "site-0": (), "site-1": (1,), "site-2": (2,)}
    assert syncers_by_file() == planned
    before = contents()
    assert gossamer(*APART, "--method=recommended").code == 0
    Path("run/coordinator.json").unlink()
    gossamer(*APART)
    assert contents() == before
    gossamer(*AGAIN, "--add-site")
    assert syncers_by_file() == planned | {"site-4": (3,)}
    assert read_site_file(Path("run/site-4.json")).worker == 3 + 6
    assert "site-4.json" in gossamer(*AGAIN, "--revoke=4").out
    gossamer(*AGAIN, "--workers=7")
    assert [syncers_by_file()[f"site-{site}"] for site in range(3, 7)] == [(3,), (4,), (5,), ()]
    gossamer(*AGAIN, "--new-run", "--method=gasloc")
    assert set(syncers_by_file().values()) == {()}


@pytest.mark.parametrize(
    "option",
    [
        "--workers=2",
        "--workers=3:4",
        "--coordinator=localhost:1",
        "--set=method.syncers=1",
        "--set=method.due_steps=2",
    ],
)
def test_other_runs_get_one_syncer_and_keep_it(gossamer: Any, option: str) -> None:
    for words in ((*APART, option), APART):
        assert gossamer(*words).code == 0
        assert [path.name for path in Path("run/certs").glob("syncer-?.pem")] == ["syncer-0.pem"]


def test_many_sites_get_no_more_syncers_than_a_run_may_have(gossamer: Any) -> None:
    assert gossamer(*APART, "--workers=33").code == 0
    assert read_site_file(Path("run/site-32.json")).syncers == (32,)


def test_a_recipes_sites_get_the_default_syncers_as_its_coordinator_does(gossamer: Any) -> None:
    recipe = Path("my.toml")
    recipe.write_text('[method]\nname = "recommended"\n[train]\nrounds = 3\n')
    assert gossamer(*APART, "my.toml").code == 0
    for path in (SITE, Path("run/coordinator.json")):
        site = SitePrograms(path, read_site_file(path), SiteOptions(recipe=recipe))
        main, syncer = site.by_name().values()
        assert "--set=method.syncers=6" in set(main.words) & set(syncer.words)
