"""Long merges, and the outer step of syncers that hold copies, give the same bits on every CPU."""

import os
import subprocess
import sys

import pytest
import torch

from gossamer.outer.fused import rounded_once

STEP = """
import torch
from gossamer.outer.nesterov import nesterov_step_on_
z, v, d = (torch.arange(3003.0) * 37 % 1009 / 1024).chunk(3)
nesterov_step_on_(z, v, [slice(0, 1001)], d, learning_rate=0.7, momentum=0.9, portable=True)
print(z.tolist(), v.tolist())

import zlib
import numpy as np
from gossamer.decoupled.vectors.block_merge import merge_by_blocks
*given, out = torch.from_numpy(np.random.default_rng(0).random((4, 900_000), np.float32) - 0.5)
readers = [vector.__getitem__ for vector in given]
tensors = [slice(0, 600_001), slice(600_001, 800_001), slice(800_001, 900_000)]
merge_by_blocks(readers, [1, 2, 7], tensors, [False, False, True], [1, 200, 1], out=out)
print(zlib.crc32(out.numpy()))
"""


def test_a_sum_just_below_a_tie_is_rounded_down() -> None:
    """The product is 2^-24 - 2^-70; in fp64 the sum would be a tie, and go up to the even value."""
    odd = torch.tensor([1 + 2**-23])
    assert torch.equal(rounded_once(odd, odd * 2**-24, 1 - 2**-23), odd)


@pytest.mark.extended
@pytest.mark.processes
def test_a_cpu_without_fma_and_with_more_threads_gets_the_same_bits(
    capsys: pytest.CaptureFixture[str],
) -> None:
    exec(STEP)
    plain = os.environ | {"ATEN_CPU_CAPABILITY": "default"}
    threaded = "import torch; torch.set_num_threads(3)" + STEP
    printed = subprocess.check_output([sys.executable, "-c", threaded], env=plain, text=True)
    assert printed.split() == capsys.readouterr().out.split()
