"""A user's loop takes a turn in one hand-off, and its other steps only count."""

import sys
import threading
from typing import Any

import pytest
import torch
from torch import nn

from gossamer.comm.codec import decoded
from gossamer.decoupled.vectors.answers import advance_anchor, encode_answer
from gossamer.errors import ConfigError
from gossamer.training.sharding import gathered
from gossamer.training.turn import Turn, Write
from harnesses.joining import PATIENCE_S
from harnesses.turns import (
    FIRST,
    SECOND,
    SIZE,
    add_one,
    added,
    check_writes_and_copies,
    levels,
    looping,
    vectors,
)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("ranks", [1, 2])
def test_writes_come_before_copies_and_keep_their_digits(dtype: torch.dtype, ranks: int) -> None:
    check_writes_and_copies(vectors(dtype), ranks=ranks)


@pytest.mark.extended
@pytest.mark.parametrize("kind", ["fp32", "bf16", "transposed", "masters"])
@pytest.mark.parametrize("ranks", [1, 3])
def test_writes_and_copies_of_sections_are_those_of_the_flat_vector(kind: str, ranks: int) -> None:
    model = vectors(torch.float32 if kind in ("fp32", "transposed") else torch.bfloat16)
    for weight in model if kind == "transposed" else ():
        weight.data = weight.data.view(15, 20).T
    masters = vectors(torch.float32).state_dict().copy if kind == "masters" else None
    expected = torch.arange(3.0).repeat_interleave(300)
    one, other = [slice(7, 50), slice(290, 610)], [slice(50, 290), slice(850, 900)]
    with looping(model, lambda _: None, ranks, master_weights=masters) as network:
        for replaces in (False, False, True, False):
            writes = [Write(one, torch.arange(363) / 8, replaces), Write(other, -torch.ones(290))]
            reads = [other, one, [slice(0, 9)]]
            wanted = Turn(writes=writes, reads=reads).exchange(expected)
            copies = network.take(Turn(writes=writes, reads=reads, limit=1))
            assert [gathered(copy).tolist() for copy in copies] == [w.tolist() for w in wanted]
            weights = torch.cat([weight.data.reshape(-1) for weight in model])
            assert torch.equal(weights, expected.to(weights.dtype))


def test_bf16_weights_keep_what_three_levels_leave_unsent() -> None:
    """Fifteen other sites send zeros, so updates are mostly finer than bf16's spacing of 2^-7."""
    slopes, anchor, whole = torch.arange(SIZE) % 7 / 2**7, torch.ones(SIZE), [slice(0, SIZE)]
    anchor += 0.25
    writes = added(0.25, SECOND)
    with looping(vectors(), lambda model: model[1].data.add_(slopes)) as network:
        for _ in range(12):
            (copy,) = network.take(Turn(writes=writes, reads=[[SECOND]], limit=1))
            payload = encode_answer(anchor, whole, copy, "ternary")
            merged = anchor - decoded(payload, "ternary", numel=SIZE, like=anchor) / 16
            writes = [Write([SECOND], advance_anchor(anchor, whole, merged, payload, "ternary"))]
        (weights,) = network.take(Turn(writes=writes, reads=[[SECOND]], limit=1))
    torch.testing.assert_close(
        16 * (anchor - 1.25) + weights - anchor, 12 * slopes, atol=1e-4, rtol=0
    )


def test_an_overwritten_section_is_found_out_while_others_are_written() -> None:
    master = torch.zeros(9000)
    model = nn.ParameterList([master.bfloat16()])
    with looping(model, lambda _: model[0].data.copy_(master.add_(0.25))) as network:
        network.take(Turn(limit=1))
        for section in (FIRST, SECOND):
            network.take(Turn(writes=added(2, section), limit=1))
        with pytest.raises(ConfigError, match="overwritten the average"):
            network.boundary()


def test_steps_and_hand_offs_cost_the_same_with_many_modules_and_buffers() -> None:
    def calls_of_steps(num_modules: int) -> list[int]:
        model, calls = vectors(), list[int]()
        model.rest = nn.Sequential(*(nn.BatchNorm1d(1, affine=False) for _ in range(num_modules)))

        def count(frame: Any, event: str, _: object) -> None:
            # How often the loop looks for a request depends on timing.
            is_wait = frame.f_code.co_filename.endswith(("threading.py", "handoff.py"))
            calls[-1] += event == "call" and not is_wait

        with looping(model, lambda _: (calls.append(0), sys.setprofile(count))) as network:
            for _ in range(4):
                network.take(Turn(writes=added(1, FIRST), reads=[[SECOND]], limit=5, tell_at=9))
        return calls[10:15]

    *ordinary, hand_off = calls_of_steps(200)
    assert max(ordinary) < 25
    assert hand_off < calls_of_steps(1)[-1] + 100


