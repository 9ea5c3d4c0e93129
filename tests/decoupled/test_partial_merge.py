"""A partial merge loses nothing, and leaves all processes and ranks with the same bits."""

from dataclasses import dataclass

import pytest
import torch
from torch import Tensor, nn

from gossamer.comm.checks import checksum_of_runs
from gossamer.comm.codec.partial import mask_search
from gossamer.comm.codec.partial.formats import PartialCodec, PartialFormat, tiles_of, with_masks
from gossamer.comm.codec.partial.masks import EVERYTHING, Mask
from gossamer.comm.mixing.fragments import Fragment, equal_fragments
from gossamer.decoupled.merging.outer_step import IntervalRule, MergeKind, Occasion, OuterState
from gossamer.decoupled.merging.plan import MergeFacts, plan_merge
from gossamer.decoupled.merging.sizes import budget_for
from gossamer.decoupled.vectors.partial_merge import (
    advance_anchor,
    checked_codec,
    encode_answer,
    merge_answers,
    merged_weights,
    num_masked_values,
    tiles_in,
)
from gossamer.decoupled.vectors.tile_batches import owners_of
from gossamer.errors import PayloadCorrupt
from gossamer.training.layout import ParameterLayout, gather, views_of
from gossamer.training.sharding import LocalShard, Placement, ShardGroup, gathered
from harnesses.compiled_kernels import using_kernels
from harnesses.shard_groups import shard_groups, sharded

LAYOUT = ParameterLayout.of(nn.ModuleList([nn.Linear(97, 331), nn.Conv2d(9, 71, 3), nn.GRU(5, 3)]))
PART = equal_fragments(LAYOUT, 2)[1]  # with a cut through a row, and tiles in several slices
FORM = PartialFormat(32, 4, 1)
RARE = Occasion(steps=100)


def normal(numel: int, seed: int) -> Tensor:
    return torch.randn(numel, generator=torch.Generator().manual_seed(seed))


@dataclass
class Syncer:
    """The global weights, and the rules of their merges."""

    weights: Tensor
    momentum: float
    occasion: Occasion = RARE
    rate: float = 1.0

    def __post_init__(self) -> None:
        self._outer = OuterState(self.weights, torch.zeros_like(self.weights))

    def merge(
        self, part: Fragment, answers: list[Tensor], shares: list[float], error: Tensor
    ) -> Tensor:
        facts = MergeFacts(form=checked_codec(part, answers[0]).form)
        rule = IntervalRule(self.momentum, rate=self.rate, lowers_inner_rate=True)
        plan = plan_merge(self.occasion, facts, rule)
        update, _ = merge_answers(part, answers, shares, plan, self._outer, error)
        return update


@pytest.mark.extended
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_sweeps_lead_all_to_the_weighted_mean(dtype: torch.dtype) -> None:
    point, *anchors = (normal(LAYOUT.numel, 0).to(dtype) for _ in range(3))
    weights = [normal(PART.numel, seed).to(dtype) for seed in (1, 2)]
    mean = 0.25 * weights[0] + 0.75 * weights[1]
    outer, error = Syncer(point, 0), torch.zeros(PART.numel, dtype=torch.bfloat16)
    learners = list(zip(anchors, weights, strict=True))
    for merge in range(30):
        form = PartialFormat(32, 3, merge % 3)
        answers = [encode_answer(anchor, PART, own, form, {}) for anchor, own in learners]
        update = outer.merge(PART, answers, [0.25, 0.75], error)
        for (anchor, own), answer in zip(learners, answers, strict=True):
            merged, checksum = merged_weights(anchor, PART, update)
            own.add_(advance_anchor(anchor, PART, merged, answer))
            assert torch.equal(anchor, point)
            assert checksum == checksum_of_runs(views_of(point, PART.slices))
    for found in *weights, gather(point, PART.slices):
        assert found.dist(mean) < 0.03 * mean.norm()


