"""`compare` and `replay` with settings that the recipe's file does not have."""

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from gossamer.cli.replay import _recipe_of
from gossamer.deployment import job_of
from gossamer.errors import ConfigError
from gossamer.recipe.loading import load_recipe, variant, with_outer_values


def test_compare_takes_settings_that_only_the_compared_method_has(
    gossamer: Any, tmp_path: Path
) -> None:
    changes = ["method.merge=average", "train.tokens=64", "train.workers=2", "train.rounds=1"]
    asked = ["compare", "digits", *(f"--set={c}" for c in (*changes, "method.inner_steps=2"))]

    outcome = gossamer(*asked, "--method=decoupled_diloco", "--out", str(tmp_path / "out"))

    assert outcome.code != 2, outcome.err
    (recipe,) = map(load_recipe, tmp_path.glob("out/*/config.toml"))
    assert (dict(recipe.method)["merge"], recipe.train.tokens) == ("average", 64)
    assert "method.merge: unknown" in gossamer(*asked, "--method=diloco").error_line


def test_the_recipes_codec_goes_to_the_methods_that_take_one() -> None:
    recipe = load_recipe(Path("digits"), ["method.name=recommended"])

    assert [variant(recipe, name).method.codec for name in ("diloco", "storm")] == ["int8", "none"]


def test_replay_takes_settings_from_the_tape_but_no_code(tmp_path: Path) -> None:
    changes = ["seed=3", "method.name=recommended", "train.workers=2", "network.deadline=7s"]
    then = job_of(with_outer_values(load_recipe(Path("digits"), changes))).configuration
    then = json.loads(json.dumps(then))
    parts: Any = [SimpleNamespace(process={"configuration": then})]

    recipe = _recipe_of(tmp_path, Path("digits"), parts)

    assert (recipe.seed, recipe.method.codec, recipe.network.deadline) == (3, "auto", 7)
    then["method"]["name"] = "gossamer.methods:DecoupledDiLoCo"
    with pytest.raises(ConfigError, match="is not that of the run"):
        _recipe_of(tmp_path, Path("digits"), parts)
