"""A user's gossip method: the how-to's works as written, and the usual mistakes are named."""

import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

import gossamer as gm
from gossamer.comm.codec import decode_into, encoded
from gossamer.comm.context import Round
from gossamer.comm.mixing.matchings import random_matching
from gossamer.methods import METHODS
from gossamer.sim.faults.settings import BrokenPath, CrashAt
from gossamer.training.layout import ParameterLayout
from harnesses.joining import PATIENCE_S, coordinator, own_worker
from harnesses.listeners import Warnings
from harnesses.notices import noticed
from harnesses.toy_tasks import TinyMLP
from harnesses.written_commands import ROOT

SEED = 3
LEARNING_RATE = 0.1


def written_method(**settings: Any) -> gm.Method:
    """Return the how-to's method, without running the program below its class."""
    page = (ROOT / "docs/how-to/write-a-method.md").read_text("utf-8")
    program = re.findall(r"```python\n(.*?)```", page, flags=re.DOTALL)[1]
    names: dict[str, Any] = {"__name__": "program"}
    exec(compile(program.partition("\nfor codec")[0], "page", "exec", dont_inherit=True), names)
    method: gm.Method = names["PairGossip"](inner_steps=2, **settings)
    return method


def simulated(method: gm.Method, **given: Any) -> tuple[gm.SimulationResult, list[str]]:
    """Return a short run with plain SGD, and its warnings."""
    warnings = Warnings()
    training = gm.Training(
        optimizer="sgd",
        learning_rate=LEARNING_RATE,
        schedule="constant",
        warmup_steps=0,
        momentum=0,
        weight_decay=0,
        clip_norm=0,
    )
    given = {"workers": 4, "rounds": 2, "measure": gm.Measure(every=0), **given}
    result = gm.simulate(
        method=method, task=TinyMLP(), training=training, seed=SEED, listener=warnings, **given
    )
    return result, warnings.said


def choosing(choose: Callable[[gm.Context, Round], Any], **settings: Any) -> gm.Method:
    """Return a method that averages with the partner that `choose` returns."""

    class Mine(gm.Method):
        sends = gm.Sends(points=True, differences=True)

        async def run(self, ctx: gm.Context, state: gm.MethodState) -> None:
            async for round_ in ctx.rounds(state):
                await ctx.train(self.inner_steps)
                partner = choose(ctx, round_)
                await gm.average_pair(ctx, round_, "mix", ctx.replica.parameters, partner)

    return Mine(inner_steps=1, **settings)


def paired(ctx: gm.Context, generator: torch.Generator) -> int:
    order: list[int] = torch.randperm(ctx.num_workers, generator=generator).tolist()
    return order[order.index(ctx.worker) ^ 1]


class Idle(gm.Method):
    """Leaves the first parameters as they are."""

    async def run(self, ctx: gm.Context, state: gm.MethodState) -> None:
        async for _ in ctx.rounds(state):
            pass


class SingleMessages(gm.Method):
    """Sends to the next worker, waits for the one `hop` further, and ignores failures."""

    sends = gm.Sends(points=True, differences=True)
    hop: int = -1

    async def run(self, ctx: gm.Context, state: gm.MethodState) -> None:
        async for round_ in ctx.rounds(state):
            tag = round_.tag("ring")
            ctx.send((ctx.worker + 1) % ctx.num_workers, tag, ctx.replica.parameters.clone())
            with suppress(gm.CommError):
                await ctx.recv((ctx.worker + self.hop) % ctx.num_workers, tag)


@pytest.mark.parametrize("codec", ["none", "int8"])
def test_the_written_method_equals_a_loop_in_plain_torch(codec: str) -> None:
    def seen(values: Tensor) -> Tensor:
        decoded = values.clone()
        if codec != "none":
            decode_into(encoded(values - start, codec), codec, decoded)
        return decoded

    task = TinyMLP()
    model = task.build()
    rows = simulated(Idle(), workers=5)[0].parameters.clone()
    start = rows[0].clone()
    for index in range(3):
        for worker, row in enumerate(rows):
            tensors = ParameterLayout.of(model).views(row)
            for step in (2 * index, 2 * index + 1):
                model.load_state_dict(tensors)
                model.zero_grad()
                task.loss(model, task.train_batch(worker, step)).backward()
                for name, parameter in model.named_parameters():
                    tensors[name] -= LEARNING_RATE * parameter.grad
        for a, b in random_matching(SEED, index, range(5)):
            move = 0.6 * (seen(rows[b]) - seen(rows[a])) / 2
            rows[a] += move
            rows[b] -= move
    result, warnings = simulated(written_method(codec=codec, pull=0.6), workers=5, rounds=3)
    torch.testing.assert_close(result.parameters, rows, rtol=0, atol=1e-5)
    assert not warnings
    bits = 8 * result.summary["bytes_sent_total"] / (3 * 4 * rows.shape[1])
    assert bits == 32 if codec == "none" else 8 <= bits < 9


def test_the_written_method_pairs_those_that_are_left() -> None:
    faults = gm.Faults(crashes=[CrashAt(worker=1, start=0.05)])
    result, warnings = simulated(written_method(codec="int8"), rounds=6, faults=faults)
    assert result.workers == (0, 2, 3)
    assert result.summary["failed_exchanges"] <= 2  # the rounds that began before the eviction
    assert not any("disagree" in line for line in warnings)