def test_only_the_slice_gets_nesterovs_momentum() -> None:
    answer = encode_answer(torch.zeros(LAYOUT.numel), PART, normal(PART.numel, 1), FORM, {})

    def further_steps(momentum: float) -> Tensor:
        outer, error = Syncer(torch.zeros(LAYOUT.numel), momentum), torch.zeros(PART.numel)
        totals = []
        for _ in range(2):
            outer.merge(PART, [answer], [1.0], error)
            totals.append(gather(outer.weights, PART.slices) - error)
        return torch.stack(totals)

    first, both = further_steps(0.5) - further_steps(0)
    assert 0.1 < (first.abs() > 1e-4).float().mean() < 1 / 4
    torch.testing.assert_close(both, first * (0.5 + 0.75) / 0.5)


def test_thin_tensors_take_the_plain_mean_whatever_the_momentum() -> None:
    (part,) = equal_fragments(ParameterLayout.of(nn.Linear(100, 80)), 1)
    # Three levels hold the bias's changes of 1 and 5 up to half a percent.
    anchor = torch.zeros(part.numel)
    answers = [encode_answer(anchor, part, anchor + change, FORM, {}) for change in (1, 5)]
    outer = Syncer(anchor.clone(), 0.9)
    error = torch.zeros(part.numel)
    for merges in 1, 2, 3:
        outer.merge(part, answers, [0.75, 0.25], error)
        expected = merges * (0.75 * 1 + 0.25 * 5)
        assert outer.weights[-80:].tolist() == pytest.approx([expected] * 80, rel=0.02)


SIDE = 200
(SQUARE,) = equal_fragments(ParameterLayout.of(nn.Linear(SIDE, SIDE, bias=False)), 1)
START = normal(SIDE * SIDE, 0).view(SIDE, SIDE)
CHANCE = normal(SIDE * SIDE, 1).view(SIDE, SIDE)
FROZEN = {
    "pruned": CHANCE < 1,
    "rows and columns": (CHANCE[0] > 0) | (CHANCE[:, :1] > 0),
    "a block": (CHANCE[0] > 0) & (torch.arange(SIDE)[:, None] < 90),
    "large weights": (START.abs() > 1) & (CHANCE < 0.5),
    "parts of some rows": (CHANCE[:, :1] > 1) & (CHANCE > 0),
    "a few": CHANCE > 3.3,
    "scattered": CHANCE > 0,
}


def after_merges(start: Tensor, changes: list[Tensor], forms: list[PartialFormat]) -> list[Tensor]:
    """Return the global weights and each learner's, after merges of their changes of `SQUARE`."""
    outer = Syncer(start.flatten().clone(), 0)
    error = torch.zeros(SQUARE.numel, dtype=torch.bfloat16)
    learners = [(start.flatten().clone(), (start + change).flatten(), {}) for change in changes]
    for form in forms:
        answers = [encode_answer(anchor, SQUARE, own, form, kept) for anchor, own, kept in learners]
        update = outer.merge(SQUARE, answers, [0.5, 0.5], error)
        assert max(map(len, [update, *answers])) < 1.51 * plain_bytes(form)
        for (anchor, own, _), answer in zip(learners, answers, strict=True):
            weights, _ = merged_weights(anchor, SQUARE, update)
            own.add_(advance_anchor(anchor, SQUARE, weights, answer))
            assert torch.equal(anchor, outer.weights)
    return [each.view(SIDE, SIDE) for each in (outer.weights, *(own for _, own, _ in learners))]


def plain_bytes(form: PartialFormat) -> int:
    return PartialCodec(tiles_in(SQUARE), form).num_bytes


@pytest.mark.extended
@pytest.mark.parametrize("kind", FROZEN)
def test_values_that_no_site_changes_keep_their_bits(kind: str) -> None:
    frozen = FROZEN[kind]
    start = START * ~frozen if kind == "pruned" else START
    changes = [normal(SIDE * SIDE, seed).view(SIDE, SIDE) * ~frozen / 100 for seed in (2, 3)]
    changes[0][:20] = 0  # these must still get the other site's change
    mean = sum(changes) / 2
    for weights in after_merges(start, changes, [PartialFormat(32, 3, n % 3) for n in range(18)]):
        assert torch.equal(weights[frozen], start[frozen])
        assert (weights - start).dist(mean) < 0.1 * mean.norm()


