"""TRL's Trainers with rollouts as sites."""

import json
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import gossamer as gm
from gossamer.integrations import GossamerCallback
from harnesses import rollout_site
from harnesses.joining import PATIENCE_S, coordinator_and_syncers
from harnesses.rollout_site import GROUP, RATE, make_distiller, make_trainer, notes_in, save_model
from harnesses.tiers import scheduled

pytestmark = [pytest.mark.extended, pytest.mark.filterwarnings("ignore")]  # the libraries' advice
METHOD = gm.DiLoCo(inner_steps=2)
SIZES = "per_device_train_batch_size", "gradient_accumulation_steps", "steps_per_generation"


@pytest.fixture
def folder(tmp_path):
    save_model(tmp_path)
    return tmp_path


def together(
    folder,
    fails_at=(None, None),
    watch_vllm=None,
    global_batch=None,
    *,
    make=make_trainer,
    **options,
):
    """Train a site in a thread for each of `fails_at`, which is one of its batches or None."""

    def train(worker):
        def on_batch(trainer):
            if trainer._step == fails_at[worker]:
                raise MemoryError
            if watch_vllm:
                watch_vllm(trainer)

        callback = GossamerCallback(gm.join(address, worker=worker, folder=folder / "run"))
        with building:  # Accelerate's state is global
            made = make(folder, worker, callbacks=[callback], on_batch=on_batch, **options)
        if watch_vllm:  # the Trainer looks as with vLLM, but still generates by itself
            made.args.use_vllm, made._last_loaded_step = True, -1
        built.wait()
        with suppress(MemoryError):
            made.train()
        return made

    count = len(fails_at)
    building, built = threading.Lock(), threading.Barrier(count, timeout=PATIENCE_S)
    (store := folder / f"store-{len(list(folder.iterdir()))}").mkdir()
    with (
        coordinator_and_syncers(
            store, METHOD, workers=count, rounds=None, global_batch=global_batch
        ) as address,
        ThreadPoolExecutor(count) as threads,
    ):
        return list(threads.map(train, range(count), timeout=PATIENCE_S))


def groups_used(folder, iterations):
    """Count each prompt's groups in the rollouts whose completions were all trained as often."""
    rows = Counter()
    for notes in notes_in(folder).values():
        for note in notes:
            if "rolled" in note:
                rolled, left = note["rolled"], note["rolled"] * iterations
                continue
            for row in note["trained"]:
                left.remove(row)  # fails for a row of another rollout
            rows.update(() if left else (prompt for prompt, _ in rolled))
    return {prompt: count / GROUP for prompt, count in rows.items()}


def values(notes, name):
    return [note[name] for note in notes if name in note]


def references(folder):
    return {value for notes in notes_in(folder).values() for value in values(notes, "reference")}


