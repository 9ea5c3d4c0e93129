"""Builds the task and the model of a recipe, to find its mistakes before the run."""

from dataclasses import dataclass
from typing import Any

import torch

from gossamer.core.introspection import implements
from gossamer.errors import ConfigError
from gossamer.methods.base import training_of
from gossamer.notices import notify_once
from gossamer.recipe.loading import Recipe, with_outer_values
from gossamer.recipe.runtime_support import refuse_simulated
from gossamer.sim.faults.schedule import FaultPlan
from gossamer.sim.run_state import count_peers
from gossamer.tasks.site_data import SITE, build_task
from gossamer.training.layout import ParameterLayout
from gossamer.training.task import Prepares, Task, examples_of


@dataclass(frozen=True, slots=True)
class Prepared:
    """A recipe that is known to be runnable, with the objects that were built to find out."""

    recipe: Recipe
    task: Task
    layout: ParameterLayout

    def arguments(self) -> dict[str, Any]:
        """Return the arguments of `simulate` for this recipe."""
        recipe = self.recipe
        return {
            "method": recipe.method,
            "task": self.task,
            "workers": recipe.train.workers,
            "rounds": recipe.train.rounds,
            "seed": recipe.seed,
            "training": recipe.train,
            "network": recipe.network,
            "timing": recipe.timing,
            "faults": recipe.faults,
            "measure": recipe.measure,
            "numerics": recipe.run.numerics,
            "batched": recipe.run.batched,
            "founding": recipe.cluster,
        }


def check_site_data(recipe: Recipe, task: Task) -> None:
    """Raise `ConfigError` unless this machine has all sites' own data, for a prepared task."""
    train, data = recipe.train, recipe.task.site_data()
    if train.data_weights is None:
        return
    for worker in range(train.workers):
        examples_of(task, worker, is_needed=train.data_weights == "size")
    if data is not None and SITE not in data and train.workers > 1:
        notify_once(
            "one_file_for_all",
            f"with train.data_weights each worker reads all of {data}; to give each its own data "
            f"on one machine, write {SITE} in task.data for the worker's index",
        )


def prepare(recipe: Recipe) -> Prepared:
    """Build and check everything that a run needs: task, model (on meta), plans, data shards.

    Raises `ConfigError`; leaves nothing behind.
    """
    recipe = with_outer_values(recipe)
    workers = recipe.train.workers
    training_of(recipe.method, recipe.train)  # refuses what the method would ignore
    task = build_task(recipe.task, recipe.train)
    with torch.device("meta"):
        layout = ParameterLayout.of(task.build())
    recipe.method.validate_for(layout, workers)
    recipe.method.check_growth(workers, recipe.cluster.max_workers or workers)
    recipe.measure.validate_for(task)
    num_peers = count_peers(recipe.method, workers, recipe.faults)
    recipe.network.validate_for(num_peers)
    recipe.timing.validate_for(workers)
    reason = recipe.method.needs_numerics()
    if recipe.run.numerics == "none" and reason is not None:
        raise ConfigError(f'run.numerics = "none" does not suit {recipe.method.name}: {reason}')
    if recipe.run.numerics == "none" and recipe.run.checkpoint_every:
        raise ConfigError(
            'run.checkpoint_every: with run.numerics = "none" there is nothing to save'
        )
    if recipe.run.numerics == "real" and implements(task, Prepares):
        num_steps = recipe.train.rounds * recipe.method.inner_steps
        task.prepare(num_workers=workers, seed=recipe.seed, num_steps=num_steps)
    if recipe.run.numerics == "real" and recipe.run.world == "sim":
        check_site_data(recipe, task)
    FaultPlan(recipe.faults, num_peers, recipe.seed)  # refuses faults of workers that are not there
    if recipe.run.world == "cluster":
        refuse_simulated(recipe)
    return Prepared(recipe, task, layout)
