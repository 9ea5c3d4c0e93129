"""The arithmetic of a partial merge of rank 32, beside that of a dense one.

    python benchmarks/partial_costs.py

One thread merges a fragment of a model of 100M parameters, for four sites. Times are CPU time in ns
for each value, without messages and the loop's copies; `merge_costs.py` has those.
"""

import statistics
import time
from collections import defaultdict
from types import SimpleNamespace

import torch
from torch import nn

from gossamer.comm.codec.kernels import load_kernels
from gossamer.comm.codec.partial.formats import DENSE, PartialFormat
from gossamer.comm.coding import Encoding
from gossamer.comm.context import Rules
from gossamer.comm.mixing.fragments import count_for_size, equal_fragments
from gossamer.decoupled.merging.outer_step import IntervalRule, Occasion, OuterState
from gossamer.decoupled.merging.plan import MergePlan
from gossamer.decoupled.updates.downlink import UpdateSender
from gossamer.decoupled.vectors import answers, partial_merge
from gossamer.decoupled.vectors.block_merge import EncodedMean
from gossamer.training.layout import ParameterLayout

SITES = 4
FORM = PartialFormat(rank=32, num_slices=40)
PLAN = MergePlan(step=IntervalRule(0.5).step(Occasion(steps=100)))


def new_syncer(numel: int) -> UpdateSender:
    encoding = Encoding(codec_down=DENSE.name, has_points=True, keeps_error_down=True)
    ctx = SimpleNamespace(
        encoding=encoding, rules=Rules(), continues=False, update_log=None, pending_weights=()
    )
    state = SimpleNamespace(point=torch.zeros(numel), versions=[0], residuals={})
    return UpdateSender(ctx, state, [], OuterState(state.point, torch.zeros(numel)))


def main() -> None:
    torch.set_num_threads(1)
    layers = (nn.Linear(1024, 1024, device="meta") for _ in range(96))
    layout = ParameterLayout.of(nn.ModuleList(layers))
    load_kernels(layout.numel)
    part = equal_fragments(layout, count_for_size(layout.numel))[0]
    anchor, weights = torch.zeros(layout.numel), torch.randn(part.numel)
    syncer, equal = new_syncer(layout.numel), [1.0] * SITES
    residuals: dict[str, torch.Tensor] = {}

    def dense_site() -> torch.Tensor:
        answer = answers.encode_answer(anchor, part.slices, weights, DENSE.name)
        merged, _ = answers.merged_weights(anchor, part.slices, answer, DENSE.name)
        answers.advance_anchor(anchor, part.slices, merged, answer, DENSE.name)
        return answer

    def partial_site() -> torch.Tensor:
        answer = partial_merge.encode_answer(anchor, part, weights, FORM, residuals)
        merged, _ = partial_merge.merged_weights(anchor, part, answer)
        partial_merge.advance_anchor(anchor, part, merged, answer)
        return answer

    dense, partial = [dense_site()] * SITES, [partial_site()] * SITES
    works = {
        "a copy": lambda: anchor[-part.numel :].copy_(weights),
        "a site, dense": dense_site,
        "a site, partial": partial_site,
        "the syncer, dense": lambda: syncer.take_step(part, EncodedMean(dense, equal, DENSE), PLAN),
        "the syncer, partial": lambda: syncer.take_partial_step(part, partial, equal, PLAN),
    }
    times = defaultdict(list)
    for name in [*works] * 7:
        began_ns = time.process_time_ns()
        works[name]()
        times[name].append((time.process_time_ns() - began_ns) / part.numel)
    for name, each in times.items():
        print(f"{name}: {statistics.median(each):.1f}")


if __name__ == "__main__":
    main()
