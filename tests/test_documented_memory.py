"""The manual's table of a syncer's memory has what a syncer demands before it starts."""

import math
import re

import pytest
import torch

from gossamer.cluster.process.syncers.syncer_model import check_room
from gossamer.errors import ConfigError
from gossamer.methods import build_method
from gossamer.runtime.memory import PROCESS_BYTES
from gossamer.training.layout import ParameterLayout, Slot
from harnesses.written_commands import ROOT

WORKERS, VOCABULARY, KEY_WIDTH = 8, 128_256, 1024
LLAMA_3 = {"8B": (32, 4096, 14_336), "70B": (80, 8192, 28_672)}  # layers, width, and MLP width


def layout_of(num_layers: int, width: int, mlp_width: int) -> ParameterLayout:
    attention = [(width, width), (KEY_WIDTH, width), (KEY_WIDTH, width), (width, width)]
    layer = [*attention, *[(mlp_width, width)] * 3, (width,), (width,)]
    shapes = {"embedding": (VOCABULARY, width)}
    for index in range(num_layers):
        shapes |= {f"layers.{index}.weight{number}": shape for number, shape in enumerate(layer)}
    shapes |= {"norm": (width,), "head": (VOCABULARY, width)}
    slots = []
    offset = 0
    for name, shape in shapes.items():
        slots.append(Slot(name, shape, offset, torch.float32, decay=True))
        offset += math.prod(shape)
    return ParameterLayout(tuple(slots))


@pytest.mark.extended
@pytest.mark.parametrize("model", LLAMA_3)
def test_a_syncer_starts_with_the_written_memory_and_not_with_less(model: str) -> None:
    page = (ROOT / "docs/how-to/syncers.md").read_text("utf-8")
    (row,) = re.findall(rf"^\| {model} \|.*", page, flags=re.MULTILINE)
    written = re.findall(r"(\d+) GB with (\d+)", row)
    assert len(written) == 3
    layout = layout_of(*LLAMA_3[model])
    for gigabytes, num_syncers in written:
        method = build_method("recommended", {"syncers": int(num_syncers)})
        free = int(gigabytes) * 1e9 - PROCESS_BYTES
        check_room(method, layout, 0, WORKERS, int(free + 1e9))  # the figures are rounded
        with pytest.raises(ConfigError, match="needs at least"):
            check_room(method, layout, 0, WORKERS, int(free - 1e9))
