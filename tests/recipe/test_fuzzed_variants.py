"""Any text of `--method`, `--set` or `--tune` gives a value or a `ConfigError`."""

from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from gossamer.core.files.text_files import parse_toml
from gossamer.errors import ConfigError
from gossamer.lab.experiments.tuning import TunedRange
from gossamer.methods import METHODS, PRESETS, find_method
from gossamer.recipe.loading import (
    build_recipe,
    dump_recipe,
    flat,
    recipe_tables,
    variant,
    with_changes,
)
from gossamer.recipe.overrides import split_outside_brackets
from harnesses.tiers import by_tier

RECIPE = build_recipe({"method": {"name": "diloco"}}, base=Path())
KEYS = sorted(
    {key for key, _ in flat(recipe_tables(RECIPE))}
    | {f"{name}.{key}" for name, table in RECIPE if name != "seed" for key in dict(table)}
    | set(dict(RECIPE))
)
NAMES = [*METHODS, *PRESETS]

ATOMS = st.sampled_from(
    [
        *("0", "1", "2", "-1", "0.5", "1e308", "1e-320", "nan", "inf", "true", "1979-05-27"),
        *("9" * 400, "9" * 5000, "0x" + "f" * 5000, "[" * 600, "{a=" * 600, '""', '"\\u0000"'),
        *('"ring"', '"edges"', "topk", "topk:0.1", "int4", "pair", "1s", "a+b", "\0", "\udcff"),
    ]
)
NOISE = st.text("[]{}\"'=,:+.\\ \n#~/a1é\0", max_size=8)
VALUES = st.recursive(
    ATOMS | NOISE,
    lambda inner: st.one_of(
        st.lists(inner, max_size=3).map(lambda items: f"[{','.join(items)}]"),
        st.builds("{{{}={}}}".format, st.sampled_from(["name", "worker", "self", "x"]), inner),
    ),
    max_leaves=4,
)


@st.composite
def variants(draw: st.DrawFn) -> str:
    name = draw(st.sampled_from(NAMES))
    keys = st.sampled_from([*find_method(name)[0].model_fields, "name", "self", ""])
    pairs = draw(st.lists(st.builds("{}={}".format, keys, VALUES), max_size=2))
    return f"{name}:{','.join(pairs)}"


@pytest.mark.slow
@settings(max_examples=by_tier(200))
@given(variants() | NOISE | st.builds("{}.py:{}".format, NOISE, NOISE | st.just("A")))
@example("diloco:inner_steps=" + "9" * 5000)
@example("diloco:codec=0x" + "f" * 5000)
@example("diloco:codec=" + "[" * 600)
@example("gasloc:topology={name='ring',self=1}")
@example("~\0.py:A")
@example("~a/b.py:A")
@example(".:A")
@example("a" * 300 + ".py:A")
def test_a_variant_is_refused_or_can_be_stored(text: str) -> None:
    try:
        recipe = variant(RECIPE, text)
        stored = dump_recipe(recipe).encode().decode()
    except ConfigError:
        return
    assert build_recipe(parse_toml(stored), base=Path()).method == recipe.method


@pytest.mark.slow
@settings(max_examples=by_tier(200))
@given(st.sampled_from(KEYS) | NOISE, VALUES)
@example("task.data", "\0")
@example("network", "\0")
@example("network", "a" * 300)
@example("train.self", "1")
@example("method.name", "0")
def test_a_change_is_refused_or_can_be_stored(key: str, value: str) -> None:
    with suppress(ConfigError):
        dump_recipe(with_changes(RECIPE, [f"{key}={value}"])).encode()


@given(ATOMS, ATOMS)
@example("1", "9" * 400)
@example("-1e308", "1e308")
def test_a_range_is_refused_or_has_a_middle(low: str, high: str) -> None:
    with suppress(ConfigError):
        found = TunedRange.parse(f"key={low}..{high}")
        assert found.low <= found.at(0.5) <= found.high


@given(NOISE)
def test_splitting_loses_nothing(text: str) -> None:
    assert ",".join(split_outside_brackets(text)) == text
