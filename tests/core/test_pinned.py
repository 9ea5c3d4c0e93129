"""Pinned blocks are lent to one update at a time, and only the training thread allocates them."""

from typing import Any

import pytest
import torch

from gossamer.core.tensors.streams import BYTES_LEAST, PinnedBlocks

NUMEL = 3 * BYTES_LEAST // 8  # whose block is rounded up to two of those


@pytest.fixture(autouse=True)
def allocated(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The sizes that were pinned, in ordinary memory."""
    sizes: list[int] = []

    def empty(size: int, *, pin_memory: bool, **options: Any) -> torch.Tensor:
        assert pin_memory
        sizes.append(size)
        return torch.zeros(size, **options)

    monkeypatch.setattr(torch, "empty", empty)
    return sizes


def test_a_block_is_lent_again_only_after_its_last_view_has_gone(allocated: list[int]) -> None:
    blocks = PinnedBlocks()
    assert blocks.borrow(NUMEL, torch.float32) is None
    blocks.provide(4 * NUMEL, 2**30)
    blocks.provide(4 * NUMEL, 2**30)  # the first is still free
    view = blocks.borrow(NUMEL, torch.float32)[:10]
    address = view.data_ptr()
    assert blocks.borrow(NUMEL, torch.float32) is None
    del view
    assert blocks.borrow(2 * NUMEL, torch.float32) is None
    assert blocks.borrow(NUMEL + NUMEL // 10, torch.float32).data_ptr() == address
    assert len(allocated) == 1


def test_few_blocks_are_pinned_and_none_outlasts_its_run(allocated: list[int]) -> None:
    blocks = PinnedBlocks()
    blocks.provide(BYTES_LEAST - 1, 2**30)
    assert not allocated
    lent = []
    for _ in range(10):
        blocks.provide(4 * NUMEL, 10 * NUMEL)
        lent.append(blocks.borrow(NUMEL, torch.float32))
    assert allocated == [2 * BYTES_LEAST] * 2
    blocks.clear()
    del lent
    assert blocks.borrow(NUMEL, torch.float32) is None
