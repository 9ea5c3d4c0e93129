"""DeepSpeed's optimizer, schedules and counters in a run, against sites without DeepSpeed."""

from collections import Counter
from concurrent.futures import as_completed
from contextlib import ExitStack, nullcontext
from dataclasses import replace
from functools import cache
from importlib.metadata import version
from statistics import fmean

import pytest
import torch
from safetensors.torch import load_file

import gossamer as gm
from gossamer.errors import ConfigError
from gossamer.program.state.optimizer import UserOptimizer, UserSchedule
from harnesses.joining import coordinator
from harnesses.zero_state import (
    RATES,
    Model,
    Setup,
    join_with_fsdp1,
    join_with_parts,
    measured_noise,
    ranks,
    refusal,
    train,
    train_divided,
    train_projected,
)

pytestmark = [
    pytest.mark.extended,
    pytest.mark.processes,
    pytest.mark.slow,
]
scheduled = pytest.mark.scheduled

PATIENCE_S = 600  # DeepSpeed may have to build an optimizer
METHOD = gm.DiLoCo(inner_steps=2)
PLAIN, FSDP2 = Setup("plain"), Setup("fsdp2")
CLIPS = {"gradient_clipping": 1e6}
OFFLOAD = {"offload_optimizer": {"device": "cpu", "pin_memory": False}}
WARMUP = {"warmup_num_steps": 5, "warmup_max_lr": list(RATES)}
SCHEDULES = {
    "WarmupLR": WARMUP,
    "WarmupDecayLR": WARMUP | {"total_num_steps": 24},
    "WarmupCosineLR": {"warmup_num_steps": 5, "total_num_steps": 24},
    "OneCycle": {
        "cycle_min_lr": 0, "cycle_max_lr": list(RATES), "cycle_first_step_size": 12,
        "cycle_momentum": False,
    },
}  # fmt: skip


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """Give the ranks of a site by their number."""
    with ExitStack() as stack:
        yield cache(
            lambda size, _=0: stack.enter_context(ranks(size, tmp_path_factory.mktemp("r")))
        )


def results(futures):
    for future in as_completed(futures, PATIENCE_S):
        future.result()
    return [future.result() for future in futures]


def serving(folder, workers=1, method=METHOD):
    folder.mkdir(exist_ok=True)
    return coordinator(folder, method, workers=workers, rounds=None, linger_s=0.05)


def in_legs(site, folder, legs, steps, each=4, **options):
    """Train one run, in which a setup does `each` steps before it fails, and the last the rest."""
    seen = []
    for number, (size, setup) in enumerate(legs, 1):
        given = options | {"steps": steps, "fails_at": each * number + 1 if legs[number:] else None}
        with serving(folder) as address:
            seen.append(results(site(size)(train, setup, address, folder, **given))[0])
    assert all(min(leg["rates"]) > 0 for leg in seen[1:])
    return seen


def assert_same_model(folder, expected):
    one, other = (load_file(max(f.glob("**/model.safetensors"))) for f in (folder, expected))
    torch.testing.assert_close(one, other, rtol=0, atol=5e-7)


def check_legs(site, folder, legs, optimizer="AdamW"):
    """The moments and rates of each leg show in the weights that a last, plain one saves."""
    schedule = "WarmupCosineLR", {"warmup_num_steps": 3, "total_num_steps": 60}
    legs = [*legs, (1, replace(PLAIN, optimizer=optimizer))]
    legs = [(size, replace(setup, schedule=schedule)) for size, setup in legs]
    (whole,) = in_legs(site, folder / "whole", legs[-1:], 4 * len(legs))
    for leg in in_legs(site, folder / "legs", legs, 4 * len(legs)):
        assert leg["rates"] == {n: pytest.approx(whole["rates"][n]) for n in leg["rates"]}
        assert all(counters[0] == step for step, counters in leg["counters"].items())
        assert not leg["problems"]
    assert_same_model(folder / "legs", folder / "whole")


def test_a_run_resumes_on_each_kind_of_site(site, tmp_path):
    legs = [(1, PLAIN), (2, Setup(3, "bf16")), (2, FSDP2), (2, Setup(2, "bf16", accumulate=2))]
    check_legs(site, tmp_path, legs)


