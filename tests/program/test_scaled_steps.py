"""The step factor in programs. With a constant gradient, Adam moves a weight by its rate."""

import math
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import gossamer as gm
from gossamer.cluster.model.selection import read_label
from gossamer.core.files.checkpoint_folders import complete
from gossamer.core.files.run_files import worker_folder
from gossamer.methods import RECOMMENDED, build_method
from gossamer.program.ranks.site import ALONE
from gossamer.program.schedule.scaled_steps import ScaledSteps
from gossamer.runtime.order.queue import StepQueue
from gossamer.training.scaling.step_factor import Scaling
from harnesses.joining import PATIENCE_S, coordinator_and_syncers
from harnesses.thread_sites import thread_sites

RATE, H = 1e-3, 5
DILOCO = gm.DiLoCo(inner_steps=H, step_factor="auto")


def weight():
    own = nn.Parameter(torch.ones(2, 2))
    own.grad = torch.ones(2, 2)
    return own


def factor_of(step, own):
    before = own.detach().clone()
    step()
    return round(float((before - own.detach()).mean()) / RATE, 2)


def scaled(*optimizers, speedup=3.0):
    steps = ScaledSteps(optimizers)
    steps.scaling = Scaling(speedup=speedup)
    steps.safe = 5 * RATE
    steps.begin()
    return steps


@pytest.mark.parametrize("kind", [float, torch.tensor])
def test_only_the_step_itself_sees_the_factor(kind):
    a, b, c, rate, seen = weight(), weight(), weight(), kind(RATE), []
    adam = torch.optim.Adam([{"params": [a]}, {"params": [b]}], rate, fused=True)
    sgd = torch.optim.SGD([c], RATE)

    def look(*_):
        seen.append(adam.param_groups[1]["lr"])

    adam.register_step_post_hook(look)
    steps = scaled(sgd, adam)
    assert factor_of(lambda: adam.step(look), a) == 3
    steps.scaling = Scaling(speedup=8.0)
    assert factor_of(lambda: adam.step(closure=look), b) == 5
    assert factor_of(sgd.step, c) == 1
    assert [own is rate for own in seen] == [True] * 4 and float(rate) == pytest.approx(RATE)
    steps.close()
    assert factor_of(adam.step, a) == 1


@pytest.mark.parametrize("unused", [RATE / 10, 4 * RATE, 1.0])
def test_the_factor_goes_by_the_rates_that_the_loop_sets(unused):
    parameter = weight()
    optimizer = torch.optim.Adam([parameter], unused)
    scaled(optimizer)
    for rate, expected in (0.5, 1.5), (1, 3), (8, 8), (1, 1):  # the safe rate is 5
        optimizer.param_groups[0]["lr"] = rate * RATE
        assert factor_of(optimizer.step, parameter) == expected


def transformers_adafactor(parameters, rate):
    adafactor = pytest.importorskip("transformers.optimization").Adafactor
    return adafactor(parameters, rate, scale_parameter=False, relative_step=False)


def muon(parameters, rate, **settings):
    return torch.optim.Muon(parameters, rate, **settings)


@pytest.mark.parametrize(
    ("build", "factor"),
    [
        (torch.optim.RMSprop, 4),
        (partial(torch.optim.RMSprop, momentum=0.5), 2),
        (torch.optim.Adafactor, 5),
        (transformers_adafactor, 4),
        (partial(muon, adjust_lr_fn="match_rms_adamw"), 4),
        (muon, 1.1),
        (torch.optim.SparseAdam, 7),
        (torch.optim.Adagrad, 1),
    ],
)
def test_optimizers_whose_steps_have_a_known_length_get_a_factor(build, factor):
    distances = []
    for speedup in 1.0, 8.0:
        parameter = weight()
        if build is torch.optim.SparseAdam:
            parameter.grad = parameter.grad.to_sparse()
        optimizer = build([parameter], RATE)
        steps = scaled(optimizer, speedup=speedup)
        steps.safe, steps.safe_of_tables = 4 * RATE, 7 * RATE
        distances.append(factor_of(optimizer.step, parameter))
    assert distances[1] / distances[0] == pytest.approx(factor, rel=0.05)
    assert steps.outer_gain_max == pytest.approx(8 / factor if factor > 1 else math.inf)


