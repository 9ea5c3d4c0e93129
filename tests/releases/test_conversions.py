"""What earlier releases stored takes today's form, and nothing of it is lost in silence."""

import json
import shutil
import tarfile
from contextlib import closing
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from gossamer import cli
from gossamer.cluster.bucket.url_store import UrlStore
from gossamer.cluster.checkpoints.syncer import SyncerCheckpoints
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.coordinator.bucket import read_state
from gossamer.cluster.coordinator.server import Coordinator
from gossamer.cluster.coordinator.store import peek_state
from gossamer.cluster.model.selection import read_label
from gossamer.deployment import job_of, line_of
from gossamer.errors import ConfigError
from gossamer.lab.reproduce.results import PlannedRun
from gossamer.launch.local.program_run import stopped_run
from gossamer.recipe.loading import dump_recipe, load_recipe, variant
from gossamer.report.run_folder import RunFolder
from gossamer.runtime.identity.description import frozen_names
from gossamer.runtime.membership.persistence import dump
from gossamer.runtime.membership.spec import RunSpec, SharedSettings
from gossamer.runtime.membership.state_machine import Membership
from gossamer.runtime.performance.verdict import lines_in
from gossamer.stored.checkpoints import VERSION, has_other_cut, open_checkpoint
from gossamer.stored.programs import open_order
from gossamer.stored.runs import RECIPE_HEADING
from gossamer.stored.settings import open_method_text, open_options
from harnesses.coordinators import settings
from harnesses.notices import Notices

STORED = Path(__file__).parent / "stored"
FIRST_HEADING = "# Every setting of the run, as it was understood.\n"
REAL = '[task]\nname = "least_squares"\n[method]\nname = "diloco"\n[run]\nworld = "cluster"\n'


def summary_of(run: Path) -> dict:
    return json.loads((run / "summary.json").read_text())


def test_each_stored_store_and_copy_has_the_fields_that_are_always_written(tmp_path: Path) -> None:
    fresh = dump(Membership(RunSpec(2, 9, SharedSettings()), "0" * 32, now_s=0))
    coordinator = Coordinator(settings(tmp_path))
    coordinator.commit()
    with closing(coordinator.store) as store:
        written = store.load()
    opened = [peek_state(path) for path in STORED.glob("**/*.sqlite")]
    opened += [read_state(UrlStore(path.as_uri())) for path in STORED.glob("*/bucket")]
    assert len(opened) > 30
    for document in filter(None, opened):
        assert document.keys() >= written.keys()
        assert document["membership"].keys() >= fresh.keys()
        assert document["membership"]["log"].keys() == fresh["log"].keys()


def test_each_stored_verdict_has_its_lines() -> None:
    summaries = [summary_of(path.parent) for path in STORED.glob("*/*/summary.json")]
    verdicts = [summary for summary in summaries if summary.get("verdict")]
    assert any("alone_least_s" not in summary["verdict"] for summary in verdicts)
    for summary in verdicts:
        assert f"{summary['verdict']['trained']:,} of" in lines_in(summary)[0]


def test_the_first_releases_unfinished_simulation_is_exported(tmp_path: Path) -> None:
    run = shutil.copytree(STORED / "dc24eb6f/train-diloco", tmp_path / "run")
    files = run.glob("checkpoints/round-000002/worker-*.safetensors")
    workers = torch.stack([load_file(file)["parameters"] for file in files])
    for name in ("summary.json", "workers.safetensors", "model.safetensors"):
        (run / name).unlink()
    assert cli.run(["export", str(run), "--out", str(tmp_path / "out")]) == 0
    (weights,) = load_file(tmp_path / "out/model.safetensors").values()
    torch.testing.assert_close(weights.flatten(), workers.mean(0))


def test_each_stored_recipe_opens_as_one_that_is_written_today(tmp_path: Path) -> None:
    paths = list(STORED.glob("*/*/config.toml"))
    assert len(paths) > 100
    for path in paths:
        recipe = load_recipe(path)
        (tmp_path / "again.toml").write_text(dump_recipe(recipe))
        assert load_recipe(tmp_path / "again.toml") == recipe


