"""`outer = "auto"` is resolved once, printed, stored and kept, and never hides a written value."""

import json
import runpy
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import gossamer as gm
from gossamer.cluster.coordinator.client import JoinRefused
from gossamer.deployment import coordinator_of
from gossamer.errors import ConfigError
from gossamer.launch.local import program_run
from gossamer.launch.program_recipe import of_user_loops
from gossamer.outer.rule import outer_rule, outer_values_in
from gossamer.recipe.loading import load_recipe, variant, with_changes
from gossamer.report.run_folder import RunFolder
from gossamer.runtime.measure.rising_loss import overshoot_warning
from harnesses.command_line import Outcome
from harnesses.joining import coordinator, own_worker
from harnesses.notices import noticed
from harnesses.toy_tasks import Quadratic, TinyMLP

AUTO = gm.DiLoCo(inner_steps=2, outer="auto")
RECIPE = """
task = {name = "least_squares"}
train = {workers = 2, rounds = 4, learning_rate = 0.01, batch_size = 256}
method = {name = "diloco", inner_steps = 2, outer = "auto"}
"""


def simulate(method: gm.Method, rounds: int, **more: Any) -> gm.SimulationResult:
    given = {"task": TinyMLP(), "workers": 2, "training": gm.Training(schedule="constant")} | more
    return gm.simulate(method=method, rounds=rounds, **given)


@pytest.fixture
def recipe(folder: Path) -> Path:
    (folder / "auto.toml").write_text(RECIPE)
    return folder / "auto.toml"


@pytest.mark.extended
@pytest.mark.parametrize(
    "name", ["diloco", "streaming_diloco", "LocalM1M2", "gasloc", "decoupled_diloco"]
)
def test_a_run_trains_with_the_values_that_it_prints_and_stores(
    name: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    settings = {"inner_steps": 6} | ({"fragments": 2} if "_" in name else {})
    auto = simulate(gm.build_method(name, settings | {"outer": "auto"}), 4, out=tmp_path / "run")
    kept = RunFolder(tmp_path / "run").settings()
    values = {key: kept[f"method.{key}"] for key in ("outer_learning_rate", "outer_momentum")}
    assert capfd.readouterr().err.count(f"outer_momentum = {values['outer_momentum']:g}") == 1
    written, default = (simulate(gm.build_method(name, settings | v), 4) for v in (values, {}))
    assert torch.equal(auto.parameters, written.parameters)
    assert not torch.equal(auto.parameters, default.parameters)


@pytest.mark.extended
def test_a_program_that_resumes_with_more_rounds_keeps_its_values(tmp_path: Path) -> None:
    simulate(AUTO, 4, checkpoint_dir=tmp_path)
    resumed = simulate(AUTO, 20, resume=tmp_path).parameters
    fixed = gm.DiLoCo(inner_steps=2, **AUTO.outer_for(2, 4)._asdict())
    assert torch.equal(resumed, simulate(fixed, 20).parameters)
    assert not torch.equal(resumed, simulate(AUTO, 20).parameters)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("outer", "values"), [("auto", AUTO.outer_for(2, 4)), ("fixed", (0.7, 0.9))]
)
def test_a_recipe_that_resumes_keeps_its_values(
    gossamer: Callable[..., Outcome], recipe: Path, outer: str, values: tuple[float, float]
) -> None:
    assert gossamer("train", recipe, "--out", "run", "--set", f"method.outer={outer}").code == 0
    assert gossamer("train", recipe, "--resume", "run", "--set", "train.rounds=20").code == 0
    assert outer_values_in(RunFolder(Path("run")).recipe().method.identity()) == values


@pytest.mark.extended
def test_each_run_of_a_comparison_has_its_own_values(
    gossamer: Callable[..., Outcome], recipe: Path
) -> None:
    words = "--method gasloc --method local_sgd --sweep train.workers=2,8 --out all"
    assert gossamer("compare", recipe, *words.split()).code == 0
    momenta = {run.settings.get("method.outer_momentum") for run in gm.load("all")}
    assert momenta == {None, *(AUTO.outer_for(workers, 4)[1] for workers in (2, 8))}