def test_a_stored_scaling_without_a_rate_for_tables_takes_that_of_the_other_weights():
    steps = scaled(torch.optim.SparseAdam([weight()], RATE))
    steps.load({"safe_rate": 5 * RATE, "rates": []})
    assert steps.safe_of_tables == 5 * RATE


def test_the_opening_line_names_the_groups_whose_peak_stays():
    adam = torch.optim.Adam([{"params": [weight()]}, {"params": [weight()], "lr": 1.0}], RATE)
    line = scaled(adam, torch.optim.SGD([weight()], RATE)).describe(Scaling(speedup=3.0))
    assert line.endswith(f"stays as it is for Adam group 1 at lr=1, SGD group 0 at lr={RATE:g}")


def test_the_opening_line_names_a_factor_only_for_a_schedulers_peak():
    adam = torch.optim.Adam([weight()], RATE)
    by_hand = scaled(adam)
    assert f"scaling: up to x3 below lr={by_hand.safe:g}" in by_hand.describe(Scaling(speedup=3.0))
    torch.optim.lr_scheduler.LinearLR(adam)
    assert "scaling: x3 (" in scaled(adam).describe(Scaling(speedup=3.0))


def test_a_base_rate_that_a_scheduler_never_reaches_does_not_count():
    parameter = weight()
    optimizer = torch.optim.Adam([parameter], 1.0)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: RATE / (1 + step))
    scaled(optimizer)
    optimizer.step()
    scheduler.step()
    assert factor_of(optimizer.step, parameter) == 1.5


def test_a_joiner_has_the_factor_of_a_site_that_has_seen_the_peak():
    owns = weight(), weight()
    first, second = (torch.optim.Adam([own], 2 * RATE) for own in owns)
    steps, joiner = scaled(first, speedup=8.0), scaled(second, speedup=8.0)
    first.step()
    joiner.safe = 0.0
    joiner.load(steps.state())
    first.param_groups[0]["lr"] = second.param_groups[0]["lr"] = RATE
    assert factor_of(first.step, owns[0]) == factor_of(second.step, owns[1]) > 2


def test_it_applies_once_under_accelerate_and_a_gradient_scaler():
    accelerate = pytest.importorskip("accelerate")
    own, scaler = weight(), torch.amp.GradScaler("cpu", init_scale=2.0)
    optimizer = accelerate.Accelerator(cpu=True).prepare(torch.optim.Adam([own], RATE))
    scaled(optimizer, speedup=2.0)
    for value, factor in (float("inf"), 0), (1.0, 2):
        optimizer.zero_grad()
        scaler.scale(own.sum() * value).backward()
        assert factor_of(lambda: scaler.step(optimizer), own) == factor
        scaler.update()
        assert optimizer.state_dict()["param_groups"][0]["lr"] == RATE


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore:`torch.jit.script_method`")
def test_a_compiled_step_with_a_tensor_follows_the_speedup_without_compiling_again():
    own = weight()
    optimizer = torch.optim.Adam([own], torch.tensor(RATE))
    steps, step = scaled(optimizer), torch.compile(optimizer.step, backend="eager")
    assert factor_of(step, own) == factor_of(step, own) == 3
    steps.scaling = Scaling(speedup=2.0)
    with torch.compiler.set_stance("fail_on_recompile"):
        assert factor_of(step, own) == 2


