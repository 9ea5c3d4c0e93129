"""Recipes with `train.data_weights`, whose sites each read their own file."""

import pytest
import torch

from gossamer.deployment import job_of
from gossamer.errors import ConfigError
from gossamer.recipe.loading import dump_recipe, load_recipe
from gossamer.recipe.validation import prepare
from gossamer.sim.simulate import simulate

RECIPE = """
task = {name = "text", model = "llama-nano", data = "own-{site}.txt", eval_sequences = 2}
train = {workers = 2, rounds = 1, batch_size = 2, sequence_length = 8, data_weights = "size"}
method = {name = "diloco", inner_steps = 2}
"""
TEXTS = {0: "a" * 300 + "b" * 900, 1: "x" * 200 + "y" * 200}


def recipe_in(folder, sites, *changes, text=RECIPE):
    folder.mkdir(exist_ok=True)
    for site in sites:
        (folder / f"own-{site}.txt").write_text(TEXTS[site])
    (folder / "r.toml").write_text(text)
    return load_recipe(folder / "r.toml", ["run.world=cluster", *changes])


def test_each_site_reads_all_of_its_file_and_no_other(tmp_path):
    for site, text in TEXTS.items():
        task = prepare(recipe_in(tmp_path / str(site), [site])).task
        read = torch.cat([task.train_batch(site, step) for step in range(70)])
        assert {*read.flatten().tolist()} == {*text.encode()}
        with pytest.raises(ConfigError, match=rf"no file .*own-{1 - site}\.txt"):
            task.train_batch(1 - site, 0)


@pytest.mark.parametrize("name", ["text", "causal_lm"])
def test_machines_with_other_data_or_none_agree_unless_their_models_differ(tmp_path, name):
    def configuration(sites, *changes):
        recipe = recipe_in(tmp_path / f"m{len(sites)}", sites, f"task.name={name}", *changes)
        return job_of(prepare(recipe).recipe).configuration

    assert configuration([]) == configuration([1]) == configuration([0, 1], "task.data=own-0.txt")
    assert configuration([]) != configuration([], "task.model=llama-tiny")


def test_a_simulation_weights_and_pools_by_the_sizes_of_the_files(tmp_path):
    recipe = recipe_in(tmp_path, TEXTS)
    assert recipe_in(tmp_path / "run", [], text=dump_recipe(recipe)).task == recipe.task
    prepared = prepare(recipe)
    result, task = simulate(**prepared.arguments()), prepared.task
    model = task.build()
    model.load_state_dict(result.averaged, strict=False)
    large, small = (task.loss(model, *task.eval_batches_of(site)).item() for site in TEXTS)
    assert result.summary["data_weights"] == [0.75, 0.25]
    assert result.summary["eval_loss"] == pytest.approx(0.75 * large + 0.25 * small, rel=1e-5)


@pytest.mark.parametrize(
    "value",
    ["[1]", "[1,2,3]", "[2,-1]", "[nan,1]", "[inf,1]", "[0,0]", "[]", "[true,1]", "big", "2"],
)
def test_wrong_weights_are_refused_in_one_line(tmp_path, value):
    with pytest.raises(ConfigError, match=r"^train\.data_weights: .* needed.*; got .*$"):
        recipe_in(tmp_path, [], f"train.data_weights={value}")


def test_settings_that_contradict_own_data_are_refused(tmp_path):
    with pytest.raises(ConfigError, match="no further site"):
        recipe_in(tmp_path, [], "cluster.max_workers=3")
    with pytest.raises(ConfigError, match=r"set train\.data_weights"):
        recipe_in(tmp_path, TEXTS, text=RECIPE.replace(', data_weights = "size"', ""))
