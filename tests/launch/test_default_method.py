"""Runs of programs without `--method`: they take the recommended preset, and keep its values."""

from pathlib import Path

import pytest

from gossamer import deployment
from gossamer.cli.processes import _coordinated
from gossamer.errors import ConfigError
from gossamer.launch.local.program_run import new_run
from gossamer.launch.program_method import method_to_store
from gossamer.launch.sites.preparation import prepare_run
from gossamer.methods import PRESETS, RECOMMENDED, build_method
from gossamer.methods.auto_outer import outer_note
from gossamer.recipe.loading import (
    load_recipe,
    split_method,
    variant,
    with_changes,
    with_outer_values,
)

PROGRAM = {"words": ("python",), "workers": 2}


def test_launched_and_prepared_runs_outlast_a_change_of_the_preset(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name, preset = PRESETS[RECOMMENDED]
    launched = new_run(PROGRAM, [], tmp_path / "launched").asked
    prepare_run(tmp_path / "prepared", {"workers": 2}, [], coordinator="127.0.0.1:7700")

    monkeypatch.setitem(PRESETS, RECOMMENDED, ("diloco", {}))
    again = prepare_run(tmp_path / "prepared", {}, ["method.codec=int4"], coordinator=None)

    assert launched.resolved()[0].method == build_method(name, preset)
    assert split_method(again.settings.method or "") == (name, preset | {"codec": "int4"})


@pytest.mark.parametrize("name", ["factored_gossip", "gasloc"])
def test_a_systems_preset_has_the_defaults_rules_and_is_stored_by_its_values(name: str) -> None:
    stored, _ = method_to_store(f"{name}-auto", [])
    base, values = split_method(stored)
    preset = build_method(base, values)
    assert base == name and preset == build_method(f"{name}-auto", {})
    assert preset.divides_batch and preset.scaling_rule.always and values["outer"] == "auto"
    paper = build_method(name, {})
    assert not (paper.divides_batch or paper.scaling_rule.is_on)


@pytest.mark.parametrize("method", [None, "gasloc", "GlobalM1LocalM2-subset:codec=int8"])
def test_a_coordinator_keeps_the_method_of_its_store(
    method: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, first = _coordinated(None, method, 2, 10, [], store=tmp_path / "store")
    monkeypatch.setitem(PRESETS, RECOMMENDED, ("diloco", {}))
    monkeypatch.setattr(deployment, "stored_configuration", lambda _: first)

    assert _coordinated(None, None, 2, 10, [], store=tmp_path / "store")[1] == first


@pytest.mark.parametrize(
    ("given", "changes"),
    [({"method": "recommended:outer_momentum=0.5"}, []), ({}, ["method.outer_momentum=0.5"])],
)
def test_a_setting_changes_the_preset(
    given: dict[str, str], changes: list[str], tmp_path: Path
) -> None:
    _, configuration = new_run(PROGRAM | given, changes, tmp_path / "run").asked.resolved()

    assert configuration["method"].items() >= {"outer_momentum": 0.5, "codec": "auto"}.items()


def test_a_named_method_gets_only_the_given_settings() -> None:
    assert method_to_store("decoupled_diloco", ["seed=1"]) == ("decoupled_diloco", ["seed=1"])
    text, _ = method_to_store('a.py:B:x=["a,b"],y="true"', ["method.z={k=inf}", "method.t=true"])
    values = {"x": ["a,b"], "y": "true", "z": {"k": float("inf")}, "t": True}
    assert split_method(text) == ("a.py:B", values)
    with pytest.raises(ConfigError, match="give --method gasloc"):
        method_to_store(None, ["method.name=gasloc"])


@pytest.mark.parametrize(
    ("setting", "merge_every"),
    [("inner_steps=50", "round"), ("outer_learning_rate=0.9", "round"), ("codec=int4", "auto")],
)
def test_a_given_interval_or_outer_value_is_kept(setting: str, merge_every: str) -> None:
    change, written = f"method.{setting}", f"{RECOMMENDED}:{setting}"
    recipe = variant(load_recipe(Path("digits")), RECOMMENDED)
    stored, _ = method_to_store(None, [])
    texts = written, method_to_store(written, [])[0], method_to_store(stored, [change])[0]
    methods = [build_method(*split_method(text)) for text in texts]
    methods += [variant(recipe, written).method]
    methods += [with_changes(with_outer_values(recipe), [change]).method]

    assert {(own.merge_every, own.step_factor) for own in methods} == {(merge_every, "auto")}
    assert variant(recipe, f"{written},merge_every=auto").method.merge_every == "auto"


def test_outer_values_are_named_only_where_the_preset_has_any() -> None:
    method = build_method(RECOMMENDED, {})
    assert outer_note(method, 4, 40) is None
    assert outer_note(method, 4, 5000) is None
    by_rounds = build_method(RECOMMENDED, {"merge_every": "round"})
    assert "outer_momentum = 0.9" in outer_note(by_rounds, 4, 5000)