@scheduled
@pytest.mark.parametrize("precision", ["fp32", "bf16", "fp16"])
def test_a_run_resumes_with_another_stage_and_number_of_ranks(site, tmp_path, precision):
    # Not stage 0 first: in 16 bits DeepSpeed begins that with a step of its own.
    each = [(3, 1, {}), (2, 0, {}), (1, 2, {}), (3, 3, {"sub_group_size": 1})]
    each += [(2, 2, OFFLOAD), (2, 3, OFFLOAD), (1, 3, {}), (3, 0, {})]
    if (version("deepspeed"), precision) == ("0.18.4", "bf16"):  # stage 0 never clears gradients
        each = [(size, stage, zero) for size, stage, zero in each if stage]
    check_legs(site, tmp_path, [(n, Setup(stage, precision, zero=z)) for n, stage, z in each])


@scheduled
@pytest.mark.timeout(900)  # DeepSpeed builds them
def test_deepspeeds_adams_continue_pytorchs(site, tmp_path):
    fp32_gradients = {"data_types": {"grad_accum_dtype": "fp32"}}
    setups = [
        Setup(0, "fp32", "FusedAdam"),
        Setup(1, "bf16", config=fp32_gradients),
        Setup(0, "bf16", "FusedAdam"),
        Setup(2, "bf16", "DeepSpeedCPUAdam", zero=OFFLOAD),
        Setup(3, "bf16", "FusedAdam"),
        Setup(3, "bf16", "DeepSpeedCPUAdam", zero=OFFLOAD),
        Setup(0, "fp32", "FusedAdam"),
    ]
    check_legs(site, tmp_path, [(2, setup) for setup in setups])


@scheduled
@pytest.mark.parametrize(
    "name", ["Adam", "Adamax", "NAdam", "RAdam", "Adagrad", "RMSprop", "SGD", "Adafactor"]
)
def test_other_optimizers_resume(site, tmp_path, name):
    stages = (0, 0) if name == "Adafactor" else (3, 2)
    check_legs(site, tmp_path, [(2, Setup(stage, optimizer=name)) for stage in stages], name)


@scheduled
@pytest.mark.parametrize("stage", [0, 2, 3])
def test_the_loss_scale_and_counters_survive_overflows_and_a_restart(site, tmp_path, stage):
    fp16 = {"enabled": True, "initial_scale_power": 6, "loss_scale_window": 3}
    setup = Setup(stage, accumulate=2, schedule=("WarmupLR", WARMUP), config={"fp16": fp16})
    leg, last = (2, setup), (1, replace(PLAIN, schedule=setup.schedule))
    given = {"steps": 10, "overflows": (0, 1, 2, 7)}
    # No plain reference: ZeRO halves the gradient of a step in which its scale grows.
    whole, _ = in_legs(site, tmp_path / "whole", [leg, last], each=8, **given)
    legs = in_legs(site, tmp_path / "legs", [leg, leg, last], **given)
    has_hysteresis = stage > 0 or not version("deepspeed").startswith("0.18.")
    assert whole["counters"][4] == (4, 3, 8, 16 if has_hysteresis else 8) and not whole["problems"]
    for seen in legs:
        assert seen["counters"].items() <= whole["counters"].items()
    assert_same_model(tmp_path / "legs", tmp_path / "whole")


@scheduled
@pytest.mark.parametrize(
    ("name", "stage", "prepares"),
    [
        *zip(SCHEDULES, (0, 1, 2, 3), [True] * 4, strict=True),
        ("WarmupDecayLR", 3, False),
        ("WarmupLR", 2, False),
    ],
)
def test_two_sites_have_the_rates_and_factors_of_plain_ones(site, tmp_path, name, stage, prepares):
    def two_sites(label, size, setup, method, prepares=True):
        setup, folder = replace(setup, schedule=(name, SCHEDULES[name])), tmp_path / label
        with serving(folder, 2, method) as address:
            given = train, setup, address, folder
            started = [site(size, w)(*given, worker=w, prepares=prepares) for w in range(2)]
            return results([rank for futures in started for rank in futures])

    method = gm.DiLoCo(inner_steps=2, step_factor="auto")
    seen = two_sites("zero", 2, Setup(stage, accumulate=2), method, prepares)
    two_sites("plain", 1, PLAIN, method)
    two_sites("unscaled", 1, PLAIN, gm.DiLoCo(inner_steps=2, step_factor="off"))
    assert Counter(n for rank in seen for n in rank["examples"]) == dict.fromkeys(range(48), 2)
    assert not [text for rank in seen for text in rank["problems"]]
    assert_same_model(tmp_path / "zero", tmp_path / "plain")
    with pytest.raises(AssertionError):
        assert_same_model(tmp_path / "zero", tmp_path / "unscaled")