def test_a_coordinator_keeps_its_values_and_a_loop_takes_them(tmp_path: Path) -> None:
    first = gm.DiLoCo(inner_steps=2, outer_learning_rate=0.5, outer_momentum=0.25)
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    with (
        coordinator(tmp_path, first, workers=1, rounds=1, linger_s=0.1) as address,
        gm.join(address, method=AUTO, model=model) as run,
    ):
        while not run.over:
            model.weight.data += 1
            run.step(0.0)
    assert model.weight.item() == 2 * 0.5 * (1 + 0.25)
    larger = of_user_loops("diloco:inner_steps=2,outer=auto", 4, 50, [], allowed=(), base=tmp_path)
    store = tmp_path / "run.sqlite"
    assert coordinator_of(*larger, store=store).configuration["method"] == first.identity()
    new = coordinator_of(*larger, store=store, begin_again=True)
    assert new.outer == outer_rule(4, 50, 2) and str(new.outer) in new.note


def test_a_loop_is_warned_if_a_new_store_changes_its_values(tmp_path: Path) -> None:
    def train(method: gm.Method, rounds: int) -> None:
        store = tmp_path / str(rounds)
        with coordinator(store, method, workers=1, rounds=rounds, linger_s=0.1) as address:
            own_worker(address, AUTO, lambda: rounds, worker=0, folder=tmp_path / "run")

    train(gm.DiLoCo(inner_steps=2, outer_momentum=0.25), 1)
    with noticed("outer_changed", "outer_momentum = 0.25"):
        train(gm.DiLoCo(inner_steps=2, outer_momentum=0.5), 2)


def test_a_loop_with_another_method_is_told_its_name(tmp_path: Path) -> None:
    with (
        coordinator(tmp_path, gm.DiLoCo(), workers=1, rounds=1, linger_s=0.0) as address,
        pytest.raises(JoinRefused, match=r"method\.name.*diloco.*gasloc"),
    ):
        gm.join(address, method=gm.GASLoC(outer="auto"), model=nn.Linear(1, 1)).start()


@pytest.mark.parametrize("changes", [[], ["cluster.max_workers=16"]], ids=["fixed", "growing"])
def test_a_launched_program_stores_its_values(tmp_path: Path, changes: list[str]) -> None:
    given = {"words": ("python",), "method": "diloco:outer=auto", "workers": 2, "rounds": 10}
    program_run.new_run(given, changes, tmp_path / "run")
    kept = json.loads((tmp_path / "run" / program_run.PROGRAM_JSON).read_text())
    _, configuration = program_run.LaunchedProgram(**kept | {"workers": 8}).resolved()
    assert outer_values_in(configuration["method"]) == outer_rule(2, 10, 100)


def test_a_launched_program_has_values_that_hold_when_it_grows(tmp_path: Path) -> None:
    method = "gasloc:outer=auto,topology=one_peer_exponential"
    given = {"words": ("python",), "method": method, "workers": 2, "rounds": 1000}
    fixed, _ = program_run.new_run(given, [], tmp_path / "fixed").asked.resolved()
    with pytest.raises(ConfigError, match="drift apart"):
        fixed.method.check_growth(2, 16)
    plan = program_run.new_run(given, ["cluster.max_workers=16"], tmp_path / "growing")
    growing, _ = plan.asked.resolved()
    growing.method.check_growth(2, 16)


def test_the_rule_runs_from_plain_averaging_to_the_values_of_the_paper() -> None:
    assert outer_rule(2, 1, 100) == (1, 0)
    assert outer_rule(8, 1000, 100) == (0.7, 0.9)
    assert outer_rule(2, 16, 6).effective_rate < outer_rule(2, 16, 50).effective_rate
    assert gm.DiLoCo(codec="topk:0.1").outer_for(8, 1000) == (1, 0)


def test_auto_beside_a_value_is_refused(recipe: Path) -> None:
    with pytest.raises(ConfigError, match=r"outer_momentum.*auto"):
        gm.DiLoCo(outer="auto", outer_momentum=0.9)
    with pytest.raises(ConfigError, match=r"outer_momentum.*auto"):
        load_recipe(recipe, ["method.outer=auto", "method.outer_momentum=0.5"])


