"""The compiled kernels give the bits of the PyTorch forms, and refuse what those refuse."""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from gossamer.comm.codec import codec_of, kernels
from gossamer.comm.codec.payloads import block_codec_of
from gossamer.comm.coding import Encoding
from gossamer.comm.context import Rules
from gossamer.decoupled.merging.outer_step import (
    WHOLE_RUN,
    FixedRule,
    IntervalRule,
    MergeKind,
    Occasion,
    OuterRule,
    OuterState,
)
from gossamer.decoupled.merging.plan import MergePlan
from gossamer.decoupled.merging.rounding import Rounding
from gossamer.decoupled.updates.downlink import UpdateSender
from gossamer.decoupled.vectors.answers import (
    AnswerDraft,
    advance_anchor,
    encode_answer,
    merged_weights,
)
from gossamer.decoupled.vectors.block_merge import EncodedMean
from gossamer.errors import EncodingError, InvariantViolated, PayloadCorrupt
from gossamer.outer.rule import OuterValues
from gossamer.runtime.guard.updates import _distance_of_copy
from gossamer.training.layout import gather
from gossamer.training.sharding import ShardGroup, gathered
from harnesses.compiled_kernels import using_kernels
from harnesses.shard_groups import shard_groups, sharded
from harnesses.tiers import by_tier

pytestmark = [pytest.mark.slow, pytest.mark.extended]  # the first use compiles

NAMES = [
    "ternary",
    "int4",
    "int8",
    "ternary:10",
    "ternary:70",
    "int4:8",
    "int8:24",
    "ternary:unshortened",
]
RARE = OuterValues(0.7, 0.9)
OUTER_RULES = [
    FixedRule,
    lambda values: IntervalRule(0.9, rate=values.outer_learning_rate),
]
UNENCODABLE = [math.nan, math.inf, -math.inf, 2.0**127]


@dataclass
class Case:
    """A fragment of a vector, and a source of hard values."""

    name: str
    size: int
    slices: list[slice]
    seed: int

    @property
    def numel(self) -> int:
        return sum(piece.stop - piece.start for piece in self.slices)

    def values(self, numel: int, stream: int) -> Tensor:
        """Return stretches of any magnitude: normal, with outliers, with ties, or zeros."""
        magnitudes = torch.Generator().manual_seed(self.seed)
        generator = torch.Generator().manual_seed(self.seed + 1 + stream)
        stretches = []
        for normal in torch.randn(numel, generator=generator).split(450):
            exponent = int(torch.randint(-150, 100, (), generator=magnitudes))
            kinds = normal, normal**7 / 1000, (4 * normal).round(), normal * 0, normal.relu()
            kind = int(torch.randint(len(kinds), (), generator=generator))
            stretches.append(kinds[kind] * 2.0 ** (exponent if exponent < 30 else exponent % 8))
        return torch.cat(stretches)


@st.composite
def cases(draw: st.DrawFn) -> Case:
    size = draw(st.one_of(st.integers(1, 700), st.integers(3000, 9000)))
    cuts = sorted({0, size, *draw(st.lists(st.integers(0, size), max_size=8))})
    slices = [slice(*ends) for ends in pairwise(cuts)][:: draw(st.sampled_from([1, 2]))]
    return Case(draw(st.sampled_from(NAMES)), size, slices, draw(st.integers(0, 2**32)))


@dataclass
class Merge:
    """The settings of a syncer's merges; by default its updates have the answers' codec."""

    weights: list[float]
    values: OuterValues
    outer: Callable[[OuterValues], OuterRule]
    steps: int
    gain_percent_max: int | None
    kind: MergeKind
    codec_down: str | None
    keeps_error: bool


merges = st.builds(
    Merge,
    weights=st.lists(st.sampled_from([1.0, 3.0, 0.7]), min_size=1, max_size=8),
    values=st.sampled_from([OuterValues(1.0, 0.0), OuterValues(0.8, 0.0), RARE]),
    outer=st.sampled_from(OUTER_RULES),
    steps=st.sampled_from([4, 20, 40]),
    gain_percent_max=st.sampled_from([None, 150]),
    kind=st.sampled_from(MergeKind),
    codec_down=st.one_of(st.none(), st.sampled_from(NAMES)),
    keeps_error=st.booleans(),
)


def bits(value: Any) -> Any:
    """Return a result in a form that tells -0 from 0."""
    if isinstance(value, Tensor):
        return gathered(value).view(torch.uint8).numpy().tobytes()
    return [bits(each) for each in value] if isinstance(value, list | tuple) else value