EXAMPLES = 288


def divided_steps(site, folder, count, size, setup, **options):
    """Train `count` sites of `size` ranks; return their steps, with the batches of all ranks."""
    store = folder / f"store-{count}"
    with serving(store, count, gm.DiLoCo(inner_steps=3, step_factor="auto")) as address:
        given = train_divided, setup, address, folder / "run"
        options["examples"] = EXAMPLES
        started = [site(size, w)(*given, worker=w, **options) for w in range(count)]
        results([rank for futures in started for rank in futures])
    return [
        parts[0] | {"batches": [batch for part in parts for batch in part["batches"]]}
        for futures in started
        for parts in zip(*results(futures), strict=True)
    ]


def check_divided(steps, *, batches, program_batch):
    """Check the steps' batches, their gradients, and that the schedule follows the data."""
    assert {len(step["batches"]) for step in steps} == {batches}
    for step in steps:
        assert step["gradient"] == pytest.approx(fmean(map(fmean, step["batches"])))
        left = step["rate"] / RATES[0]
        assert left == pytest.approx(1 - step["progress"], abs=1.01 * program_batch / EXAMPLES)


def examples_in(steps):
    return sorted(number for step in steps for batch in step["batches"] for number in batch)


@pytest.mark.parametrize(
    ("count", "size", "setup", "asks_first", "lowered"),
    [
        (2, 2, Setup(2, accumulate=8), False, 4),
        (2, 2, Setup(2, accumulate=3), True, 2),
        pytest.param(3, 1, Setup(2, accumulate=8, config=CLIPS), False, 4, marks=scheduled),
        pytest.param(2, 2, Setup(2, accumulate=3, zero=OFFLOAD), False, 3, marks=scheduled),
        pytest.param(2, 2, Setup(3, accumulate=8), False, 4, marks=scheduled),
        pytest.param(3, 1, Setup(2, accumulate=8), False, 3, marks=scheduled),
        pytest.param(3, 1, Setup(2, accumulate=3), False, 1, marks=scheduled),
        pytest.param(3, 1, Setup(2, accumulate=1), False, 1, marks=scheduled),
    ],
)
def test_an_engine_gets_the_accumulation_of_its_site(
    site, tmp_path, *, count, size, setup, asks_first, lowered
):
    steps = divided_steps(site, tmp_path, count, size, setup, asks_first=asks_first)
    assert examples_in(steps) == list(range(EXAMPLES))
    check_divided(steps, batches=size * lowered, program_batch=2 * size * setup.accumulate)


@scheduled
def test_engines_that_divide_their_batch_resume_on_more_sites(site, tmp_path):
    setup = Setup(2, accumulate=8)
    first = divided_steps(site, tmp_path, 2, 1, setup, fails_at=4)
    later = divided_steps(site, tmp_path, 3, 1, setup)
    saved = [step for step in first if step["number"] < 3]
    assert examples_in(saved + later) == list(range(EXAMPLES))
    check_divided(later, batches=3, program_batch=16)


@scheduled
def test_a_resumed_run_takes_an_edited_rate(site, tmp_path):
    def leg(ratio):
        schedule = "WarmupLR", {"warmup_num_steps": 2, "warmup_max_lr": ratio * 1e-4}
        return 1, Setup(0, "bf16", schedule=schedule)

    before, after = in_legs(site, tmp_path, [leg(1), leg(2)], 6)
    assert (before["rates"][4], after["rates"][4]) == ([1e-4] * 2, [2e-4] * 2)


