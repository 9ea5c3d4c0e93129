"""The codecs that "auto" stands for, and the plans, comparisons and advice that depend on them."""

from pathlib import Path

import pytest

import gossamer as gm
from gossamer.comm.context import MethodState
from gossamer.errors import ConfigError
from gossamer.methods import Method, build_method
from gossamer.methods.auto_outer import resolve_outer
from gossamer.recipe.loading import load_recipe, split_method, variant, with_changes
from gossamer.runtime.performance.costs import ModelSize
from gossamer.runtime.performance.remedies import Load, cycle_bytes, for_merges, traffic_line
from harnesses.toy_tasks import TinyMLP

LARGE = ModelSize(numel=10**9, num_bytes=4e9)


def preset(settings: str = "", rounds: int = 40) -> Method:
    return resolve_outer(build_method(*split_method(f"recommended:{settings}")), 2, rounds)


@pytest.mark.parametrize(
    ("settings", "rounds", "codec"),
    [
        ("", 999, "ternary"),
        ("", 1000, "ternary"),
        ("inner_steps=50", 40, "int4"),
        ("outer_momentum=0.5", 40, "int4"),
        ("codec=ternary,syncers=2", 40, "ternary"),
    ],
)
def test_the_preset_sends_few_bits_and_keeps_errors(settings: str, rounds: int, codec: str) -> None:
    method = preset(settings, rounds)
    encoding = method.encoding(MethodState())
    assert (encoding.codec, encoding.codec_down) == (codec, codec)
    assert encoding.keeps_error and encoding.keeps_error_down
    assert encoding.syncer_error_bytes(4) == 2
    assert method.codec_risk() is None and method.identity()["codec_down"] == "auto"


@pytest.mark.extended
@pytest.mark.parametrize(
    "setting",
    [
        *("codec=none", "codec=int4", "codec=topk:0.5", "codec_down=none"),
        *("error_feedback=true", "error_feedback=false"),
        *("quorum=2", "waits=true", "due_steps=1", "grace=0.5", "merge=rda", "blend=0.5"),
        "syncers=2,syncers_divide=learners",
    ],
)
def test_other_settings_train_as_with_int8(setting: str) -> None:
    setting += ",inner_steps=4,merge_every=auto"
    auto, int8 = (
        gm.simulate(method=preset(settings), task=TinyMLP(), workers=2, rounds=2).parameters
        for settings in (setting, f"codec=int8,codec_down=int8,{setting}")
    )
    assert auto.equal(int8)


def test_other_methods_refuse_auto_and_are_compared_with_int8() -> None:
    with pytest.raises(ConfigError, match='only decoupled_diloco takes "auto"'):
        gm.DiLoCo(codec="auto")
    recipe = variant(load_recipe(Path("digits")), "recommended")
    assert variant(recipe, "gasloc").method.codec == "int8"
    assert with_changes(recipe, ["method.name=diloco"]).method.codec == "int8"
    assert variant(recipe, "recommended").method.codec == "auto"
    assert with_changes(recipe, ["method.name=recommended"]).method.codec == "auto"


def test_three_levels_get_a_warning_where_their_errors_are_lost() -> None:
    for method in gm.DiLoCo(codec="ternary"), preset("codec_down=ternary,due_steps=2"):
        assert '"int8" is safe' in (method.codec_risk() or "")


def test_announced_traffic_has_the_codec_in_use_and_advice_only_if_it_is_large() -> None:
    assert cycle_bytes(preset(), LARGE, 2)[:2] == pytest.approx([1.65e9 / 8] * 2, rel=0.02)
    sizes = LARGE, ModelSize(numel=10**6, num_bytes=4e6)
    large, small = (traffic_line(preset(), size, 2, 40, 3) for size in sizes)
    assert "--rate" in large and "inner_steps" not in large and "send less" not in small


def test_advice_for_slow_links_keeps_frequent_merges_and_their_codec() -> None:
    advice = for_merges(preset(), LARGE, Load(1.8, 1.8, is_even=False), 2)
    advised = preset(advice.removeprefix("Settings that fit: "))
    assert (advised.inner_steps, advised.codec_in_use) == (120, "ternary")