def outcome(work: Callable[[], Any], *, has_kernels: bool) -> Any:
    """Return the bits of a result, or the type and text of a refusal."""
    with using_kernels(has_kernels):
        try:
            return bits(work())
        except (EncodingError, PayloadCorrupt) as error:
            return type(error), str(error).partition(" (on rank")[0]


def same_outcome(work: Callable[[], Any]) -> Any:
    expected = outcome(work, has_kernels=False)
    assert outcome(work, has_kernels=True) == expected
    return expected


def learner_merge(case: Case, update_codec: str, place: Callable[[Tensor], Tensor]) -> list[Any]:
    """Return all that a learner computes in a merge, with its anchor where `place` puts it."""
    anchor = place(case.values(case.size, 0))
    weights = gather(place(case.values(case.size, 1)), case.slices)
    answer = encode_answer(anchor, case.slices, weights, case.name)
    update = codec_of(update_codec).encode(case.values(case.numel, 2))
    merged, checksum = merged_weights(anchor, case.slices, update, update_codec)
    checked = [bits(anchor), bits(merged), checksum]
    return [answer, checked, advance_anchor(anchor, case.slices, merged, answer, case.name), anchor]


@pytest.fixture(scope="module")
def group() -> Iterator[ShardGroup]:
    with shard_groups(3) as groups:
        yield groups[0]


@pytest.mark.standard
@settings(max_examples=by_tier(200))
@given(cases(), st.sampled_from(NAMES))
def test_a_learner_has_the_same_bits(case: Case, update_codec: str) -> None:
    answer, *_ = same_outcome(lambda: learner_merge(case, update_codec, torch.clone))
    assert len(answer) == codec_of(case.name).num_bytes(case.numel)