def test_keys_of_the_first_release_open_in_its_runs_only(tmp_path: Path) -> None:
    old = (
        REAL + '[cluster]\ncheckpoint_every = 3\nrejoin_moments = "keep"\nrate = 1000\ndelay = 0.02'
    )
    path = tmp_path / "config.toml"
    path.write_text(FIRST_HEADING + old)
    recipe = load_recipe(path)
    job = job_of(recipe)
    assert (job.checkpoint_every, job.rejoin_moments) == (3, "keep")
    assert line_of(recipe, None) == (1000, 0.02)
    assert job.step_time_s < 1e-6  # steps were paced only with `pace`
    path.write_text(old)
    with pytest.raises(ConfigError, match=r"did you mean 'faults\.rejoin_moments'"):
        load_recipe(path)


def test_a_change_counts_whichever_name_of_the_interval_the_file_has(tmp_path: Path) -> None:
    path = tmp_path / "r.toml"
    for written, changed in ("[cluster]\n", "run"), ("", "cluster"):
        path.write_text(f"{REAL}{written}checkpoint_every = 3")
        assert load_recipe(path, [f"{changed}.checkpoint_every=5"]).run.checkpoint_every == 5


@pytest.mark.parametrize(
    ("stored", "opened"),
    [
        ("recommended:began_with=0.9.0,outer=fixed", "recommended:outer=fixed"),
        ("recommended:former_fragments=24,codec_differences=false", "recommended"),
        ("own.py:Mine:codec=topk:0.1,began_with=0.7.0", "own.py:Mine:codec=topk:0.1"),
        ("gasloc:topology={name=ring,k=2}", "gasloc:topology={name=ring,k=2}"),
        (
            "gasloc:eta=0.6,form=B",
            "gasloc_accelerated:topology=random_pairs,alpha=1.0,gamma=0.5,eta=0.6",
        ),
    ],
)
def test_a_stored_command_loses_the_removed_settings(stored: str, opened: str) -> None:
    assert open_method_text(stored) == opened
    changes = ["task.revision=1", "network.upload=1e6", "cluster.rejoin_moments=keep"]
    assert open_options({"settings": {"method": stored, "changes": changes}})["settings"] == {
        "method": opened,
        "changes": ["network.upload=1e6B/s", "faults.rejoin_moments=keep"],
    }


@pytest.mark.parametrize(
    ("method", "key_in_0_11"),
    [
        ("diloco", "55737bef72125bd5"),
        ("recommended", "b8df5efb254c307a"),
        ("gasloc:codec=int8", "f1acae25ad611d12"),
        ("gasloc:local_steps=by_time", "c0219af615f96fb8"),
    ],
)
def test_a_reproduced_result_keeps_its_key(method: str, key_in_0_11: str) -> None:
    assert PlannedRun("", variant(load_recipe(Path("digits")), method)).key == key_in_0_11


def test_a_launched_program_keeps_the_papers_rule(tmp_path: Path) -> None:
    run = shutil.copytree(STORED / "4d306f81/learner", tmp_path / "run")
    assert stopped_run(run, {"rounds": 5}, []).asked.resolved()[0].method.due_steps == 2


def test_only_runs_before_0_7_have_other_fragments_and_opening_twice_changes_nothing() -> None:
    labels = {
        folder.parts[-4]: read_label(folder)
        for folder in STORED.glob("*/stopped/syncer-000/merge-*")
    }
    assert {name for name in labels if has_other_cut(labels[name])} == {"b150a6f6", "c930f9e8"}
    assert all(open_checkpoint(label) == label for label in labels.values())


