"""Compilation is off within `uncompiled`, and on again afterwards."""

from contextlib import ExitStack

import pytest
import torch

from gossamer.training.devices import uncompiled


@pytest.mark.extended
def test_blocks_that_overlap_leave_compilation_on() -> None:
    graphs = []
    double = torch.compile(lambda x: 2 * x, backend=lambda graph, _: graphs.append(graph) or graph)
    with ExitStack() as first, ExitStack() as second:
        first.enter_context(uncompiled())
        second.enter_context(uncompiled())
        first.close()
        double(torch.ones(1))
        assert not graphs
    double(torch.ones(1))
    assert len(graphs) == 1
