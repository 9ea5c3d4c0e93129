"""No setting of a recipe is accepted and ignored: it is used, refused, or named in a note."""

import ast
from pathlib import Path
from typing import Any

import pytest

import gossamer
from gossamer import cli
from gossamer.cli import processes
from gossamer.deployment import coordinator_of
from gossamer.errors import ConfigError
from gossamer.launch.program_recipe import of_user_loops, program_settings
from gossamer.methods import METHODS
from gossamer.recipe.loading import Recipe, build_recipe
from gossamer.recipe.runtime_support import (
    refuse_simulated,
    unlaunched,
    unmeasured,
    unplayed,
    unsimulated,
)
from gossamer.recipe.validation import prepare
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.tasks.registry import TASKS
from gossamer.training.settings import Training

USED, NOTED, REFUSED = "used", "noted", "refused"
EVERYWHERE = (USED, USED, USED)
MODELLED = (USED, NOTED, NOTED)
SIMULATED = (USED, REFUSED, REFUSED)
LAUNCHED = (USED, USED, NOTED)
REAL = (NOTED, USED, USED)
SPANS = {"start": "1s", "duration": "1s"}

# Each key: a value, and what becomes of it in a simulation, with `launch`, and with `coordinator`.
KEYS: dict[str, tuple[Any, tuple[str, str, str]]] = {
    "network.bandwidth": ("1Gbit/s", MODELLED),
    "network.upload": ("1Gbit/s", MODELLED),
    "network.download": ("1Gbit/s", MODELLED),
    "network.latency": ("1ms", MODELLED),
    "network.workers": ([{"worker": 0, "upload": "1Gbit/s"}], MODELLED),
    "network.pairs": ([{"source": 0, "destination": 1, "latency": "1ms"}], MODELLED),
    "network.outbound_only": ([1, 2], MODELLED),
    "network.relay": ({"worker": 0}, MODELLED),
    "network.connections": (8, MODELLED),
    "network.failure_probability": (0.1, SIMULATED),
    "network.failure_unit": ("step", SIMULATED),
    "network.corruption_probability": (0.1, SIMULATED),
    "network.deadline": ("9s", EVERYWHERE),
    "network.keepalive": ("2s", EVERYWHERE),
    "timing.parameters": (1000, MODELLED),
    "timing.payload_dtype": ("bf16", MODELLED),
    "timing.ranks": (8, MODELLED),
    "timing.syncer_cores": (4, MODELLED),
    "timing.trains_on_cpu": (True, MODELLED),
    "timing.plain_bf16": (True, MODELLED),
    "timing.disk_rate": ("250MB/s", MODELLED),
    "timing.step_time": ("1s", MODELLED),
    "timing.speeds": ([1, 1, 2], MODELLED),
    "timing.jitter": (0.1, MODELLED),
    "timing.stall_probability": (0.1, MODELLED),
    "timing.stall_time": ("2s", MODELLED),
    "faults.outages": ([{"worker": 0, **SPANS}], SIMULATED),
    "faults.partitions": ([{"groups": [[0]], **SPANS}], SIMULATED),
    "faults.broken_paths": ([{"source": 0, "destination": 1, **SPANS}], SIMULATED),
    "faults.slow": ([{"worker": 0, "factor": 2, **SPANS}], SIMULATED),
    "faults.hangs": ([{"worker": 0, **SPANS}], SIMULATED),
    "faults.stuck": ([{"worker": 0, **SPANS}], SIMULATED),
    "faults.coordinator_restarts": ([SPANS], SIMULATED),
    "faults.crashes": ([{"worker": 0, "start": "1s"}], SIMULATED),
    "faults.joins": ([{"start": "1s"}], SIMULATED),
    "faults.leaves": ([{"worker": 0, "start": "1s"}], SIMULATED),
    "faults.wild_updates": ([{"worker": 0, "start": "0s"}], SIMULATED),
    "faults.chaos": ({"chips": 100}, SIMULATED),
    "faults.outage_rate": (1, SIMULATED),
    "faults.hang_rate": (1, SIMULATED),
    "faults.slow_rate": (1, SIMULATED),
    "faults.crash_rate": (1, SIMULATED),
    "faults.mean_outage": ("1s", SIMULATED),
    "faults.mean_hang": ("1s", SIMULATED),
    "faults.mean_slow": ("1s", SIMULATED),
    "faults.slow_factor": (3, SIMULATED),
    "faults.mean_downtime": ("1s", SIMULATED),
    "faults.rejoin_moments": ("reset", EVERYWHERE),
    "measure.every": (2, EVERYWHERE),
    "measure.workers": (True, LAUNCHED),
    "measure.samples": (1, LAUNCHED),
    "measure.inner_consensus": (True, SIMULATED),
    "cluster.first_step": ("1h", REAL),
    "cluster.min_workers": (2, EVERYWHERE),
    "cluster.max_workers": (8, EVERYWHERE),
    "cluster.retire_after": ("1h", EVERYWHERE),
    "cluster.start_timeout": ("5s", EVERYWHERE),
    "cluster.joiners_per_donor": (1, EVERYWHERE),
    "cluster.checkpoint_every": (2, EVERYWHERE),
    "cluster.state_on": ("host", (NOTED, REFUSED, REFUSED)),
    "cluster.keep_checkpoints": (5, REAL),
    "cluster.milestone_every": (5, REAL),
    "cluster.coordinator": ("127.0.0.1:7701", REAL),
    "cluster.listen": ("127.0.0.1:7702", REAL),
    "cluster.certificates": ("certs", REAL),
    "cluster.deliver_model": (False, REAL),
    "cluster.restarts": (1, (NOTED, USED, NOTED)),
    "run.world": ("cluster", EVERYWHERE),
    "run.numerics": ("none", SIMULATED),
    "run.batched": (True, SIMULATED),
    "run.track": (["tensorboard"], EVERYWHERE),
    "run.play": (True, REAL),
    "run.checkpoint_every": (2, EVERYWHERE),
    "run.threads": (1, EVERYWHERE),
    "run.tape": (False, REAL),
}
NEEDS = {
    "network.relay": "network.outbound_only",
    "network.failure_unit": "network.failure_probability",
    "timing.stall_time": "timing.stall_probability",
    "faults.mean_outage": "faults.outage_rate",
    "faults.mean_hang": "faults.hang_rate",
    "faults.mean_slow": "faults.slow_rate",
    "faults.slow_factor": "faults.slow_rate",
    "faults.mean_downtime": "faults.crash_rate",
    "cluster.start_timeout": "cluster.min_workers",
}
SHARED_CODE = {"seed", "task", "train", "method"}  # read by the code that both runtimes run