def test_a_lowered_limit_ends_the_turn_and_each_loss_comes_once() -> None:
    def step(model: nn.ParameterList) -> None:
        add_one(model)
        if levels(model)[0] == 4:
            turn.limit = 1

    turn = Turn(limit=100, tell_at=3)
    with looping(vectors(), step) as network:
        network.take(turn)
        network.take(Turn(reads=[[FIRST]], limit=2, tell_at=9))
        network.boundary()
    assert [(own.num_steps, own.num_samples) for own in network.reports] == [(3, 9), (1, 3), (2, 6)]
    assert [own[:2] for own in network.losses] == [(1 + 2 + 3 + 4, 4), (5 + 6, 2)]


def test_the_losses_of_earlier_turns_reach_the_boundary() -> None:
    with looping(vectors()) as network:
        for _ in range(3):
            network.take(Turn(limit=2, tell_at=9))
        network.boundary()
    assert [losses[:2] for losses in network.losses] == [(1 + 2 + 3 + 4 + 5 + 6, 6)]


def test_ranks_end_a_turn_together_and_meet_in_no_step_before() -> None:
    def step(model: nn.ParameterList) -> None:
        add_one(model)
        if model is not first:
            assert is_ahead.wait(PATIENCE_S)
        elif levels(model)[0] == 4:
            turn.limit = 1
            is_ahead.set()

    first, turn, is_ahead = vectors(), Turn(limit=100, tell_at=2), threading.Event()
    with looping(first, step, ranks=2) as network:
        network.take(turn)
        assert network.boundary() == [5, 6, 7]
    assert sum(own.num_samples for own in network.reports) == 2 * 5 * 3
    assert network.losses[0][:2] == (1 + 2 + 3 + 4 + 5, 5)


def test_buffers_train_on_between_turns_and_reach_the_boundary() -> None:
    model = vectors()
    model.register_buffer("seen", torch.zeros(1))
    with looping(model, lambda own: own.seen.add_(1)) as network:
        for _ in range(2):
            network.take(Turn(writes=added(1, FIRST), limit=2))
        network.boundary()
        assert network.engine.replica.buffers.tolist() == [4]
        network.take(Turn(limit=1))
    assert model.seen.tolist() == [5]


def test_a_write_reaches_a_module_that_was_replaced_within_the_round() -> None:
    model = nn.Sequential(vectors())
    with looping(model) as network:
        network.take(Turn(writes=added(1, FIRST), limit=1))
        model[0] = vectors()
        network.take(Turn(writes=added(10, SECOND), limit=1))
        assert levels(model[0]) == [1, 12, 3]


def test_a_parameter_that_is_resized_within_the_round_is_refused() -> None:
    model = vectors()
    with pytest.raises(ConfigError, match="had shape"), looping(model) as network:
        network.take(Turn(reads=[[FIRST]], limit=1))
        model[0].data = model[0].data[1:]
        network.take(Turn(reads=[[FIRST]], limit=1))


@pytest.mark.parametrize("is_declared", [True, False])
def test_master_weights_get_the_writes_or_are_found_out(is_declared: bool) -> None:
    def step(model: nn.Module) -> None:
        for name, parameter in model.named_parameters():
            parameter.data.copy_(masters[name].add_(0.25))

    masters = vectors(torch.float32).state_dict()
    with looping(vectors(), step, master_weights=masters.copy if is_declared else None) as network:
        network.take(Turn(limit=1))
        for fragment in (FIRST, SECOND):
            network.take(Turn(writes=added(10, fragment), limit=1))
        if is_declared:
            assert network.boundary() == [10.75, 11.75, 2.75]
        else:
            with pytest.raises(ConfigError, match="overwritten the average"):
                network.boundary()


def test_an_optimizers_points_move_once_with_each_write() -> None:
    class Slow(torch.optim.SGD):
        """Keeps a copy of the weights."""

    model = vectors(torch.float32)
    optimizer = Slow(model.parameters())
    for own in model:
        optimizer.state[own]["slow"] = own.detach().clone()
    with looping(model, lambda _: None, optimizer=optimizer) as network:
        for _ in range(2):
            for limit in (0, 1, 1, 0):
                network.take(Turn(writes=added(1, SECOND), limit=limit))
            network.boundary()
    assert levels(optimizer.state[own]["slow"] for own in model) == [0, 9, 2]