def test_a_command_line_replaces_the_recipe_and_says_so(
    recipe: Path, caplog: pytest.LogCaptureFixture
) -> None:
    auto, change = load_recipe(recipe), ["method.outer_momentum=0.5"]
    for fixed in (
        load_recipe(recipe, change),
        with_changes(auto, change),
        variant(auto, "diloco:outer_momentum=0.5"),
    ):
        assert outer_values_in(fixed.method.identity()) == (0.7, 0.5)
        assert with_changes(fixed, ["method.outer=auto"]).method == AUTO
        assert variant(fixed, "diloco:outer=auto").method == AUTO
    assert "outer_learning_rate" in caplog.messages[0]
    assert all("auto" in line and "outer_momentum" in line for line in caplog.messages)
    assert load_recipe(recipe, ["method.name=eager_diloco"]).method == gm.EagerDiLoCo(inner_steps=2)


@pytest.mark.parametrize("topology", ["random_pairs", "random_ring", "ring"])
@pytest.mark.parametrize("workers", [2, 3, 8, 64])
def test_gasloc_accepts_what_auto_chooses(topology: str, workers: int) -> None:
    for rounds in (5, 100, 10_000):
        values = gm.GASLoC(topology=topology).outer_for(workers, rounds)
        gm.GASLoC(topology=topology, **values._asdict()).validate_for(None, workers)


@pytest.mark.extended
@pytest.mark.parametrize(("workers", "rounds", "lines"), [(2, 10, 1), (2, 70, 0)])
def test_values_far_from_the_rule_get_one_line(
    workers: int, rounds: int, lines: int, capfd: pytest.CaptureFixture[str]
) -> None:
    simulate(gm.DiLoCo(inner_steps=20), rounds, workers=workers, task=Quadratic())
    assert capfd.readouterr().err.count("auto") == lines


def test_a_run_that_overshoots_says_so(capfd: pytest.CaptureFixture[str]) -> None:
    """The inner steps reach the optimum, so momentum can only carry the model past it."""
    training = gm.Training(optimizer="sgd", learning_rate=1.0, clip_norm=0, schedule="constant")
    more = {"task": Quadratic(condition=1), "training": training, "measure": gm.Measure(every=1)}
    simulate(gm.DiLoCo(inner_steps=1), 2, **more)
    assert "in round 1" in capfd.readouterr().err


@pytest.mark.parametrize("losses", [[], [2], [3, 2, 2.05], [1, 1e-6, 3e-6], [-1, -2], [1, None]])
def test_noise_is_no_overshoot(losses: list[float]) -> None:
    events = [{"kind": "measure", "round": n, "eval_loss": loss} for n, loss in enumerate(losses)]
    assert overshoot_warning(events, {}) is None


def test_the_sweep_behind_the_rule_computes_diloco() -> None:
    sweep = runpy.run_path(str(Path(__file__).parents[2] / "benchmarks" / "outer_sweep.py"))
    batches = sweep["batches_of"]("fine-tuning", 2, 2)

    class Task:
        def build(self) -> nn.Module:
            return nn.ParameterList(sweep["new_weights"]())

        def loss(self, model: Any, batch: torch.Tensor) -> torch.Tensor:
            return sweep["losses"]([each[None] for each in model], batch[None])[0]

        def train_batch(self, worker: int, step: int) -> torch.Tensor:
            return batches[step, worker]

        def eval_batches(self) -> list[torch.Tensor]:
            return [batches[0, 0]]

    training = gm.Training(learning_rate=2e-3, clip_norm=0)
    run = simulate(gm.DiLoCo(inner_steps=20), 2, task=Task(), training=training)
    weights = sweep["diloco"](sweep["new_weights"](), batches, 2e-3, [(1, 0), (0.7, 0.9)])
    loss = sweep["losses"](weights, batches[0, 0].expand(2, -1, -1))[1]
    assert float(loss) == pytest.approx(run.summary["eval_loss"], rel=1e-3)
