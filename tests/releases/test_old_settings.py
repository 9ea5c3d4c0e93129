"""Recipes, settings and flags of the first release are accepted, with a line about the new ones."""

from pathlib import Path

import pytest

import gossamer as gm
from gossamer.deployment import job_of, line_of
from gossamer.errors import ConfigError
from gossamer.methods import AcceleratedGASLoC, GASLoC
from gossamer.recipe.loading import Recipe, load_recipe, variant, with_changes
from gossamer.tasks.toy import TinyMLP

REAL = '[task]\nname = "least_squares"\n[method]\nname = "diloco"\n[run]\nworld = "cluster"\n'
THEN = AcceleratedGASLoC(topology="random_pairs", alpha=1.0, gamma=0.5, eta=0.6)


def load(folder: Path, text: str, *changes: str) -> Recipe:
    (folder / "r.toml").write_text(text)
    return load_recipe(folder / "r.toml", changes)


@pytest.mark.parametrize("in_file", [True, False])
def test_keys_of_the_cluster_section_keep_their_effect(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, in_file: bool
) -> None:
    old = ["checkpoint_every=3", 'rejoin_moments="keep"', "rate=1000", 'delay="20ms"']
    if in_file:
        recipe = load(tmp_path, REAL + "[cluster]\n" + "\n".join(old))
    else:
        recipe = load(tmp_path, REAL, *(f"cluster.{change}" for change in old))
    job = job_of(recipe)
    assert (job.checkpoint_every, job.rejoin_moments) == (3, "keep")
    assert line_of(recipe, None) == (1000, 0.02)
    assert job.step_time_s < 1e-6  # steps were paced only with `pace`
    (line,) = caplog.messages
    assert "cluster.rate is now network.bandwidth" in line and "run.checkpoint_every" in line


def test_pace_alone_does_not_narrow_the_line(tmp_path: Path) -> None:
    recipe = load(tmp_path, REAL + '[timing]\nstep_time = "2s"\n[cluster]\npace = true')
    rate, delay = line_of(recipe, None)
    assert job_of(recipe).step_time_s == 2 and rate is not None and rate > 1e11 and delay == 0


def test_a_change_counts_whichever_name_the_file_has(tmp_path: Path) -> None:
    old, new = REAL + "[cluster]\ncheckpoint_every = 3", REAL + "checkpoint_every = 3"
    assert load(tmp_path, old, "run.checkpoint_every=5").run.checkpoint_every == 5
    assert load(tmp_path, new, "cluster.checkpoint_every=5").run.checkpoint_every == 5


@pytest.mark.parametrize("in_file", [True, False])
@pytest.mark.parametrize("rate", [100, 2e6])
def test_a_plain_rate_is_bytes_per_second(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, in_file: bool, rate: float
) -> None:
    if in_file:
        recipe = load(tmp_path, REAL + f"[network]\nupload = {rate}")
    else:
        recipe = load(tmp_path, REAL, f"network.upload={rate}")
    assert recipe.network.upload == rate
    (line,) = caplog.messages
    assert f'read as bytes per second (upload = "{rate}B/s")' in line


def test_settings_of_the_first_gasloc_lead_to_the_accelerated_one(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    base = load(tmp_path, REAL)
    methods = [
        load(tmp_path, REAL.replace('"diloco"', '"gasloc"\neta = 0.6')).method,
        load(tmp_path, REAL, "method.name=gasloc", "method.eta=0.6").method,
        with_changes(base, ["method.name=gasloc", "method.eta=0.6"]).method,
        variant(base, "gasloc:eta=0.6").method,
        gm.build_method("gasloc", {"eta": 0.6}),
        GASLoC(eta=0.6),
    ]
    assert methods == [THEN] * len(methods)
    (line,) = caplog.messages
    assert "gasloc_accelerated" in line
    assert type(GASLoC(outer_momentum=0.5)) is type(variant(base, "gasloc").method) is GASLoC


@pytest.mark.parametrize("name", ["gasloc", "gasloc_accelerated"])
def test_naming_the_method_of_an_old_recipe_keeps_its_settings(tmp_path: Path, name: str) -> None:
    old = REAL.replace('"diloco"', '"gasloc"\neta = 0.6')
    assert load(tmp_path, old, f"method.name={name}").method == THEN


def test_form_b_is_refused_where_workers_drift_apart() -> None:
    """On the complete graph alpha = 1.6 gives W the eigenvalue -0.6, which only form A bears."""
    settings = {"topology": "complete", "alpha": 1.6, "gamma": 0.5, "inner_steps": 1}
    gm.simulate(method=GASLoC(**settings), task=TinyMLP(), workers=4, rounds=1)
    with pytest.raises(ConfigError, match="drift apart"):
        gm.simulate(method=GASLoC(form="B", **settings), task=TinyMLP(), workers=4, rounds=1)
