"""A model of Hugging Face from a recipe: simulated, and between processes, one of them killed."""

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from gossamer import cli
from gossamer.cluster.export import export_averaged
from gossamer.deployment import job_of
from gossamer.report.run_folder import RunFolder
from harnesses.warm_python import also_importing

LLAMA = {
    "model_type": "llama", "vocab_size": 2048, "hidden_size": 16, "intermediate_size": 24,
    "num_hidden_layers": 1, "num_attention_heads": 2, "num_key_value_heads": 1,
}  # fmt: skip

# Worker 1 dies with its process in the middle of the third round, once. The other takes half a
# second for each round until it is back, so that the run is not over before that.
TASK = """
import os, signal, time
from pathlib import Path
from gossamer.tasks.causal_lm import CausalLMSettings

class Fatal(CausalLMSettings):
    def build(self, train):
        task = super().build(train)
        train_batch = task.train_batch
        died, back = Path("died"), Path("back")

        def fatal_batch(worker, step):
            if worker == 1 and step == 5 and not died.exists():
                died.touch()
                os.kill(os.getpid(), signal.SIGKILL)
            if worker == 1 and step > 5:
                back.touch()
            if worker == 0 and step > 5 and step % 2 and not back.exists():
                time.sleep(0.5)
            return train_batch(worker, step)

        task.train_batch = fatal_batch
        return task
"""

RECIPE = """
seed = 5
[task]
name = "fatal.py:Fatal"
model = "config.json"
data = "plays.jsonl"
eval_sequences = 4
probe_sequences = 1
[train]
workers = 2
rounds = 60
batch_size = 1
sequence_length = 16
[method]
name = "diloco"
inner_steps = 2
[measure]
every = 0
samples = 1
[run]
threads = 1
"""


def command(*arguments: str) -> int:
    return cli.run(list(arguments))


@pytest.fixture
def python_with_llama(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    with also_importing("transformers.models.llama.modeling_llama") as python:
        monkeypatch.setattr("sys.executable", python)
        yield


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.usefixtures("python_with_llama")
def test_a_model_of_hugging_face_survives_a_killed_worker_and_writes_in_transformers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    Path("fatal.py").write_text(TASK)
    Path("config.json").write_text(json.dumps(LLAMA))
    Path("plays.jsonl").write_text('{"text": "KING. My sword, my love, my crown."}\n' * 200)
    Path("r.toml").write_text(RECIPE)
    assert command("launch", "r.toml", "--out", "real") == 0, capsys.readouterr().err
    assert Path("died").exists() and Path("back").exists()
    assert command("train", "r.toml", "--out", "sim") == 0  # where nobody dies a second time
    told = capsys.readouterr().err
    said = re.findall(r"data: 200 texts, [\d,]+ tokens from .*plays\.jsonl", told)
    assert len(said) >= 2  # launched, and simulated from the cache
    real, sim = RunFolder(Path("real")), RunFolder(Path("sim"))
    losses = [[e["train_loss"] for e in run.events("round")[:2]] for run in (real, sim)]
    assert losses[0] == losses[1]  # to the bit, until one was killed
    assert {e["exit"] for e in real.events("died")} == {"killed by SIGKILL"}
    for run in (real, sim):
        summary = run.summary()
        assert summary["eval_loss"] < 4.0 < losses[0][0]
        assert summary["eval_bits_per_byte"] < summary["eval_loss"]
        (sample,) = run.events("measure")[-1]["samples"]
        assert " ".join(sample.split()) in told
        check_export(run.path / "model")
    check_export(export_averaged(real.path, job_of(real.recipe()), Path("gathered")))
    Path("plays.jsonl").unlink()  # the data stayed on another machine
    assert command("export", "real") == 0
    check_export(Path("real/export"))
    capsys.readouterr()
    assert command("sample", "real", "--prompt", "KING.", "--length", "5") == 0
    assert capsys.readouterr().out.startswith("KING.")


def check_export(folder: Path) -> None:
    """It continues what it was trained on."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model, tokenizer = (
        kind.from_pretrained(folder) for kind in (AutoModelForCausalLM, AutoTokenizer)
    )
    prompt = tokenizer("KING. My", return_tensors="pt")
    written = model.generate(**prompt, max_new_tokens=4, do_sample=False)
    assert tokenizer.decode(written[0]).startswith("KING. My ")
