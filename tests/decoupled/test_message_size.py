"""The rule for a merge's size has no step at which a faster link or a longer run gets less."""

from itertools import pairwise
from types import SimpleNamespace
from typing import NamedTuple

import numpy as np
import pytest

from gossamer.comm.codec import codec_of
from gossamer.comm.codec.partial.formats import PartialCodec
from gossamer.comm.context import Rules
from gossamer.decoupled.default.message_size import MessageSizes
from gossamer.decoupled.merging.interval import merge_interval
from gossamer.decoupled.messages import Pull
from gossamer.decoupled.vectors.partial_merge import tiles_in
from gossamer.methods import build_method
from gossamer.methods.auto_outer import resolve_outer

NUMEL = 2**20
PART = SimpleNamespace(index=0, numel=NUMEL, sections=((1024, 1024, 0, NUMEL),))
SCALE = 8000


class Merge(NamedTuple):
    num_bytes: float
    steps: float
    sweep_steps: float


def merge_at(bytes_per_s: float, rounds: int, syncers: int = 1) -> Merge:
    """Return what the default method sends for 8B parameters, with steps of a second."""
    method = resolve_outer(build_method("recommended", {}), 4, rounds)
    wanted = merge_interval(method.inner_steps, rounds, 0.0)
    rules = Rules(size_scale=SCALE)
    ctx = SimpleNamespace(
        rules=rules, link_rate=lambda _: bytes_per_s, arrived=tuple, fetching=tuple
    )
    policy = SimpleNamespace(
        reporting=lambda: [0],
        catch_up=SimpleNamespace(learners=set),
        needs_dense=lambda _: False,
        wanted_interval=lambda: wanted,
        fastest_step_s=lambda: 1.0,
    )
    saved = {"sizes": {"has_merged": True}}
    sizes = MessageSizes(ctx, NUMEL, saved, model_numel=syncers * NUMEL)
    pull = sizes.sized(Pull(step=1, version=0, delay_max=0), PART, policy)
    num_bytes = codec_of(method.codec_in_use).num_bytes(NUMEL)
    num_slices = 1
    if pull.form and method.has_partial_merges:
        num_bytes = PartialCodec(tiles_in(PART), pull.form).num_bytes
        num_slices = pull.form.num_slices
    steps = max(wanted, SCALE * num_bytes / bytes_per_s)
    return Merge(num_bytes, steps, num_slices * steps)


@pytest.mark.parametrize(("rounds", "target"), [(10, 12), (700, 21), (5000, 24)])
def test_a_faster_link_carries_more_and_keeps_the_interval(rounds: int, target: int) -> None:
    merges = [merge_at(rate, rounds) for rate in np.geomspace(5e6, 2e10, 80)]
    assert max(merge.steps for merge in merges) < 1.01 * target
    for slower, faster in pairwise(merges):
        assert faster.num_bytes >= slower.num_bytes
        assert faster.sweep_steps <= 1.05 * slower.sweep_steps  # ranks are whole numbers


@pytest.mark.parametrize("bytes_per_s", [1e7, 7e7, 1e9])
def test_a_longer_run_has_no_fewer_merges_and_no_smaller_ones(bytes_per_s: float) -> None:
    lengths = [10, 100, 400, 700, 1000, 2000, 10**5]
    merges = {rounds: merge_at(bytes_per_s, rounds) for rounds in lengths}
    for short, long in pairwise(lengths):
        assert merges[long].num_bytes >= merges[short].num_bytes
        assert long / merges[long].steps >= 0.99 * short / merges[short].steps
    assert merges[1000].steps == pytest.approx(merge_at(bytes_per_s, 999).steps, abs=1.1)


def test_syncers_that_share_links_leave_room_on_them() -> None:
    assert merge_at(3e7, 10, syncers=4).num_bytes == merge_at(2e7, 10).num_bytes