def test_shared_numbers_are_equal_on_all_workers_and_new_for_each_round_and_name() -> None:
    drawn: list[tuple[int, str, float]] = []

    def choose(ctx: gm.Context, round_: Round) -> int:
        for name in "ab":
            drawn.append((round_.index, name, torch.rand(1, generator=ctx.shared_rng(name)).item()))
        return paired(ctx, ctx.shared_rng("pairs"))

    result, warnings = simulated(choosing(choose))
    assert len(set(drawn)) == len({number for *_, number in drawn}) == 4
    assert not warnings and result.summary["failed_exchanges"] == 0


@pytest.mark.parametrize(
    "method",
    [choosing(lambda ctx, _: paired(ctx, ctx.rng("pairs"))), SingleMessages(hop=1)],
    ids=["own random numbers", "caught errors"],
)
def test_workers_that_disagree_on_partners_get_one_warning(method: gm.Method) -> None:
    (warning,) = (line for line in simulated(method, workers=8)[1] if "has failed in" in line)
    assert f"no faults, so probably the workers of {method.name} disagree" in warning
    assert "`ctx.rng` differs between workers" in warning


def test_the_cause_is_printed_however_many_warnings_came_before(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossamer.report.progress.WARNINGS_SHOWN", 0)
    gm.simulate(method=SingleMessages(hop=1), task=TinyMLP(), workers=4, rounds=2)
    printed = capsys.readouterr().err
    assert printed.count("warning: ") == printed.count("SingleMessages disagree") == 1


@pytest.mark.parametrize(
    ("settings", "given"),
    [
        ({}, {"network": gm.Network(failure_probability=0.5)}),
        (
            {},
            {
                "faults": gm.Faults(
                    broken_paths=[BrokenPath(source=0, destination=1, start=0, duration=1e6)]
                )
            },
        ),
        ({"norm_ratio_max": 1 + 1e-12}, {}),
    ],
)
def test_failures_with_another_cause_are_not_blamed_on_the_method(
    settings: dict[str, Any], given: dict[str, Any]
) -> None:
    result, warnings = simulated(written_method(**settings), workers=2, **given)
    assert result.summary["failed_exchanges"] > 0
    assert not any("disagree" in line for line in warnings)
    assert any("Training continues without it" in line for line in warnings)


@pytest.mark.sampled
@pytest.mark.parametrize("name", [name for name in METHODS if METHODS[name]().sends is not None])
def test_a_users_subclass_of_a_shipped_method_gets_no_warning(name: str) -> None:
    subclass = type("Mine", (METHODS[name],), {"__module__": __name__})
    assert simulated(subclass(inner_steps=4, codec="int8"), workers=3, rounds=1)[1] == []


def test_a_process_names_the_likely_cause_too(tmp_path: Path) -> None:
    """Worker 1 skips round 0. Its message of round 1 ends the other's wait before the deadline."""
    method = choosing(lambda ctx, round_: 1 - ctx.worker if round_.index >= ctx.worker else None)
    with (
        coordinator(tmp_path, method, workers=2, rounds=2, linger_s=0.1) as address,
        ThreadPoolExecutor(2) as threads,
        noticed() as warned,
    ):
        loops = [threads.submit(own_worker, address, method, lambda: 9, worker=w) for w in range(2)]
        for loop in loops:
            loop.result(PATIENCE_S)
    advice = "Unless a machine or link has failed, probably the workers of Mine disagree"
    assert sum(advice in text for text in warned.texts("method_partners")) == 1


def test_a_codec_on_parameters_without_an_origin_is_warned_of() -> None:
    class Undeclared(Idle):
        sends = gm.Sends(points=True)

    (warning,) = simulated(Undeclared(codec="int8"))[1]
    assert 'codec = "none" is safe' in warning


def test_a_codec_that_single_messages_bypass_is_warned_of() -> None:
    (warning,) = simulated(SingleMessages(codec="int8"))[1]
    assert "sends 'ring' without its codec 'int8'" in warning
    assert simulated(SingleMessages())[1] == []


@pytest.mark.parametrize(
    ("choose", "said"),
    [
        (lambda ctx, _: ctx.worker, "has chosen itself"),
        (lambda ctx, _: ctx.worker - 1, "has chosen -1 "),
        (lambda ctx, _: ctx.worker + 1, "has chosen 4 "),
        (lambda ctx, _: torch.tensor(ctx.worker ^ 1), r"has chosen tensor\(\d\) .* an int"),
    ],
)
def test_a_partner_that_is_no_other_worker_is_refused(choose: Any, said: str) -> None:
    with pytest.raises(gm.ConfigError, match=said):
        simulated(choosing(choose))


def test_a_codec_without_sends_is_refused_with_the_line_to_add() -> None:
    class NoProperty(Idle):
        def sends(self) -> gm.Sends:
            return gm.Sends()

    line = re.escape("`sends = gm.Sends(points=True)`")
    with pytest.raises(gm.ConfigError, match=f"Idle does not declare what it sends.*{line}"):
        Idle(codec="int8")
    with pytest.raises(gm.ConfigError, match=f"{line}.*got a method"):
        NoProperty()