def recipe_with(given: dict[str, Any]) -> Recipe:
    tables: dict[str, dict[str, Any]] = {
        "task": {"name": "least_squares"},
        "method": {"name": "local_sgd", "inner_steps": 2},
        "train": {"workers": 3, "rounds": 12},
    }
    for key, value in given.items():
        section, _, name = key.partition(".")
        tables.setdefault(section, {})[name] = value
    return build_recipe(tables, base=Path.cwd())


def test_every_key_is_classified() -> None:
    """A new key belongs in `KEYS`, once each runtime uses it, refuses it or names it."""
    recipe = recipe_with({})
    sections = set(Recipe.model_fields) - SHARED_CODE
    keys = {f"{s}.{name}" for s in sections for name in type(getattr(recipe, s)).model_fields}
    assert keys == set(KEYS)


def test_every_key_of_training_methods_and_tasks_is_read() -> None:
    package = Path(gossamer.__file__).parent
    sources = package.rglob("*.py")
    read = {
        node.attr if isinstance(node, ast.Attribute) else node.id  # tasks take theirs as arguments
        for source in sources
        if source.relative_to(package).parts[0] in ("training", "tasks", "methods")
        for node in ast.walk(ast.parse(source.read_text()))
        if isinstance(node, ast.Attribute | ast.Name) and isinstance(node.ctx, ast.Load)
    }
    for kind in (Training, *METHODS.values(), *TASKS.values()):
        assert set(kind.model_fields) <= read, kind


