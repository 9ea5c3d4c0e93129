"""The record of a launched program; `tests/stress/one_record.py` has the other ways to start."""

import json
import shutil
from pathlib import Path

import pytest
from safetensors.torch import load_file
from torch.testing import assert_close

import gossamer as gm
from gossamer import cli
from harnesses.recorded_run import ROUNDS, Scenario


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
def test_a_run_with_a_death_and_a_resume_has_one_record(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    scenario = Scenario(tmp_path, "program", "diloco")
    scenario.play()
    scenario.check()
    loaded = gm.load(scenario.folder)[0].folder.averaged_model()
    assert_close(loaded, load_file(scenario.folder / "worker-000/model/model.safetensors"))

    other = shutil.copytree(scenario.folder, tmp_path / "other")
    assert cli.run(["report", str(scenario.folder), str(other), "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert [row["worker"] for row in report["rows"]] == [0, 1, 0, 1]
    assert [row["label"] for row in report["runs"]] == ["diloco (run)", "diloco (other)"]

    for missing in ([1], [0, 1]):  # as if the programs had folders of their own
        shutil.rmtree(other / f"worker-00{missing[0]}")
        (run,) = gm.load(other).runs
        assert (run.state, run.row["missing"]) == ("finished", missing)
        assert run.sites[1][-1]["round"] == ROUNDS and run.row["bytes_sent_total"] > 0