def syncer_merges(case: Case, merge: Merge, spoil: float = 0.0) -> list[Any]:
    """Return all that a syncer holds after each of three merges, of which the second is special."""
    codec = block_codec_of(case.name)
    assert codec is not None
    weights = case.values(case.size, 0)
    momentum = case.values(case.size, 1)
    momentum[case.slices[0].start] += spoil
    outer = OuterState(weights, momentum, portable=True)
    codec_down = merge.codec_down or case.name
    encoding = Encoding(codec_down=codec_down, has_points=True, keeps_error_down=merge.keeps_error)
    ctx: Any = SimpleNamespace(
        encoding=encoding, rules=Rules(), continues=False, update_log=None, pending_weights=()
    )
    state: Any = SimpleNamespace(point=weights, versions=[0], residuals={})
    part: Any = SimpleNamespace(index=0, slices=case.slices, numel=case.numel)
    sender = UpdateSender(ctx, state, [part], outer)
    held = []
    for number, kind in enumerate([MergeKind.USUAL, merge.kind, MergeKind.USUAL]):
        streams = range(10 * number, 10 * number + len(merge.weights))
        answers = [codec.encode(case.values(case.numel, stream)) for stream in streams]
        occasion = Occasion(kind, merge.steps, WHOLE_RUN // 3, 80, merge.gain_percent_max)
        is_precise = kind == MergeKind.LAST and merge.keeps_error
        rounding = Rounding.PRECISE if is_precise else Rounding.USUAL
        plan = MergePlan(step=merge.outer(merge.values).step(occasion), rounding=rounding)
        sender.take_step(part, EncodedMean(answers, merge.weights, codec), plan)
        # The sign of a zero in a kept error reaches no payload and no weight.
        errors = state.residuals.get("error.0", torch.zeros(1)) + 0.0
        held.append(bits([weights, momentum, errors, state.residuals["unsent"], state.unsent]))
    return held


@pytest.mark.standard
@settings(max_examples=by_tier(300))
@given(cases(), merges)
def test_a_syncer_has_the_same_bits(case: Case, merge: Merge) -> None:
    assert len(same_outcome(lambda: syncer_merges(case, merge))) == 3


@pytest.mark.parametrize("has_kernels", [False, True])
def test_the_profiler_shows_a_syncers_outer_step(*, has_kernels: bool) -> None:
    case = Case("ternary", 700, [slice(0, 700)], seed=0)
    merge = Merge(
        [1.0, 2.0], RARE, OUTER_RULES[0], 4, None, MergeKind.USUAL, None, keeps_error=True
    )
    with using_kernels(has_kernels), torch.profiler.profile(acc_events=True) as profile:
        syncer_merges(case, merge)
    assert "gossamer::outer_step" in {event.name for event in profile.events()}


@settings(max_examples=by_tier(30))
@given(cases(), st.sampled_from(UNENCODABLE[:3]))
def test_a_syncer_refuses_the_same_steps(case: Case, value: float) -> None:
    merge = Merge(
        [1.0, 2.0], RARE, OUTER_RULES[0], 4, None, MergeKind.USUAL, None, keeps_error=True
    )
    assert same_outcome(lambda: syncer_merges(case, merge, value))[0] is EncodingError


@pytest.mark.parametrize("threads", [1, 3])
def test_work_in_several_calls_has_the_same_bits_and_refusals(
    threads: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As for a large fragment. Only the first call meets the value that is refused."""
    monkeypatch.setattr(kernels, "_CALL_VALUES", 1000)
    monkeypatch.setattr(kernels, "_THREAD_VALUES", 500)
    monkeypatch.setattr(torch, "get_num_threads", lambda: threads)
    case = Case("ternary", 5001, [slice(3, 1700), slice(1900, 5001)], seed=0)
    merge = Merge(
        [1.0, 2.0], RARE, OUTER_RULES[0], 4, None, MergeKind.USUAL, None, keeps_error=True
    )
    assert len(same_outcome(lambda: learner_merge(case, "int4", torch.clone))) == 4
    assert len(same_outcome(lambda: syncer_merges(case, merge))) == 3
    assert same_outcome(lambda: syncer_merges(case, merge, math.inf))[0] is EncodingError


@settings(max_examples=by_tier(200))
@given(cases(), st.sampled_from([1.0, 0.3]))
def test_a_codec_has_the_same_bits(case: Case, factor: float) -> None:
    codec = block_codec_of(case.name)
    assert codec is not None

    def work() -> list[Any]:
        values = case.values(case.size, 0)
        payload = codec.new_payload(values)
        rounded = list(codec.encode_pieces([values], values, payload, rounds=True))
        scaled = list(codec.decode_pieces(payload, values, writes=False, factor=factor))
        return [payload, rounded, scaled]

    assert len(same_outcome(work)) == 3


@settings(max_examples=by_tier(60))
@given(cases(), st.sampled_from([*NAMES, "e3m0", "bf16"]), st.booleans())
def test_the_ranks_of_a_site_have_the_bits_of_one_process(
    group: ShardGroup, case: Case, update_codec: str, has_kernels: bool
) -> None:
    def place(values: Tensor) -> Tensor:
        return sharded(group, values, [case.size // 7, case.size // 2])

    expected = outcome(lambda: learner_merge(case, update_codec, torch.clone), has_kernels=False)
    found = outcome(lambda: learner_merge(case, update_codec, place), has_kernels=has_kernels)
    assert found == expected


@settings(max_examples=by_tier(100))
@given(cases(), st.sampled_from(UNENCODABLE), st.integers(0, 9000))
def test_the_same_values_are_refused(case: Case, value: float, position: int) -> None:
    anchor = case.values(case.size, 0)
    weights = case.values(case.numel, 1)
    weights[position % case.numel] = value
    for work in (
        lambda: codec_of(case.name).encode(weights),
        lambda: encode_answer(anchor, case.slices, weights, case.name),
    ):
        assert same_outcome(work)[0] is EncodingError


@pytest.mark.parametrize("name", NAMES[:3])
def test_the_largest_value_is_encoded(name: str) -> None:
    values = torch.tensor([2.0**126, -(2.0**126), 2.0**124])
    payload = same_outcome(lambda: codec_of(name).encode(values))
    assert len(payload) == codec_of(name).num_bytes(3)


@settings(max_examples=by_tier(100))
@given(cases())
def test_any_bytes_are_decoded_or_refused_alike(case: Case) -> None:
    size = codec_of(case.name).num_bytes(case.numel)
    generator = torch.Generator().manual_seed(case.seed)
    update = torch.randint(256, (size,), dtype=torch.uint8, generator=generator)
    anchor = case.values(case.size, 0)
    same_outcome(lambda: merged_weights(anchor, case.slices, update, case.name))
    assert bits(anchor) == bits(case.values(case.size, 0))


@pytest.mark.parametrize("has_kernels", [False, True])
@pytest.mark.parametrize("is_sharded", [False, True])
@pytest.mark.parametrize("damage", ["short", "long", "floats", "infinite scale"])
def test_a_damaged_update_is_refused_and_changes_no_weights(
    group: ShardGroup, damage: str, *, is_sharded: bool, has_kernels: bool
) -> None:
    values = torch.randn(5000)
    anchor = sharded(group, values) if is_sharded else values.clone()
    update = codec_of("ternary").encode(values)
    damaged = {
        "short": update[:-1],
        "long": torch.cat([update, update[:1]]),
        "floats": update.float(),
        "infinite scale": update.clone(),
    }
    damaged["infinite scale"][:32].view(torch.bfloat16)[-1] = math.inf  # on the last rank
    with using_kernels(has_kernels):
        with pytest.raises(PayloadCorrupt):
            merged_weights(anchor, [slice(0, 5000)], damaged[damage], "ternary")
        assert torch.equal(gathered(anchor), values)
        merged, _ = merged_weights(anchor, [slice(0, 5000)], update, "ternary")
    assert gathered(merged).norm() < values.norm() / 2


def test_no_kernel_gets_a_payload_of_another_size() -> None:
    codec = block_codec_of("int8")
    values = torch.ones(100)
    with using_kernels():
        found = kernels.kernels_for([values])
    assert codec is not None and found is not None
    sections = codec.sections(codec.encode(values), 100)
    with pytest.raises(EncodingError, match="103 bytes are 101 values"):
        codec.sections(codec.encode(values), 101)
    with pytest.raises(InvariantViolated, match="does not fit"):
        found.decode(sections._replace(codes=sections.codes[1:]), values)
    with pytest.raises(InvariantViolated, match="differ in length"):
        found.advance([values[1:]], sections, [values])


@pytest.mark.parametrize("is_sharded", [False, True])
def test_the_guard_measures_a_copy_alike(group: ShardGroup, *, is_sharded: bool) -> None:
    slices = [slice(3, 700), slice(900, 5000)]

    def distance(changes: dict[int, float]) -> float:
        anchor = torch.arange(5000.0)
        values = gather(anchor, slices)
        for position, change in changes.items():
            values[position] += change
        if is_sharded:
            return _distance_of_copy(sharded(group, values), sharded(group, anchor), slices)
        return _distance_of_copy(values, anchor, slices)

    for has_kernels in (False, True):
        with using_kernels(has_kernels):
            assert distance({0: 3, 696: 4, -1: 12}) == pytest.approx(13)
            assert 1e18 < distance({-1: 3e38}) < math.inf
            assert math.isnan(distance({-1: math.inf}))
            assert math.isnan(distance({0: 3e38, -1: math.nan}))


@settings(max_examples=by_tier(60))
@given(cases(), st.booleans())
def test_an_answer_is_measured_as_it_is_encoded(
    group: ShardGroup, case: Case, is_sharded: bool
) -> None:
    anchor = case.values(case.size, 0)
    weights = case.values(case.size, 1)
    difference = gather(anchor - weights, case.slices)
    if is_sharded:
        anchor, weights = sharded(group, anchor), sharded(group, weights)
    draft = AnswerDraft(anchor, case.slices, gather(weights, case.slices), case.name)
    with using_kernels():
        assert draft.measure() == pytest.approx(float(difference.double().norm()), rel=1e-4)
        commands = group.num_calls, group.num_posts
        payload = draft.payload(case.name)
        assert (group.num_calls, group.num_posts) == commands
        precise = draft.payload("int8:16")
    assert bits(payload) == bits(codec_of(case.name).encode(difference))
    assert bits(precise) == bits(codec_of("int8:16").encode(difference))


@pytest.mark.parametrize("value", [*UNENCODABLE, 1e30])
def test_the_guard_itself_measures_an_answer_whose_squares_are_not_finite(value: float) -> None:
    draft = AnswerDraft(torch.zeros(2), [slice(0, 2)], torch.tensor([1.0, value]), "ternary")
    with using_kernels():
        assert draft.measure() is None


def test_a_site_moves_only_the_blocks_at_its_shards_edges(
    group: ShardGroup, monkeypatch: pytest.MonkeyPatch
) -> None:
    move = ShardGroup.move
    moved = []

    def counted(self: ShardGroup, source: Any, target: Any) -> None:
        if self.rank == 0 and source.local.is_floating_point():
            moved.append(source.placement.numel)
        move(self, source, target)

    anchor = sharded(group, torch.randn(100_000))
    weights = anchor * 0.9
    slices = [slice(0, 100_000)]
    group.finish()
    monkeypatch.setattr(ShardGroup, "move", counted)
    answer = encode_answer(anchor, slices, weights, "ternary")
    merged, _ = merged_weights(anchor, slices, gathered(answer), "ternary")
    change = advance_anchor(anchor, slices, merged, answer, "ternary")
    assert len(moved) == 5  # one for the answer, and one each way for both passes of the update
    assert 0 < max(moved) < 2 * 320 * (group.size - 1)  # for two vectors
    assert not gathered(change).any()  # the update was this learner's own answer