def test_a_schedule_passes_between_sites_that_group_one_rate_differently():
    def schedule(*rates):
        optimizer = torch.optim.SGD([{"params": [], "lr": rate} for rate in rates])
        scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: step)
        optimizer.step()
        return scheduler, UserSchedule([scheduler], UserOptimizer(optimizer))

    (donor, of_donor), (joiner, of_joiner) = schedule(0.5), schedule(0.5, 0.5)
    donor.step()
    of_joiner.load(of_donor.state())
    joiner.step()
    assert joiner.get_last_lr() == [1.0, 1.0]
    with pytest.raises(ConfigError, match="2 parameter groups"):
        of_donor.load(schedule(0.5, 0.1)[1].state())


@pytest.mark.parametrize(("kind", "match"), [("pipeline", "PipelineModule"), ("moe", "experts")])
@scheduled
def test_models_that_differ_by_rank_are_refused(site, tmp_path, kind, match):
    with serving(tmp_path) as address, pytest.raises(ConfigError, match=match):
        results(site(2)(join_with_parts, kind, address))


@scheduled
@pytest.mark.parametrize(("size", "stage"), [(1, 2), (2, 0), (2, 3)])
def test_a_call_for_each_micro_batch_is_noticed(site, tmp_path, size, stage):
    setup = Setup(stage, "bf16", accumulate=2)
    (seen,) = in_legs(site, tmp_path, [(size, setup)], 8, miscounts=True)
    assert "steps_miscounted" in seen["codes"]


@pytest.mark.parametrize(
    ("setup", "match"),
    [
        (Setup(2, optimizer="Adafactor"), "Adafactor does not work in a site; use .* AdamW"),
        (Setup(2, zero={"zero_quantized_gradients": True}), "zero_quantized_gradients to false"),
        (Setup(2, zero={"offload_param": {"device": "nvme"}}), 'NVMe .*param.device to "cpu"'),
    ],
)
def test_what_does_not_work_is_refused_with_advice(site, tmp_path, setup, match):
    with serving(tmp_path) as address:
        for rank in site(2)(refusal, setup, address):
            with pytest.raises(ConfigError, match=match):
                rank.result(PATIENCE_S)


@pytest.mark.parametrize(("keeps", "inner"), [(True, True), (False, True), (False, False)])
def test_fsdp1_is_refused_also_if_a_trainer_passes_the_inner_model(site, tmp_path, keeps, inner):
    with serving(tmp_path) as address:
        for rank in site(2)(join_with_fsdp1, address, keeps_parameters=keeps, passes_inner=inner):
            with pytest.raises(ConfigError, match=r'"version": 2.*ModelParallelStrategy'):
                rank.result(PATIENCE_S)


SMALL_PERSIST = {"stage3_param_persistence_threshold": 100}


@pytest.mark.parametrize(
    ("setup", "is_alone"),
    [
        (Setup(2), False),
        (Setup(3, "bf16", zero=SMALL_PERSIST), False),
        (Setup(3, zero=SMALL_PERSIST), True),
    ],
)
def test_project_acts_on_an_engine_as_on_a_plain_model(site, tmp_path, setup, is_alone):
    def trained(size, setup, folder):
        with nullcontext() if is_alone else serving(folder) as address:
            return results(site(size)(train_projected, setup, address, folder))[-1]

    expected = torch.tensor(trained(1, PLAIN, tmp_path / "plain"))
    masters = torch.tensor(trained(2, setup, tmp_path / "zero"))
    may_be_clamped = torch.nn.utils.parameters_to_vector(Model().parameters()) != 0
    rounding = 2**-11 if setup.precision == "bf16" else 0  # at the bound
    assert ((masters - expected).abs() <= 1e-6 + rounding * may_be_clamped).all()
    saved = load_file(max(tmp_path.glob("zero/**/model.safetensors")))
    assert saved["wide"].abs().max() <= 1 / 16


@pytest.mark.parametrize(("stage", "precision", "clip_norm"), [(2, "fp16", 0), (3, "fp32", 2)])
def test_sgds_noise_is_measured_under_zero(site, stage, precision, clip_norm):
    model = Model()
    model(0).backward()
    norm = float(torch.nn.utils.get_total_norm([weight.grad for weight in model.parameters()]))
    setup = Setup(stage, precision, "SGD", config={"gradient_clipping": clip_norm})
    expected = pytest.approx((clip_norm or norm) ** 2, rel=1e-3)
    assert results(site(2)(measured_noise, setup)) == [expected] * 2
