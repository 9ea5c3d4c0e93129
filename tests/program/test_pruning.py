"""A loop that constrains its weights is no overwriting optimizer, and its zeros reach the model."""

from functools import partial
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
import torch
from test_several_models import at_two_sites, descend, layer, saved
from torch.nn.utils import prune

import gossamer as gm
from gossamer.program.projections.pruning import ZeroMasks
from gossamer.program.ranks.site import ALONE
from gossamer.program.state.write_checks import OverwriteCheck
from gossamer.report.exporting import export_run
from gossamer.runtime.ending import held_zeros

WIDTH = 12
DILOCO = gm.DiLoCo(inner_steps=6)
DEFAULT = gm.build_method("recommended", {"inner_steps": 6})


@pytest.mark.extended
@pytest.mark.parametrize(
    ("method", "ranks", "second_rows"),
    [(DEFAULT, 1, range(2, 8)), (DILOCO, 2, range(2, 8)), (DILOCO, 1, range(0))],
)
@pytest.mark.parametrize("is_recorded", [False, True])
def test_the_final_model_has_the_first_sites_mask_or_else_the_common_zeros(
    method: gm.Method, ranks: int, second_rows: range, is_recorded: bool, tmp_path: Path
) -> None:
    def program(join, worker):
        model = layer(0, WIDTH)
        optimizer = torch.optim.Adam(model.parameters(), 1e-4)
        rows = list(second_rows if worker else range(6))
        with join(model=model, optimizer=optimizer) as run:
            while not run.over:
                optimizer.zero_grad()
                (model(torch.eye(WIDTH)) - worker).square().mean().backward()
                optimizer.step()
                first_step = 26 if ranks > 1 else 3  # late: after the regular searches
                if rows and run.steps_completed >= first_step:
                    weight = model.weight.data if is_recorded else model.weight.data.numpy()
                    weight[rows] = 0
                run.step(1.0)
        return model.weight.detach()

    first, *others = at_two_sites(tmp_path, method, program, rounds=5, ranks=ranks)
    if ranks == 1:
        others.append(saved(tmp_path / "worker-000/model")["weight"])
    assert all(torch.equal(first, other) for other in others)
    is_first_mask = is_recorded and bool(second_rows)
    expected = [WIDTH * (row < 6 and (is_first_mask or row in second_rows)) for row in range(WIDTH)]
    assert (first == 0).sum(dim=1).tolist() == expected


@pytest.mark.extended
def test_a_model_that_was_pruned_before_the_run_stays_so(tmp_path: Path) -> None:
    """This codec has no level for zero, and no step follows the only merge."""
    method = gm.build_method("recommended", {"inner_steps": 6, "codec": "int2"})
    width = 128
    is_pruned = torch.rand(width, width) < 0.5

    def program(join, worker):
        model = layer(0, width)
        model.weight.data[is_pruned] = 0
        optimizer = torch.optim.Adam(model.parameters(), 1e-4)
        with join(model=model, optimizer=optimizer) as run:
            while not run.over:
                optimizer.zero_grad()
                (model(torch.eye(width)) - worker).square().mean().backward()
                optimizer.step()
                model.weight.data.numpy()[is_pruned] = 0  # which cannot be repeated
                run.step(1.0)
        return torch.equal(model.weight == 0, is_pruned)

    assert all(at_two_sites(tmp_path, method, program, rounds=1))


@pytest.mark.parametrize("overwrites", [False, True])
@pytest.mark.parametrize("bound", [0.0, 0.5])
def test_held_weights_are_no_sign_of_an_overwrite(bound: float, overwrites: bool) -> None:
    def weights(held: float, free: float) -> torch.Tensor:
        return torch.tensor([held] * 32 + [free] * 32)

    check, start = OverwriteCheck(), 0.10 if overwrites else 0.11
    check.before(weights(bound, 0.10))
    check.agreed(weights(bound + 1, 0.11))
    assert not check.stepped(weights(bound, start + 0.001))
    assert check.stepped(weights(bound, start + 0.002)) is overwrites