def test_fragments_are_cut_anew_with_the_same_vectors(tmp_path: Path, notices: Notices) -> None:
    run = shutil.copytree(STORED / "b150a6f6/launch-default", tmp_path / "run")
    job = job_of(load_recipe(run / "config.toml", ["method.fragments=5"]))
    _, (replica,) = job.build_engine().new_replicas(1)
    merged = SyncerCheckpoints(run / "syncer-000").load(job.method.init_syncer(replica, 2))
    saved = load_file(max(run.glob("syncer-000/merge-*")) / "syncer.safetensors")
    assert len(saved["versions"].unique()) == 2
    assert merged.versions.tolist() == [saved["versions"].max()] * 5
    assert merged.merged_in.shape == (5, 2)
    assert merged.point.equal(saved["point"]) and merged.momentum.equal(saved["momentum"])

    state = WorkerCheckpoints(run / "worker-000").load(3, replica, job.method.init(replica))
    saved = load_file(run / "worker-000/round-000003/worker.safetensors")
    assert state.versions.tolist() == [saved["state.versions"].max() - 1] * 5
    assert state.tokens.tolist() == [saved["state.tokens"].max()] * 5
    assert state.anchor.equal(saved["state.anchor"])
    assert replica.parameters.equal(saved["parameters"])
    assert "cut anew" in notices.texts("todays_rules")[0]


def test_an_order_before_0_7_keeps_its_trained_positions(notices: Notices) -> None:
    old, new = (
        read_label(STORED / commit / "stopped/worker-000/round-000002")["schedule"]["order"]
        for commit in ("c930f9e8", "6e5ac9aa")
    )
    assert open_order(new) is new and not notices.codes
    opened = open_order(old)
    assert opened["done"] == old["done"] and opened["division"]["block"] == 1
    assert notices.codes == ["data_converted"]


def test_a_description_names_its_frozen_parameters() -> None:
    about = {"trained parameter 0": "'head' of shape [1]", "frozen parameter 'body.weight'": "..."}
    assert frozen_names(about) == ["body.weight"]


@pytest.mark.standard
@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize(
    ("release", "command"), [("b6c101ea", "train"), ("b6c101ea", "launch"), ("c930f9e8", "train")]
)
def test_a_model_of_millions_of_parameters_is_exported_and_trains_on(
    release: str,
    command: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    with tarfile.open(STORED / f"{release}/{command}-large.tar.zst") as archive:
        archive.extractall(tmp_path)
    monkeypatch.chdir(STORED.parent)  # where the workers find the task
    run, out = tmp_path / f"{command}-large", tmp_path / "out"
    before, weights = summary_of(run), load_file(run / "model.safetensors")
    assert cli.run(["export", str(run), "--out", str(out)]) == 0
    torch.testing.assert_close(load_file(out / "model.safetensors"), weights, rtol=0, atol=0)

    longer = ["--set", "train.rounds=5"] if command == "train" else ["--rounds", "5"]
    assert cli.run([command, "--resume", str(run), *longer]) == 0
    # The first three rounds have gained 0.22, so a new start would not get this far.
    assert summary_of(run)["eval_loss"] < before["eval_loss"] - 0.1
    unused, then = (w["0.weight"][1::256] for w in (load_file(run / "model.safetensors"), weights))
    assert unused.dist(then) < 0.01 * then.norm()
    assert "no checkpoint" not in capfd.readouterr().err
    newest = max(run.glob("*/round-*")) / "state.json"
    assert json.loads(newest.read_text())["schema_version"] == VERSION


@pytest.mark.extended
def test_a_language_model_of_0_2_0_goes_on_with_todays_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, notices: Notices
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    Path("texts").mkdir()
    Path("texts/train.txt").write_text("".join(f"line {n} of the text\n" for n in range(90)))
    Path("r.toml").write_text(
        'task = { name = "causal_lm", data = "texts", eval_sequences = 2 }\n'
        'train = { workers = 2, batch_size = 1, sequence_length = 8, schedule = "constant" }\n'
        'method = { name = "diloco", inner_steps = 1 }'
    )
    assert cli.run(["train", "r.toml", "--out=old", "--set=train.rounds=1"]) == 0
    recipe, digests = Path("old/config.toml"), Path("old/data.json")
    recipe.write_text(recipe.read_text().replace(RECIPE_HEADING, FIRST_HEADING))
    with_readme = json.loads(digests.read_text())["data"].replace(":", f":{64 * '0'}+")
    digests.write_text(json.dumps({"data": with_readme}))
    for rounds in 2, 3:
        assert cli.run(["train", "--resume=old", f"--set=train.rounds={rounds}"]) == 0
    assert RunFolder(Path("old")).summary()["rounds"] == 3
    assert "data_converted" in notices.codes
