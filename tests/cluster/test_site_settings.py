"""Sites of a recipe choose `accumulate` and `precision` themselves."""

import asyncio
from pathlib import Path

import pytest

from gossamer.cli.processes import load_cluster_recipe
from gossamer.cli.replay import _recipe_of
from gossamer.cluster.changes import changes_between, check_changes
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.process.worker import WorkerProcess
from gossamer.deployment import job_of
from gossamer.lab.replay.conductor import Replay
from gossamer.lab.replay.tapes import read_tapes
from harnesses.coordinators import running

RECIPE = """
task = { name = "text", model = "llama-nano", eval_sequences = 2 }
train = { workers = 2, rounds = 2, batch_size = 4, sequence_length = 8 }
method = { name = "diloco", inner_steps = 2 }
"""


@pytest.mark.standard
def test_sites_that_differ_train_in_one_run_which_replays(tmp_path: Path) -> None:
    recipe, run = tmp_path / "my.toml", tmp_path / "run"
    recipe.write_text(RECIPE)
    plain, *jobs = (
        job_of(load_cluster_recipe(recipe, changes))
        for changes in ([], ["train.accumulate=2"], ["train.precision=bf16"])
    )
    about = {"configuration": plain.configuration, "workers": 2, "rounds": 2, "deadline": 60.0}

    async def train() -> None:
        async with running(tmp_path, **about) as (_, address):
            workers = [
                WorkerProcess(job, ProcessLink(address), worker=worker, folder=run)
                for worker, job in enumerate(jobs)
            ]
            await asyncio.gather(*(worker.run() for worker in workers))

    asyncio.run(train())
    parts = read_tapes(run)
    outcomes = Replay(parts, job_of(_recipe_of(run, recipe, parts))).run()
    assert [(each.has_finished, each.differs_at) for each in outcomes] == [(True, None)] * 2

    resumed = plain.configuration, jobs[0].configuration
    check_changes(*resumed, has_syncers=False, is_finished=False)
    assert changes_between(*resumed) == {"train.accumulate": [1, 2]}
