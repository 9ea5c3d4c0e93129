"""Programs, sections of recipes and tutorials work as the pages show them."""

import math
import re
import shlex
import tomllib
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

import gossamer as gm
from gossamer.cli import RUN_FAILED, run
from gossamer.recipe.loading import build_recipe
from harnesses.joining import coordinator
from harnesses.written_commands import ROOT, understand

README = (ROOT / "README.md").read_text(encoding="utf-8")
PROGRAMS = {  # by page, what its program prints
    "docs/how-to/compare.md": r"eval_loss[\s\S]*Name: train_loss",
    "docs/how-to/images.md": r"^(0\.9|1\.0)",
    "docs/how-to/write-a-method.md": (
        r"^0\.[6-9].*\nnone 0\.[5-9].* 0\nint8 0\.[5-9].* 0\n"
        r"low rank 0\.[5-9]\d* 0\.[0-4]\d*\nsigns 0\.[5-9]\d* 0\.0\n"
    ),
    "docs/how-to/write-a-task.md": r"^accuracy 0\.[89].*\nJS distance 0\.[01]",
    "docs/tutorial/2-simulator.md": r"torch\.Size\(\[4, ",
}
SECTIONS = [
    f"docs/how-to/{name}.md"
    for name in ("images", "fault-plans", "scavenging", "syncers", "language-models")
]
TUTORIAL = sorted((ROOT / "docs" / "tutorial").glob("*.md"))
CARRIED_OUT = {"init", "train", "compare", "sample", "report", "certs"}
SHORTER = ("--set", "train.rounds=2", "--set", "method.inner_steps=2")
BEFORE_LOOP = """
import torch
from torch.utils.data import DataLoader
model, dataset = torch.nn.Linear(1, 1), torch.ones(160, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 60)
loader = DataLoader(dataset, batch_size=8)
loss_of = lambda model, batch: (model(batch) - 5).square().mean()
accumulation = 1
"""


def blocks(page: str, language: str) -> list[str]:
    """Return the blocks of code in a page."""
    text = (ROOT / page).read_text(encoding="utf-8")
    return re.findall(rf"```{language}\n(.*?)```", text, flags=re.DOTALL)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("page", PROGRAMS)
def test_a_written_program_runs(
    page: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    for program in blocks(page, "python"):
        code = compile(program, page, "exec", dont_inherit=True)  # without this file's __future__
        exec(code, {"__name__": "program"})
    assert re.search(PROGRAMS[page], capsys.readouterr().out)


@pytest.mark.parametrize(
    ("page", "section"), [(page, text) for page in SECTIONS for text in blocks(page, "toml")]
)
def test_a_written_section_is_understood(page: str, section: str) -> None:
    """`build_recipe` raises where it is not."""
    build_recipe({"method": {"name": "local_sgd"}, **tomllib.loads(section)}, base=ROOT)


def test_the_written_plan_has_the_written_answer(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    page = "docs/how-to/plan.md"
    (tmp_path / "plan.toml").write_text(blocks(page, "toml")[0])
    methods = ["--method=recommended", "--method=decoupled_diloco"]  # the others take long to lose
    assert run(["plan", "--file", str(tmp_path / "plan.toml"), *methods]) == 0
    answer = capsys.readouterr().out.splitlines()[0]
    assert answer.startswith("Recommended") and answer in (ROOT / page).read_text("utf-8")


@pytest.mark.parametrize("column", [2, 3])
def test_the_written_needs_are_the_plans(column: int, capsys: pytest.CaptureFixture[str]) -> None:
    table = (ROOT / "docs/how-to/plan.md").read_text("utf-8").split("\n\n| |")[1].split("\n\n")[0]
    cells = [line.split("|")[column].strip() for line in f"| |{table}".splitlines()]
    size, _, site, link, tokens, *figures = cells
    asked = ["--parameters", size, "--link", link, "--tokens", tokens, *["--site", site] * 4]
    assert run(["plan", *asked, "--method=recommended"]) == 0
    needs = capsys.readouterr().out.split(" needs:")[1].split("\n\n")[0]
    assert not [figure for figure in figures if f" {figure}" not in needs], needs


@pytest.mark.extended
def test_the_trained_llama_is_loaded_as_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    Path("text.txt").write_text(README * 8)
    assert run(
        ["train", "llama", "--out", "runs/llama", "--set", "task.data=text.txt", *SHORTER]
    ) in (0, RUN_FAILED)
    (program,) = blocks("docs/how-to/language-models.md", "python")
    names: dict[str, Any] = {}
    exec(program, names)
    assert names["model"].config.vocab_size == len(names["tokenizer"])


@pytest.mark.standard
def test_the_tutorial_can_be_followed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """In one folder, page after page. Runs are shorter; those between processes are only read."""
    monkeypatch.chdir(tmp_path)
    for page in TUTORIAL:
        for line in re.findall(r"^gossamer (.*)", page.read_text("utf-8"), flags=re.MULTILINE):
            words = shlex.split(line, comments=True)
            if words[0] not in CARRIED_OUT:
                understand(words)
                continue
            shorter = SHORTER if words[0] in {"train", "compare"} else []
            code = run([*words, *shorter])
            learned_nothing = shorter and code == RUN_FAILED  # in so few steps
            assert code == 0 or learned_nothing, (line, capsys.readouterr().err)


@pytest.mark.standard
def test_the_first_tutorials_program_learns_and_its_model_loads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Alone and without its pauses; the model that it saves stands for the export."""
    train, load = blocks("docs/tutorial/1-your-program.md", "python")
    monkeypatch.setattr(gm, "join", partial(gm.join, folder=tmp_path))
    exec(re.sub(r"time\.sleep.*", "", train), {})
    monkeypatch.chdir(tmp_path / "worker-000")
    exec(load.replace("runs/hosts/", ""), {})
    assert float(capsys.readouterr().out.split()[-1]) == pytest.approx(math.sin(1), abs=0.1)


@pytest.mark.extended
@pytest.mark.parametrize("is_alone", [False, True])
@pytest.mark.parametrize("page", ["README.md", "docs/how-to/own-loop.md"])
def test_a_written_loop_trains_to_the_end(
    page: str, is_alone: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = next(iter(blocks(page, "python")), "")
    for changes in blocks(page, "diff"):
        program = "\n".join(line[1:] for line in changes.splitlines() if not line.startswith("-"))
    names: dict[str, Any] = {"gm": gm}
    exec(BEFORE_LOOP, names)
    method = gm.LocalSGD(inner_steps=50)
    with coordinator(tmp_path, method, workers=1, rounds=None, linger_s=0.0) as address:
        if not is_alone:
            monkeypatch.setenv("GOSSAMER_COORDINATOR", address)
        exec(program, names)
    assert names["run"].steps_completed == 3 * 20
    assert names["model"](torch.ones(1)).item() == pytest.approx(5, abs=1e-3)


def test_the_make_targets_in_the_readme_exist() -> None:
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    for target in re.findall(r"^make (\w+)", README, flags=re.MULTILINE):
        assert re.search(rf"^{target}:", makefile, flags=re.MULTILINE), target
