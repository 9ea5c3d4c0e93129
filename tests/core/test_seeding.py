"""Streams are pure functions of their names, and differ where the names differ."""

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from gossamer.core.seeding import derive_seed, stream, torch_stream

GOLDEN = 8655595027085619628
PART = st.integers() | st.text()
PARTS = st.lists(PART, max_size=4).map(tuple)


@given(PARTS)
def test_same_name_same_stream(parts: tuple[int | str, ...]) -> None:
    assert derive_seed(*parts) == derive_seed(*parts)
    assert 0 <= derive_seed(*parts) < 2**63
    assert stream(*parts).integers(2**62) == stream(*parts).integers(2**62)


@given(PARTS, PARTS)
def test_different_name_different_stream(
    a: tuple[int | str, ...], b: tuple[int | str, ...]
) -> None:
    assert (derive_seed(*a) == derive_seed(*b)) == (a == b)


def test_encoding_is_unambiguous() -> None:
    names: list[tuple[int | str, ...]] = [
        (), ("",), ("", ""), (1,), ("1",), (1, 2), (12,), (2, 1), ("ab", "c"), ("a", "bc"),
        ("abc",), (-1,), ("-1",), (2**64,), (0,), (2**63,),
    ]  # fmt: skip
    assert len({derive_seed(*name) for name in names}) == len(names)


def test_value_is_the_same_in_every_process_and_release() -> None:
    """Checkpoints and published runs depend on these values: they must not change.

    Python's own hashes, which differ between processes, would show here at once.
    """
    assert derive_seed(0, "mix1", 7) == GOLDEN


def test_global_generators_are_untouched() -> None:
    numpy_before = np.random.get_state()[1].tolist()  # type: ignore[index]
    torch_before = torch.get_rng_state()
    stream(1, "a").random(10)
    torch.rand(10, generator=torch_stream(1, "a"))
    assert np.random.get_state()[1].tolist() == numpy_before  # type: ignore[index]
    assert torch.equal(torch.get_rng_state(), torch_before)


def test_torch_stream_is_reproducible_and_named() -> None:
    draws = [torch.rand(4, generator=torch_stream(3, name)) for name in ("a", "a", "b")]
    assert torch.equal(draws[0], draws[1])
    assert not torch.equal(draws[0], draws[2])


@pytest.mark.parametrize("part", [True, 1.0, None, b"x"])
def test_other_types_are_refused(part: object) -> None:
    with pytest.raises(TypeError, match="int or str"):
        derive_seed(part)  # type: ignore[arg-type]