@pytest.mark.parametrize("kind", [kind for kind in FROZEN if kind != "scattered"])
def test_factors_still_carry_the_other_values(kind: str) -> None:
    frozen = FROZEN[kind]
    start = START * ~frozen if kind == "pruned" else START
    change = normal(SIDE, 2).outer(normal(SIDE, 3)) * ~frozen / 100
    weights, *_ = after_merges(
        start, [change, change], [PartialFormat(32, 100, n) for n in range(3)]
    )
    # The three slices alone would leave 97 %.
    assert (weights - start - change).square().sum() < 0.4 * change.square().sum()


@pytest.mark.parametrize("kind", ["rows", "blocks"])
def test_sites_with_different_frozen_weights_get_each_others_factors(kind: str) -> None:
    groups = (torch.arange(SIDE)[:, None] % 4).expand(SIDE, SIDE)
    if kind == "blocks":
        half = torch.arange(SIDE) // (SIDE // 2)
        groups = 2 * half[:, None] + half
    only_first, only_second, both = (groups == group for group in range(3))
    change = normal(SIDE, 2).outer(normal(SIDE, 3)) / 100
    changes = [change * ~(own | both) for own in (only_first, only_second)]
    for weights in after_merges(START, changes, [PartialFormat(32, 100, n) for n in range(4)]):
        assert torch.equal(weights[both], START[both])
        for frozen_at_one in only_first, only_second:
            wanted = change[frozen_at_one] / 2
            # The four slices alone would leave 96 %.
            missing = (weights - START)[frozen_at_one] - wanted
            assert missing.square().sum() < 0.5 * wanted.square().sum()


def test_answers_with_different_masks_keep_their_own_shares() -> None:
    anchor = START.flatten()
    change = normal(SIDE, 2).outer(normal(SIDE, 3)) / 100
    changes = [change * ~FROZEN["a block"], change.T]
    answers = [encode_answer(anchor, SQUARE, anchor + each.flatten(), FORM, {}) for each in changes]
    assert [num_masked_values(SQUARE, answer) for answer in answers] == [SQUARE.numel, 0]
    outer = Syncer(anchor.clone(), 0)
    error = torch.zeros(SQUARE.numel)
    outer.merge(SQUARE, answers, [0.75, 0.25], error)
    first, second = (merged_weights(anchor, SQUARE, answer)[0] for answer in answers)
    torch.testing.assert_close(outer.weights - error, 0.75 * first + 0.25 * second)


def test_values_that_have_changed_once_need_no_mask() -> None:
    anchor = START.flatten()
    residuals: dict[str, Tensor] = {}
    for unchanged, has_mask in ([7, 8], True), ([8, 9], True), ([7, 9], False), ([8], False):
        weights = anchor + CHANCE.flatten().index_fill(0, torch.tensor(unchanged), 0)
        answer = encode_answer(anchor, SQUARE, weights, FORM, residuals)
        assert (len(answer) > plain_bytes(FORM)) == has_mask


def test_a_mask_shrinks_with_its_payload_when_the_link_slows_down() -> None:
    frozen = FROZEN["parts of some rows"]  # these take 800 random bytes
    changes = [normal(SIDE * SIDE, seed).view(SIDE, SIDE) * ~frozen / 100 for seed in (2, 3)]
    # `after_merges` limits each payload's size.
    for weights in after_merges(START, changes, [PartialFormat(32, 3), PartialFormat(32, 100)]):
        assert torch.equal(weights[frozen], START[frozen])


@pytest.mark.parametrize("masks", [[b"abc"], [b"abcde" + bytes([255] * 9)], [b"", b"abcde"]])
def test_a_damaged_mask_is_refused(masks: list[bytes]) -> None:
    payload = encode_answer(START.flatten(), SQUARE, START.flatten() + 1, FORM, {})
    with pytest.raises(PayloadCorrupt, match="mask"):
        checked_codec(SQUARE, with_masks(payload, masks))