@pytest.mark.parametrize("num_leaving", [0, 1])
def test_weights_that_all_sit_at_a_clamp_are_not_overwritten(num_leaving: int) -> None:
    check = OverwriteCheck()
    clamped = torch.full((64,), 0.5)
    check.before(clamped)
    check.agreed(clamped + 1)
    assert not check.stepped(clamped)
    assert not check.stepped(clamped - 0.01 * (torch.arange(64) < num_leaving))


def test_one_pruned_column_of_a_large_matrix_is_found() -> None:
    weights = {0: torch.ones(8), 1: torch.ones(512, 512)}
    masks = ZeroMasks(weights.copy)
    weights[1][:, 3] = 0
    masks.before_merge()
    weights[1][0, 0] = 0
    masks.before_merge()
    ((slot, mask),) = masks.collect(ALONE).items()
    assert slot == 1 and torch.equal(mask.bool(), weights[1] == 0)


@pytest.mark.parametrize("prunes", [False, True])
def test_zeros_from_the_start_count_only_if_the_loop_restores_them(prunes: bool) -> None:
    """Otherwise the final model would lose the rows that only a lost site has trained."""
    weights = {0: torch.zeros(4)}
    masks = ZeroMasks(weights.copy)
    for row in range(3):
        if prunes:
            weights[0][1:] = 0
        masks.before_merge()
        weights[0][row] = 1
        masks.after_merge([0], trains_next=row < 2)
    assert [mask.tolist() for mask in masks.collect(ALONE).values()] == [[0, 1, 1, 1]] * prunes


def test_pruned_tensors_are_found_among_many_of_any_size_and_type() -> None:
    dtypes = torch.float32, torch.bfloat16, torch.float16
    weights = {slot: torch.ones(slot % 7, dtype=dtypes[slot % 3]) for slot in range(200)}
    masks = ZeroMasks(weights.copy)
    for slot, place in ((1, 0), (62, -1), (64, 0), (127, -1), (128, -1), (199, -1)):
        weights[slot][place] = 0
    masks.before_merge()
    assert set(masks.collect(ALONE)) == {1, 62, 64, 127, 128, 199}


def test_a_change_of_one_tensor_does_not_make_the_others_pruned() -> None:
    masks = ZeroMasks({0: torch.zeros(4), 1: torch.zeros(4)}.copy)
    masks.before_merge()
    assert set(masks.collect(ALONE, changed={1})) == {1}


def test_weights_that_begin_at_zero_may_be_trained_and_then_pruned() -> None:
    weights = {0: torch.zeros(2)}
    masks = ZeroMasks(weights.copy)
    for step, values in enumerate(([1.0, 1.0], [1.0, 0.0])):
        weights[0].copy_(torch.tensor(values))
        masks.after_step(step, steps_left=1 - step)
        masks.before_merge()
    assert masks.collect(ALONE)[0].tolist() == [0, 1]


def test_a_pruned_model_that_resumes_for_one_turn_keeps_its_mask() -> None:
    weights = {0: torch.tensor([1.0, 0.0])}
    masks = ZeroMasks(weights.copy)
    weights[0][1] = 0.1  # the checkpoint follows a merge
    masks.after_merge([0], trains_next=False)
    weights[0][1] = 0
    masks.before_merge()
    assert masks.collect(ALONE)[0].tolist() == [0, 1]


def test_layers_that_are_pruned_later_in_the_run_are_found() -> None:
    weights = {0: torch.ones(4), 1: torch.ones(4)}
    masks = ZeroMasks(weights.copy)
    for step in range(1, 200):
        if step == 50:
            weights[0][1] = 0
        if step == 150:
            weights[1][2] = 0
        masks.after_step(step, steps_left=1000)
        masks.before_merge()
    found = {slot: mask.tolist() for slot, mask in masks.collect(ALONE).items()}
    assert found == {0: [0, 1, 0, 0], 1: [0, 0, 1, 0]}