def factors_of(
    folder,
    method,
    *,
    is_sgd=False,
    shard=True,
    steps=None,
    lost_after=None,
    ranks=1,
    examples=160,
    given_loader=None,
):
    """Return the factors of the steps on each rank of the first of two sites."""

    def train(worker, site):
        model, factors = nn.ParameterList([weight()]), []
        optimizer = (torch.optim.SGD if is_sgd else torch.optim.Adam)(model.parameters(), RATE)
        given = {"model": model, "optimizer": optimizer}
        given["folder"] = folder / "run" if ranks == 1 else None
        run = gm.join(address, worker=worker, site=site, **given)
        loader = run.prepare(
            given_loader or DataLoader(range(examples), 4 // site.size), shard=shard
        )
        batches = iter(loader) if steps else None
        try:
            for _ in run.steps(steps) if steps else run.epochs(1):
                for _ in [next(batches)] if steps else loader:
                    if worker and len(factors) == lost_after:
                        run.finish(MemoryError())
                        return factors
                    rate = optimizer.param_groups[0]["lr"] = RATE * (1 if factors else 2)
                    factors.append(factor_of(optimizer.step, model[0]) * RATE / rate)
                    assert optimizer.param_groups[0]["lr"] == rate
                    run.step(1.0 + worker)
        finally:
            run.finish(MemoryError())
        return factors

    sites = [*(thread_sites(ranks) if ranks > 1 else [ALONE]), ALONE]
    with (
        patch("gossamer.program.joining.site_of", lambda site: site),
        coordinator_and_syncers(folder, method, workers=2, rounds=None) as address,
        ThreadPoolExecutor(len(sites)) as threads,
    ):
        return list(threads.map(train, [0] * ranks + [1], sites, timeout=PATIENCE_S))[:ranks]


@pytest.mark.extended
def test_sites_that_divide_an_epoch_double_their_steps_until_one_is_lost(tmp_path, notices):
    (factors,) = factors_of(tmp_path, DILOCO, lost_after=H + 2)
    assert set(factors[: 2 * H]) == {2} and set(factors[-H:]) == {1}
    assert notices.texts("steps_and_batch")[0].startswith(
        "20 steps for each of 2 sites, with a global batch of 8 (the program alone: 40 steps, with "
        "a batch of 4); learning-rate scaling: "
    )
    _, newest = max(complete(worker_folder(tmp_path / "run", 0)).items())
    assert read_label(newest)["schedule"]["step_factor"]["safe_rate"] == 0.005


@pytest.mark.extended
@pytest.mark.parametrize(
    ("method", "given"),
    [(DILOCO, {"steps": 10}), (DILOCO, {"shard": False}), (gm.DiLoCo(inner_steps=H), {})],
)
def test_no_factor_without_a_speedup_or_the_setting(tmp_path, notices, method, given):
    assert set(factors_of(tmp_path, method, examples=80, **given)[0]) == {1}
    assert "no learning-rate scaling" in notices.texts("steps_and_batch")[0]


@pytest.mark.extended
@pytest.mark.parametrize(("setting", "later"), [("auto", 1), ("always", 2)])
def test_a_falling_rate_of_sgd_is_held_only_on_request(tmp_path, setting, later):
    method = gm.DiLoCo(inner_steps=H, step_factor=setting)
    assert factors_of(tmp_path, method, is_sgd=True, examples=40) == [[1] + [later] * 4]


@pytest.mark.extended
def test_the_guard_expects_the_longer_updates_of_a_run_that_grows(tmp_path, monkeypatch):
    monkeypatch.setattr(StepQueue, "stride", property(lambda own: 20 if own.step >= 3 * H else 1))
    monkeypatch.setattr("gossamer.program.schedule.loop_scaling.safe_rate", lambda _: 1.0)
    assert factors_of(tmp_path, DILOCO)[0][-1] == 40
    journal = "".join(path.read_text() for path in tmp_path.glob("run/worker-*/*.jsonl"))
    assert journal and "updates_jumped" not in journal and "update_rejected" not in journal


@pytest.mark.extended
def test_the_default_gives_all_ranks_the_same_factor(tmp_path):
    method = build_method(RECOMMENDED, {"inner_steps": H})
    first, second = factors_of(tmp_path, method, ranks=2, examples=800)
    assert first == second and 1 < max(first) <= 2


@pytest.mark.extended
def test_the_opening_line_counts_the_examples_of_a_batch_sampler(tmp_path, notices):
    batches = torch.arange(60).view(20, 3).tolist()
    factors_of(tmp_path, DILOCO, given_loader=DataLoader(range(60), batch_sampler=batches))
    expected = "global batch of 6 (the program alone: 20 steps, with a batch of 3)"
    assert expected in notices.texts("steps_and_batch")[0]