@pytest.mark.parametrize("ranks", [2, 3, 5])
def test_a_sites_ranks_get_the_bits_of_one_process(ranks: int) -> None:
    def merge(anchor: Tensor, weights: Tensor) -> list[object]:
        own = gather(weights, PART.slices)
        answer = encode_answer(anchor, PART, own, FORM, {})
        update = encode_answer(weights, PART, gather(anchor, PART.slices), FORM, {})
        merged, checksum = merged_weights(anchor, PART, update)
        change = advance_anchor(anchor, PART, merged, answer)
        return [checksum, *(gathered(each).tolist() for each in (answer, change, anchor))]

    vectors = normal(LAYOUT.numel, 0), normal(LAYOUT.numel, 1)
    for vector in vectors:
        vector[: 97 * 331 : 3] = 0  # one matrix has a mask
    sizes = [slot.numel for slot in LAYOUT.slots]
    with shard_groups(ranks) as (group, *_):
        assert merge(*(sharded(group, each, sizes) for each in vectors)) == merge(*vectors)


@pytest.mark.parametrize("kind", ["a block", "a few"])
def test_each_rank_applies_its_own_part_of_a_mask(kind: str) -> None:
    """These masks name positions; one of zeros would read the same at any offset."""
    frozen = FROZEN[kind].flatten()
    start = START.flatten()
    trained = start + normal(SQUARE.numel, 2) * ~frozen / 100
    with shard_groups(3) as (group, *_):
        anchor, weights = (sharded(group, each.clone()) for each in (start, trained))
        answer = encode_answer(anchor, SQUARE, weights, FORM, {})
        merged, _ = merged_weights(anchor, SQUARE, answer)
        correction = gathered(advance_anchor(anchor, SQUARE, merged, answer))
        has_moved = gathered(anchor) != start
    assert not has_moved[frozen].any()
    assert has_moved[~frozen].float().mean() > 0.5
    # The update is the site's own answer, which its weights have already.
    assert correction.abs().max() < 1e-6


def test_ranks_that_hold_whole_tiles_get_the_bits_of_one_process() -> None:
    (part,) = equal_fragments(ParameterLayout.of(nn.ParameterList([START, CHANCE])), 1)
    vectors = normal(part.numel, 0), normal(part.numel, 1)
    with shard_groups(2) as (group, _):
        anchor, weights = (sharded(group, each) for each in vectors)
        answer = encode_answer(anchor, part, weights, FORM, {})
    assert torch.equal(answer, encode_answer(vectors[0], part, vectors[1], FORM, {}))


def test_ranks_trade_only_a_change_in_bf16(monkeypatch: pytest.MonkeyPatch) -> None:
    moved_bytes = []
    move = ShardGroup.move

    def counted(group: ShardGroup, source: LocalShard, target: LocalShard) -> None:
        pieces = source.placement.moves(target.placement, group.rank)
        sent = sum(length for length, _, receiver in pieces if receiver != group.rank)
        moved_bytes.append(sent * source.local.element_size())
        move(group, source, target)

    with shard_groups(4) as (group, *_):
        anchor, weights = (sharded(group, each.flatten()) for each in (START, CHANCE))
        residuals: dict[str, Tensor] = {}
        encode_answer(anchor, SQUARE, weights, FORM, residuals)  # finds that no mask is needed
        group.finish()
        monkeypatch.setattr(ShardGroup, "move", counted)
        answer = encode_answer(anchor, SQUARE, weights, FORM, residuals)
        merged, _ = merged_weights(anchor, SQUARE, answer)
        advance_anchor(anchor, SQUARE, merged, answer)
    assert sum(moved_bytes) == pytest.approx(3 / 4 * 2 * SQUARE.numel, abs=len(answer))


@pytest.mark.parametrize("ranks", [3, 8])
def test_owners_share_the_work_and_keep_the_tiles_that_they_hold(ranks: int) -> None:
    def owners(shapes: list[tuple[int, int]]) -> list[int]:
        tiles = tiles_of(tuple((rows, columns, 0, rows * columns) for rows, columns in shapes))
        held = Placement.joined(Placement.by_rows(shape, ranks) for shape in shapes)
        return owners_of(tiles, held, ranks)

    assert sorted(owners([(768, 2048)] * 2 * ranks)) == sorted([*range(ranks)] * 2)
    assert owners([(4096, 4096)]) == [int((tile + 0.5) * ranks / 8) for tile in range(8)]