@pytest.mark.parametrize("key", KEYS)
def test_a_key_that_is_not_used_is_refused_or_named(key: str) -> None:
    value, expected = KEYS[key]
    needed = {NEEDS[key]: KEYS[NEEDS[key]][0]} if key in NEEDS else {}
    recipe = recipe_with({**needed, key: value})
    section = key.partition(".")[0]

    def fate(*notes: str | None) -> str:
        is_named = any(key in note or f"[{section}]" in note for note in notes if note)
        return NOTED if is_named else USED

    try:
        refuse_simulated(recipe)
        launched = fate(unplayed(recipe))
        by_hand = fate(unplayed(recipe), unmeasured(recipe), unlaunched(recipe))
    except ConfigError as error:
        assert fate(str(error)) == NOTED
        launched = by_hand = REFUSED
    assert (fate(unsimulated(recipe)), launched, by_hand) == expected


@pytest.mark.parametrize("key", [key for key in NEEDS if not key.startswith("cluster")])
def test_a_key_without_the_one_that_it_needs_is_named(key: str) -> None:
    note = unsimulated(recipe_with({key: KEYS[key][0]}))
    assert note == f"this simulation ignores {key} (without {NEEDS[key]})"


def test_without_a_recipe_the_coordinator_uses_each_key_that_it_accepts(tmp_path: Path) -> None:
    def started(*keys: str) -> object:
        values = {key: value for key, (value, _) in KEYS.items()}
        values |= {"seed": 1, "train.batch_sizes": [2, 1, 1], "train.tokens": 99}
        values["train.data_weights"] = [3, 1, 1]
        values["train.global_batch"] = "keep"
        changes = [f"{key}={values[key]}" for key in keys]
        recipe, shared = of_user_loops(
            "decoupled_diloco", 3, 2, changes, allowed=program_settings(), base=tmp_path
        )
        of_command = recipe.cluster.certificates, recipe.cluster.deliver_model
        return coordinator_of(recipe, shared, store=tmp_path), of_command

    for key in program_settings():
        needed = [NEEDS[key]] if key in NEEDS else []
        assert started(*needed, key) != started(*needed), key
    for key in set(KEYS) - set(program_settings()):
        with pytest.raises(ConfigError, match=f"--set {key}: would be ignored"):
            started(key)


def test_the_commands_print_the_notes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "my.toml"
    path.write_text(
        '[task]\nname = "least_squares"\n[method]\nname = "local_sgd"\ninner_steps = 1\n'
        '[train]\nworkers = 2\nrounds = 1\n[network]\nlatency = "1ms"\n'
        '[cluster]\nfirst_step = "1h"\nrestarts = 1\n'
    )
    assert cli.run(["train", str(path), "--out", str(tmp_path / "run")]) == 0
    assert "ignores cluster.first_step and cluster.restarts" in capsys.readouterr().err
    processes._coordinated(path, None, None, None, [], store=None)
    notes = capsys.readouterr().err
    assert "ignores cluster.restarts" in notes and "ignores network.latency" in notes


def simulated(given: dict[str, Any]) -> SimulationResult:
    return simulate(**prepare(recipe_with(given)).arguments(), checkpoint_every=1)


def events(result: SimulationResult, kind: str) -> list[dict[str, Any]]:
    return [event for event in result.history if event["kind"] == kind]


def test_a_simulated_donor_takes_only_so_many_joiners() -> None:
    crashes = [{"worker": worker, "start": "0.1s", "return_after": "0.1s"} for worker in (1, 2)]
    for limit, num_rounds in ((2, 1), (1, 2)):
        result = simulated({"faults.crashes": crashes, "cluster.joiners_per_donor": limit})
        joined = events(result, "joined")
        assert len(joined) == 2 and len({event["round"] for event in joined}) == num_rounds


@pytest.mark.extended
@pytest.mark.parametrize("timeout_s", [5, 500])
def test_a_simulated_run_goes_on_with_min_workers_after_the_timeout(timeout_s: int) -> None:
    back = [{"worker": worker, "start": "1s", "return_after": "1s"} for worker in (0, 1)]
    crashes = {"faults.crashes": [*back, {"worker": 2, "start": "1s"}]}
    patient = simulated(crashes | {"cluster.retire_after": "1h"})
    assert 3600 < events(patient, "resumed")[0]["time_s"] < 3700
    founding = {"cluster.min_workers": 2, "cluster.start_timeout": f"{timeout_s}s"}
    result = simulated(crashes | founding)
    resumed_s = [event["time_s"] for event in events(result, "resumed")]
    assert resumed_s == pytest.approx([2 + timeout_s] * 2, abs=0.01)
    assert result.workers == (0, 1)
