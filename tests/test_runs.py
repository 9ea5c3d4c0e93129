"""Runs of a program that are kept in folders and read back."""

import inspect
import os
import signal
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

import gossamer as gm
from gossamer.errors import ConfigError, Interrupted
from gossamer.report import progress
from gossamer.report.run_folder import RunFolder
from gossamer.sim import simulate as simulator
from gossamer.sim.listener import NullListener


def run(out: Path | None = None, seed: int = 0, **how: Any) -> gm.SimulationResult:
    given: dict[str, Any] = {
        "method": gm.DiLoCo(inner_steps=1),
        "task": gm.TextTask(model="llama-nano", batch_size=1, sequence_length=16, eval_sequences=2),
        "workers": 2,
        "rounds": 3,
        "measure": gm.Measure(every=2),
    }
    return gm.simulate(seed=seed, out=out, **(given | how))


def test_a_run_that_is_continued_in_a_new_folder_has_its_earlier_rounds(tmp_path: Path) -> None:
    whole = run(tmp_path / "whole", checkpoint_every=1)
    saved = tmp_path / "whole/checkpoints"
    with pytest.raises(ConfigError, match="belongs to another configuration"):
        run(tmp_path / "continued", seed=1, resume=saved)
    assert not (tmp_path / "continued").exists()
    continued = run(tmp_path / "continued", resume=saved / "round-000002")
    assert continued.history == whole.history
    first, second = (
        [event for event in record.events if event["kind"] in ("round", "measure")]
        for record in gm.load(tmp_path / "whole", tmp_path / "continued")
    )
    assert first == second


def test_a_run_that_is_kept_can_be_loaded(tmp_path: Path) -> None:
    results = [run(tmp_path / str(seed), seed) for seed in (0, 1)]
    assert torch.equal(run().parameters, results[0].parameters)  # keeping changes nothing
    runs = gm.load(tmp_path / "0", tmp_path / "1")
    assert torch.equal(runs[1].folder.worker_parameters(), results[1].parameters)
    table = runs.table()
    assert list(table["eval_loss"]) == [result.summary["eval_loss"] for result in results]
    assert list(table["seed"]) == [0, 1]
    own = runs[0].settings
    assert (own["task.settings.model"], own["train.batch_size"]) == ("llama-nano", 1)
    (mean,) = runs.over_seeds().to_dict("records")
    assert mean["eval_loss"] == pytest.approx(table["eval_loss"].mean()) and mean["seeds"] == 2
    rounds = runs.rounds()
    assert list(rounds["round"]) == [1, 2, 3] * 2
    own = results[0].rounds()
    assert list(own["train_loss"]) == list(rounds["train_loss"][:3])
    assert own["eval_loss"].notna().tolist() == [False, True, True]
    with pytest.raises(ConfigError, match="this run trained a TextTask that a program had made"):
        runs[0].folder.recipe().task.build(gm.Training())


def test_an_unfinished_run_is_continued_in_its_program(tmp_path: Path) -> None:
    """No command can build its task."""
    run(tmp_path / "whole")
    (tmp_path / "whole/summary.json").unlink()
    for ask in (RunFolder(tmp_path / "whole").summary, lambda: run(tmp_path / "whole")):
        with pytest.raises(ConfigError, match=r"simulate\(\.\.\., resume='.*/whole/checkpoints'\)"):
            ask()


def test_ctrl_c_saves_a_run_that_has_a_folder(tmp_path: Path) -> None:
    class Impatient(NullListener):
        def on_event(self, kind: str, fields: dict[str, Any]) -> None:
            if kind == "round" and fields["round"] == 1:
                os.kill(os.getpid(), signal.SIGINT)

    with pytest.raises(Interrupted, match="stopped and saved after round 2 of 3") as caught:
        run(tmp_path / "run", listener=Impatient())
    assert "resume='" in caught.value.__notes__[0]
    continued = run(tmp_path / "again", resume=tmp_path / "run/checkpoints")
    assert continued.history == run().history


def test_a_program_shows_progress_unless_it_listens_itself(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(progress, "QUIET_S", 0.0)
    monkeypatch.setattr(progress, "LINE_EVERY_S", 0.0)
    run(listener=NullListener())
    assert capsys.readouterr().err == ""
    run()
    told = capsys.readouterr().err
    assert "diloco: 17%" in told and "largest cost" in told


def test_a_program_that_fails_at_once_can_be_mended_and_run_again(tmp_path: Path) -> None:
    class Method(gm.LocalSGD):
        fails_in: int

        async def run(self, ctx: gm.Context, state: gm.MethodState) -> None:
            async for round_ in ctx.rounds(state):
                await ctx.train(1)
                if round_.index == self.fails_in:
                    raise KeyError("momentum")

    for fails_in in (0, 1):
        assert not (tmp_path / "run").exists()
        with pytest.raises(KeyError, match="momentum"):
            run(tmp_path / "run", method=Method(fails_in=fails_in))
    (record,) = gm.load(tmp_path / "run")
    assert record.state == "failed: KeyError('momentum')"
    with pytest.raises(ConfigError, match="this run trained a TextTask that a program had made"):
        record.folder.recipe()  # which has a method that no command knows
    with pytest.raises(ConfigError, match=r"to end it now, add rounds=1$"):
        record.folder.summary()


def test_without_pandas_the_extra_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pandas", None)
    with pytest.raises(ConfigError, match="needs pandas; install it with"):
        gm.SimulationResult(torch.zeros(1), (), {}, [], gm.Ledger(), {}).rounds()


def test_both_forms_of_simulate_take_the_same_arguments() -> None:
    public, inner = (
        {name: given.default for name, given in inspect.signature(function).parameters.items()}
        for function in (gm.simulate, simulator.simulate)
    )
    assert public.pop("out") is None and inner.pop("cuts_averages")  # for plans alone
    assert inner.pop("founding") is None  # for recipes alone
    assert inner.pop("best_file") is None  # in the folder `out`
    assert inner.pop("as_programs") is False  # for comparisons with programs' runs
    assert public == inner


def test_arguments_of_another_kind_are_refused_with_a_folder_too(tmp_path: Path) -> None:
    task: Any = gm.TextTask(model="llama-nano")
    method: Any = "diloco"
    kind: Any = gm.TextTask
    with pytest.raises(ConfigError, match=r"^method: an object such as DiLoCo"):
        gm.simulate(method=method, task=task, out=tmp_path / "run")
    with pytest.raises(ConfigError, match=r"^task: an object with build"):
        gm.simulate(method=gm.DiLoCo(), task=kind, out=tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_a_batch_size_beside_a_task_that_has_its_own_is_refused() -> None:
    task = gm.TextTask(model="llama-nano", batch_size=2, sequence_length=16)
    with pytest.raises(ConfigError, match=r"batch_size = 4 would be ignored.*has its own, 2"):
        gm.simulate(method=gm.DiLoCo(inner_steps=1), task=task, training=gm.Training(batch_size=4))