def test_the_factors_of_answers_that_disagree_are_averaged() -> None:
    changes = torch.zeros(4, SIDE, SIDE)
    changes[range(4), range(4)] = 1
    anchor = torch.zeros(SQUARE.numel)
    form = PartialFormat(1, 16, 1)
    answers = [encode_answer(anchor, SQUARE, change.flatten(), form, {}) for change in changes]
    outer = Syncer(anchor, 0.5)
    error = torch.zeros(SQUARE.numel)
    outer.merge(SQUARE, answers, [0.25] * 4, error)
    expected = changes.mean(0).flatten()
    torch.testing.assert_close(outer.weights - error, expected, rtol=0.01, atol=1e-6)


def test_rows_that_are_frozen_later_come_to_rest() -> None:
    anchor = START.flatten().clone()
    outer = Syncer(anchor.clone(), 0)
    error = torch.zeros(SQUARE.numel, dtype=torch.bfloat16)
    weights = START + CHANCE / 100
    frozen = weights[:100].clone()
    for merge in range(30):
        weights[100:] += normal(100 * SIDE, 2 + merge).view(100, SIDE) / 100
        form = PartialFormat(32, 2, merge % 2)
        answer = encode_answer(anchor, SQUARE, weights.view(-1), form, {})
        update = outer.merge(SQUARE, [answer], [1.0], error)
        merged, _ = merged_weights(anchor, SQUARE, update)
        weights.view(-1).add_(advance_anchor(anchor, SQUARE, merged, answer))
    assert (anchor.view(SIDE, SIDE)[:100] - frozen).std() < 0.05 / 100  # a twentieth of one step


@pytest.mark.parametrize(("kind", "is_charged"), [("pruned", True), ("rows and columns", False)])
def test_only_masks_of_single_values_are_charged(kind: str, is_charged: bool) -> None:
    anchor, weights = ((each * ~FROZEN[kind]).flatten() for each in (START, CHANCE))
    answer = encode_answer(anchor, SQUARE, weights, FORM, {})
    assert num_masked_values(SQUARE, answer) == (SQUARE.numel if is_charged else 0)


@pytest.mark.slow
@pytest.mark.extended
def test_kernels_give_the_bits_of_plain_pytorch() -> None:
    changes = [CHANCE / 100, CHANCE.T * FROZEN["pruned"]]
    results = []
    for has_kernels in False, True:
        with using_kernels(has_kernels):
            results.append(torch.stack(after_merges(START, changes, [FORM] * 3)))
    assert torch.equal(*results)


@pytest.mark.parametrize(
    "damage",
    [
        lambda payload: payload[:-1],
        lambda payload: payload[:2],
        lambda payload: payload.float(),
        lambda payload: payload.index_fill(0, torch.tensor(1), 0),  # no slices
        lambda payload: payload.index_fill(0, torch.tensor(2), 4),  # a slice beyond the last
        lambda payload: payload.index_fill(0, torch.arange(3, len(payload)), 255),  # NaN scales
    ],
)
def test_a_damaged_payload_changes_no_weights(damage) -> None:
    anchor = normal(LAYOUT.numel, 0)
    payload = encode_answer(anchor, PART, normal(PART.numel, 1), FORM, {})
    with pytest.raises(PayloadCorrupt):
        merged_weights(anchor, PART, damage(payload))
    assert torch.equal(anchor, normal(LAYOUT.numel, 0))


@pytest.mark.parametrize(
    ("changed", "size", "rank"),
    [
        ({}, 0.1, 32),
        ({"dense_s": 5}, 1, 32),
        ({"wanted_steps": 60}, 0.5, 32),
        ({"step_s": 0.001}, 1 / 60, 32),
        ({"rank_s": 0.3}, 0.1, 20),
        ({"rank_s": 0.9}, 0.2, 8),
    ],
)
def test_the_link_sets_the_size_and_the_cpu_the_rank(changed, size: float, rank: int) -> None:
    usual = {"wanted_steps": 3, "step_s": 1, "dense_s": 120, "rank_s": 0}
    assert budget_for(**usual | changed) == pytest.approx((size, rank))


def masks_of(answer: Tensor, part: Fragment = SQUARE) -> list[bytes]:
    return checked_codec(part, answer).masks(answer)


