"""`--attach`: the start-up hook, and a launch of an unedited Trainer."""

import json
import os
import subprocess
import sys

import pytest

from gossamer import cli
from gossamer.cluster.environment import WorkerEnvironment
from gossamer.launch.processes.programs import Program

LAUNCH = ["launch", "--workers", "1", "--out", "run"]
UNEDITED = """
import os, tokenizers, torch, transformers
class Model(torch.nn.Linear):
    def forward(self, x):
        print(trainer.state.global_step, file=open("steps", "a"))
        return {"loss": super().forward(x).sum()}
words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"word": 0}))
trainer = transformers.Trainer(
    Model(1, 1),
    transformers.TrainingArguments("out", max_steps=int(os.environ["STEPS"]), report_to="none"),
    transformers.default_data_collator,
    [{"x": torch.ones(1)}] * 20,
    processing_class=transformers.PreTrainedTokenizerFast(tokenizer_object=words),
)
trainer.train()
"""


@pytest.mark.processes
def test_the_hook_imports_nothing_and_keeps_a_users_sitecustomize(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text("print('once'); OWN = 7")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    program = Program((), tmp_path, WorkerEnvironment(), tmp_path, tmp_path, attaches=True)
    code = "import sys, sitecustomize as s; print(s.OWN, {'gossamer', 'torch'} & set(sys.modules))"
    variables = os.environ | program.variables()
    told = subprocess.check_output([sys.executable, "-c", code], env=variables, text=True)
    assert told.split() == ["once", "7", "set()"]


@pytest.mark.processes
def test_a_program_without_a_trainer_and_a_recipe_are_errors(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert cli.run([*LAUNCH, "--method=diloco", "--attach", "--", "python", "-c", "pass"]) == 3
    assert "of a Hugging Face Trainer" in " ".join(capsys.readouterr().err.split())
    assert cli.run(["launch", "cluster", "--attach"]) == 2
    assert "--attach is for a program" in capsys.readouterr().err


@pytest.mark.standard
@pytest.mark.usefixtures("warm_python")
def test_an_unedited_trainer_joins_also_at_a_resume(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("STEPS", "4")
    assert (
        cli.run(
            [
                *LAUNCH,
                "--method=recommended:inner_steps=2",
                "--attach",
                "--",
                "python",
                "-c",
                UNEDITED,
            ]
        )
        == 0
    )
    monkeypatch.setenv("STEPS", "7")
    assert cli.run(["launch", "--resume", "run"]) == 0
    assert (tmp_path / "steps").read_text().split() == list("0123456")
    tokenizer = json.loads((tmp_path / "run/worker-000/model/tokenizer.json").read_text())
    assert tokenizer["model"]["vocab"] == {"word": 0}