@pytest.mark.extended
@pytest.mark.parametrize(("batch_weights", "num_votes"), [(1 << 20, 2), (5 * WIDTH**2, 5)])
def test_the_masks_of_many_tensors_are_compared_together_as_bits(
    batch_weights: int, num_votes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An exchange for each tensor kept all sites waiting after their last step."""
    num_layers = 20
    gather = AsyncMock(wraps=held_zeros.all_gather_until_agreed)
    monkeypatch.setattr(held_zeros, "all_gather_until_agreed", gather)
    monkeypatch.setattr(held_zeros, "_BATCH_WEIGHTS", batch_weights)

    def program(join, worker):
        model = torch.nn.Sequential(*(layer(seed, WIDTH) for seed in range(num_layers)))
        optimizer = torch.optim.SGD(model.parameters(), 1e-4)
        with join(model=model, optimizer=optimizer) as run:
            while not run.over:
                optimizer.step()
                for index, each in enumerate(model):  # through numpy, where no projection is seen
                    each.weight.detach().numpy()[[index % 10, 10 + worker]] = 0
                run.step(1.0)
        return [(each.weight == 0).all(dim=1).nonzero().view(-1).tolist() for each in model]

    expected = [[index % 10] for index in range(num_layers)]
    assert at_two_sites(tmp_path, DILOCO, program, rounds=2) == [expected, expected]
    assert gather.call_count == 2 * num_votes
    sent_bytes = sum(call.args[3].nbytes for call in gather.call_args_list) / 2
    assert sent_bytes < num_layers * WIDTH**2 / 4


class Masked(torch.nn.Linear):
    """A layer that its program prunes by hand, with a mask of flags."""

    def __init__(self) -> None:
        super().__init__(WIDTH, WIDTH)
        self.register_buffer("kept", torch.ones(WIDTH, WIDTH, dtype=torch.bool))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return inputs @ (self.weight * self.kept).T + self.bias


def mask_of(worker: int) -> torch.Tensor:
    """Return a mask with half of the rows, of which the two sites share some."""
    return (torch.arange(WIDTH).roll(3 * worker) < WIDTH // 2)[:, None].repeat(1, WIDTH)


def prune_in_mid_run(join, worker: int, name: str):
    """Return the last mask, and whether the site has had its own from the pruning on."""
    model = Masked() if name == "kept" else prune.identity(layer(0, WIDTH), "weight")
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    are_own = []
    with join(model=model, optimizer=optimizer) as run:
        while not run.over:
            if run.steps_completed == 3 + 5 * worker and name == "kept":
                model.kept.copy_(mask_of(worker))
            elif run.steps_completed == 3 + 5 * worker:
                prune.custom_from_mask(model, "weight", mask_of(worker))
            mask = getattr(model, name)
            is_pruned = run.steps_completed >= 3 + 5 * worker
            are_own.append(mask.equal((mask_of(worker) | (not is_pruned)).to(mask.dtype)))
            descend(optimizer, model(torch.eye(WIDTH)) - worker)
            run.step(1.0)
    return getattr(model, name), bool(are_own) and all(are_own)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("method", "name"), [(DEFAULT, "weight_mask"), (DILOCO, "weight_mask"), (DILOCO, "kept")]
)
def test_sites_train_with_their_own_masks_and_end_with_the_first_ones(
    method: gm.Method, name: str, tmp_path: Path, notices
) -> None:
    def ends_with_first_mask(rounds: int) -> None:
        results = at_two_sites(tmp_path, method, partial(prune_in_mid_run, name=name), rounds)
        masks = [saved(tmp_path / f"worker-00{worker}/model")[name] for worker in range(2)]
        for mask in (*masks, *(mask for mask, _ in results)):
            assert mask.equal(mask_of(0).to(mask.dtype))
        assert all(has_had_own for _, has_had_own in results)

    ends_with_first_mask(rounds=3)
    export_run(tmp_path, tmp_path / "earlier", which=2)
    exported = saved(tmp_path / "earlier")[name]
    assert exported.equal(mask_of(0).to(exported.dtype))
    for path in tmp_path.glob("run.sqlite*"):  # or the coordinator would end at once
        path.unlink()
    ends_with_first_mask(rounds=5)  # from the checkpoints
    assert "state_not_averaged" not in notices.codes