def test_a_few_values_that_are_unchanged_by_chance_need_no_search(monkeypatch) -> None:
    monkeypatch.delattr(mask_search, "_searched")
    rows = torch.arange(SIDE)[:, None]
    frozen = [FROZEN["a few"] | (rows < 9), (CHANCE[0] > 2.3) | (rows == 5)]
    changes = [normal(SIDE * SIDE, 2).view(SIDE, SIDE) * ~own / 100 for own in frozen]
    anchor = START.flatten()
    answers = [encode_answer(anchor, SQUARE, anchor + own.flatten(), FORM, {}) for own in changes]
    update = Syncer(anchor.clone(), 0).merge(SQUARE, answers, [0.5, 0.5], torch.zeros_like(anchor))
    expected = *frozen, frozen[0] & frozen[1]
    for payload, unchanged in zip([*answers, update], expected, strict=True):
        mask = Mask.read(*masks_of(payload), SIDE, SIDE)
        free = torch.tensor(~mask.rows[:, None] & ~mask.columns).float()
        mask.clear(free.view(-1), None, 0)
        assert torch.equal(free == 0, unchanged)


def test_many_values_that_a_warm_up_leaves_unchanged_get_a_second_look(monkeypatch) -> None:
    anchor = START.flatten()
    change = normal(SIDE * SIDE, 2) * (CHANCE.flatten() < 2)
    residuals: dict[str, Tensor] = {}
    with monkeypatch.context() as patch:
        patch.delattr(mask_search, "_searched")
        first = encode_answer(anchor, SQUARE, anchor + change, FORM, residuals)
        assert masks_of(first) == [EVERYTHING]
        assert masks_of(encode_answer(anchor, SQUARE, anchor + 1, FORM, {**residuals})) == [b""]
    moved = merged_weights(anchor, SQUARE, first)[0] != anchor
    assert 0 < moved.sum() <= SQUARE.numel / FORM.num_slices  # only the slice
    second = encode_answer(anchor, SQUARE, anchor + change, FORM, residuals)
    moved = merged_weights(anchor, SQUARE, second)[0] != anchor
    assert not moved[change == 0].any() and moved.sum() > SQUARE.numel / FORM.num_slices


def test_equal_tiles_that_lie_apart_keep_their_own_factors_and_masks() -> None:
    shapes = [(SIDE, SIDE), (90, 70), (SIDE, SIDE), (SIDE, SIDE), (90, 70), (SIDE, SIDE)]
    (part,) = equal_fragments(ParameterLayout.of(nn.ParameterList(map(torch.ones, shapes))), 1)
    changes = [normal(r, i).outer(normal(c, 9 + i)) * 10**i for i, (r, c) in enumerate(shapes)]
    changes[2] *= ~FROZEN["a few"]
    changes[5] *= ~FROZEN["pruned"]
    change = torch.cat([own.flatten() for own in changes])
    anchor = (change != 0).float()
    answer = encode_answer(anchor, part, anchor - change, PartialFormat(32, 100), {})
    assert list(map(bool, masks_of(answer, part))) == [False, False, True, False, False, True]
    sent = anchor - merged_weights(anchor, part, answer)[0]
    assert not sent[change == 0].any()
    for tensor in part.tensors:
        assert (sent - change)[tensor].square().sum() < 0.6 * change[tensor].square().sum()


@pytest.mark.parametrize(("kind", "multiple"), [(MergeKind.USUAL, 0.5), (MergeKind.OVERDUE, 1)])
def test_factors_and_slice_get_the_same_outer_rate(kind: MergeKind, multiple: float) -> None:
    anchor = torch.zeros(SQUARE.numel)
    answer = encode_answer(anchor, SQUARE, CHANCE.flatten(), FORM, {})
    outer = Syncer(anchor.clone(), 0, Occasion(kind, steps=100), rate=0.5)
    error = torch.zeros(SQUARE.numel)
    outer.merge(SQUARE, [answer], [1.0], error)
    sent, _ = merged_weights(anchor, SQUARE, answer)
    torch.testing.assert_close(outer.weights - error, multiple * sent)
