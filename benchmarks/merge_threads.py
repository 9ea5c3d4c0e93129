"""The time of a syncer's arithmetic for one merge of the default method, by its number of threads.

    python benchmarks/merge_threads.py 1 2 4 8

The syncer averages two learners' ternary answers, takes the outer step, and encodes it. A figure is
the best of five merges of one fragment.
"""

import argparse
import time
from types import SimpleNamespace

import torch

from gossamer.comm.codec.payloads import block_codec_of
from gossamer.decoupled.merging.outer_step import IntervalRule, Occasion, OuterState
from gossamer.decoupled.merging.plan import MergePlan
from gossamer.decoupled.updates.downlink import UpdateSender
from gossamer.decoupled.vectors.block_merge import EncodedMean

VALUES, REPETITIONS = 40_000_000, 5
ENCODING = SimpleNamespace(
    has_points=True, codec_down="ternary", keeps_error_down=True, feeds_back_down=False
)


def merge_seconds() -> float:
    codec = block_codec_of("ternary")
    weights = torch.randn(VALUES)
    answers = [codec.encode(torch.randn(VALUES)) for _ in range(2)]
    plan = MergePlan(step=IntervalRule(0.5).step(Occasion(steps=40)))
    context = SimpleNamespace(
        continues=True, encoding=ENCODING, update_log=None, pending_weights=()
    )
    state = SimpleNamespace(point=weights, residuals={}, versions=[0])
    sender = UpdateSender(context, state, [], OuterState(weights, torch.zeros(VALUES)))
    fragment = SimpleNamespace(index=0, numel=VALUES, slices=[slice(0, VALUES)])
    times = []
    for _ in range(REPETITIONS):
        began_s = time.perf_counter()
        sender.take_step(fragment, EncodedMean(answers, [1, 1], codec), plan)
        times.append(time.perf_counter() - began_s)
    return min(times)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("threads", type=int, nargs="*", default=[1, 2])
    for threads in parser.parse_args().threads:
        torch.set_num_threads(threads)
        print(
            f"threads: {threads}; seconds for 1B parameters: {merge_seconds() * 1e9 / VALUES:.1f}"
        )


if __name__ == "__main__":
    main()