@pytest.mark.parametrize(
    ("kind", "iterations", "per_generation", "accumulate"),
    [("RLOO", 3, 1, 2), *scheduled(("GRPO", 1, 2, 2), ("GRPO", 2, 2, 1))],
)
def test_an_epoch_rolls_out_each_prompt_once(folder, kind, iterations, per_generation, accumulate):
    trainers = together(
        folder, kind=kind, prompts=12, num_iterations=iterations, beta=0.1,
        steps_per_generation=per_generation, gradient_accumulation_steps=accumulate,
    )  # fmt: skip
    assert groups_used(folder, iterations) == dict.fromkeys(range(12), 1)
    assert len(references(folder)) == 1
    alone = 12 * iterations // accumulate
    shared = alone // 6  # each site has three steps of the run
    rates = [RATE * (1 - (n + n // shared * shared) / alone) for n in range(alone // 2)]
    for trainer, notes in zip(trainers, notes_in(folder).values(), strict=True):
        assert values(notes, "rate")[::accumulate] == pytest.approx(rates)
        assert values(trainer.state.log_history, "step")[:-1] == list(range(1, alone // 2 + 1))
        assert trainer.state.epoch == 1


@pytest.mark.parametrize("options", [{}, *scheduled({"is_stream": True, "max_steps": 4})])
def test_a_rebuilt_trainer_class_has_its_prompts_divided(folder, options):
    together(folder, prompts=8, is_rebuilt=True, **options)
    assert groups_used(folder, 1) == dict.fromkeys(range(8), 1)


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("Distillation", {}),
        *scheduled(
            ("Distillation", {"is_stream": True, "max_steps": 2}),
            ("SDFT", {"num_generations": 1}),
            ("GOLD", {"lmbda": 1.0}),
        ),
    ],
)
def test_distillation_trains_each_prompt_once_in_the_programs_steps(folder, kind, options):
    sizes = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 4}
    trainers = together(
        folder, global_batch="keep", make=make_distiller, kind=kind, **sizes | options
    )
    prompts = [prompt for trainer in trainers for batch in trainer.trained for prompt in batch]
    assert sorted(prompts) == list(range(16))
    assert [trainer.state.global_step for trainer in trainers] == [2, 2]


def step_losses(notes, accumulate):
    losses = values(notes, "loss")
    return [sum(losses[first : first + accumulate]) for first in range(0, len(losses), accumulate)]


@pytest.mark.parametrize(
    ("global_batch", "count", "prompts", "sizes", "site_sizes"),
    [
        ("auto", 2, 12, (2, 4, 4), (2, 2, 2)),
        ("auto", 2, 12, (2, 6, 6), (2, 4, 4)),  # three batches would be a group and a half
        *scheduled(
            ("auto", 2, 12, (4, 4, 2), (4, 2, 1)),
            ("keep", 2, 12, (8, 1, 1), (4, 1, 1)),
            ("auto", 2, 12, (4, 3, 3), (4, 2, 2)),
            ("auto", 3, 12, (4, 1, 1), (4, 1, 1)),
            ("auto", 3, 12, (4, 3, 3), (4, 1, 1)),
            ("auto", 3, 72, (4, 8, 8), (4, 3, 3)),
        ),
    ],
)
def test_sites_divide_the_accumulation_and_the_rollout_alike(
    folder, *, global_batch, count, prompts, sizes, site_sizes
):
    seen = set()

    def watch(trainer):
        seen.add(tuple(getattr(trainer.args, name) for name in SIZES))

    options = dict(zip(SIZES, sizes, strict=True))
    together(folder, [None] * count, watch, global_batch, prompts=prompts, advantage=1, **options)
    assert seen == {site_sizes}
    assert groups_used(folder, 1) == dict.fromkeys(range(prompts), 1)
    micro_batch, accumulate, per_generation = site_sizes
    for notes in notes_in(folder).values():
        assert {len(rows) for rows in values(notes, "rolled")} == {micro_batch * per_generation}
        rates = values(notes, "rate")[::accumulate]
        steps_alone = prompts * GROUP // (sizes[0] * sizes[1])
        passed = [step * steps_alone // len(rates) for step in range(len(rates))]
        assert rates == pytest.approx([RATE * (1 - step / steps_alone) for step in passed])
        assert step_losses(notes, accumulate) == pytest.approx([-1] * len(rates))


@pytest.mark.scheduled
def test_divided_rollouts_resume_on_more_sites(folder):
    options = dict(zip(SIZES, (4, 8, 8), strict=True)) | {"prompts": 80, "advantage": 1}
    together(folder, (17, 17), global_batch="auto", **options)  # in the step after two rounds
    first = groups_used(folder, 1)
    for path in folder.glob("*.notes"):
        path.unlink()
    together(folder, [None] * 3, global_batch="auto", **options)
    later = groups_used(folder, 1)
    assert len(first) == 32 and sorted([*first, *later]) == list(range(80))
    assert len(notes_in(folder)) == 3
    for notes in notes_in(folder).values():
        assert {len(rows) for rows in values(notes, "rolled")} == {3 * GROUP}
        losses = step_losses(notes, 3)
        assert losses == pytest.approx([-1] * len(losses))
    rates = [rate for notes in notes_in(folder).values() for rate in values(notes, "rate")]
    assert max(rates) == pytest.approx(RATE * (1 - 32 / 80), abs=RATE / 10 * 1.01)


def test_a_lost_sites_prompts_are_taken_over_while_the_step_repeats(folder):
    def watch(trainer):  # TRL's test for whether vLLM has the weights
        assert trainer._last_loaded_step != trainer.state.global_step
        trainer._last_loaded_step = trainer.state.global_step

    mixing = {"beta": 0.1, "sync_ref_model": True, "ref_model_sync_steps": 5}
    trainer, _ = together(folder, (None, 7), watch, prompts=16, num_iterations=3, **mixing)
    assert set(groups_used(folder, 3)) == set(range(16))
    assert values(trainer.state.log_history, "step")[:-1] == list(range(1, 25))
    notes, _ = notes_in(folder).values()
    assert len(values(notes, "trained")) > 24
    assert len(set(values(notes, "reference"))) == 1 + 24 // 5


@pytest.mark.scheduled
@pytest.mark.parametrize("options", [{"has_lora": True}, {"is_stream": True}])
def test_a_run_that_ends_within_a_rollout_resumes(folder, options):
    options |= {"prompts": 16, "num_iterations": 3, "max_steps": 24, "beta": 0.1}
    together(folder, (13, 13), **options)
    together(folder, **options)
    used = groups_used(folder, 3)
    assert set(used) == set(range(16)) and sum(used.values()) <= 20
    assert len(references(folder)) == 1
    for notes in notes_in(folder).values():
        planned = [RATE * (1 - note["step"] / 24) for note in notes if "rate" in note]
        assert values(notes, "rate") == pytest.approx(planned)


def launch(folder, *flags, python=(), **options):
    """Train two attached sites with the default method, which may only warn of the last wait."""
    command = ["-m", "gossamer", "launch", "--workers=2", f"--out={folder}/run", "--attach", *flags]
    program = [sys.executable, *python, rollout_site.__file__, folder, json.dumps(options)]
    words = [sys.executable, *command, "--", *program]
    done = subprocess.run(words, check=False, timeout=300, capture_output=True, text=True)
    print(done.stdout, done.stderr)
    assert not done.returncode
    assert done.stderr.count("warning: ") == done.stderr.count("warning: this worker has done its")
    assert ("is lost" in done.stderr) == ("killed_at" in options)


@pytest.mark.scheduled
@pytest.mark.processes
def test_unequal_sites_and_a_kill_skip_no_prompt(folder):
    launch(folder, prompts=301, num_iterations=2, killed_at=21, beta=0.1)
    used = groups_used(folder, 2)
    assert (folder / "killed").exists() and len(references(folder)) == 1
    assert set(used) == set(range(301)) and sum(used.values()) <= 301 + 30
    firsts = [tuple(token for _, token in n[0]["rolled"]) for n in notes_in(folder).values()]
    assert len(set(firsts)) == len(firsts)


@pytest.mark.scheduled
@pytest.mark.processes
def test_groups_span_ranks_and_a_rollout_outlasts_the_deadline(folder):
    launch(
        folder, "--set=network.deadline=5s", kind="RLOO", prompts=120, long_s=25,
        per_device_train_batch_size=2, steps_per_generation=3,
        python=["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1",
                "--nproc-per-node=2"],
    )  # fmt: skip
    assert groups_used(folder, 1) == dict.fromkeys(range(120), 1)
    assert len(notes_in(folder)) == 4


@pytest.mark.scheduled
@pytest.mark.processes
def test_the_first_reward_after_rounds_without_gradient_is_no_outlier(folder):
    launch(folder, prompts=400, rewarded_from=(70, 170), weight_decay=0.01)
    assert groups_used(folder, 1) == dict.fromkeys(range(400), 1)
