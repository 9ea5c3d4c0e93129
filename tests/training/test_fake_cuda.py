"""A learner's arithmetic runs on `cuda` tensors, with operators that have CUDA kernels.

The tensors are fake, so this needs PyTorch's CUDA build, but no driver.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import pytest
import torch
from torch import Tensor, nn
from torch._subclasses.fake_tensor import FakeTensor, FakeTensorMode
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves, tree_map

from gossamer.comm.codec.partial.formats import PartialFormat, tensor_of_masks
from gossamer.comm.mixing.fragments import Fragment, count_for_size, equal_fragments
from gossamer.core.tensors import streams
from gossamer.decoupled.vectors import answers, partial_merge
from gossamer.training.layout import ParameterLayout, gather

pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(not torch.backends.cuda.is_built(), reason="needs PyTorch's CUDA build"),
    pytest.mark.skipif(torch.cuda.is_available(), reason="would leave fake tensors in caches"),
]

(PART,) = equal_fragments(ParameterLayout.of(nn.Linear(300, 270)), 1)


def on_host(value: object) -> object:
    if isinstance(value, FakeTensor):
        return value.twin
    return torch.device("cpu") if isinstance(value, torch.device) else value


def is_cuda(value: object) -> bool:
    return value.type == "cuda" if isinstance(value, torch.device) else type(value) is FakeTensor


class WithValues(TorchDispatchMode):
    """Gives each fake tensor a twin on the host, as the arithmetic reads some of its results."""

    def __init__(self) -> None:
        super().__init__()
        self.operators = set[str]()

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if operator.namespace != "aten":
            return operator(*args, **kwargs)
        with _disable_current_modes():
            real = operator(*tree_map(on_host, args), **tree_map(on_host, kwargs))
        if not any(map(is_cuda, tree_leaves((args, kwargs)))):
            return real
        self.operators.add(operator.name())
        if isinstance(real, int | float):
            return real
        return tree_map(self._paired, operator(*args, **kwargs), real)

    def _paired(self, fake: Tensor | None, real: Tensor | None) -> Tensor | None:
        if fake is None or fake.device.type == "cpu":
            return real
        fake.twin = real
        return fake


def dense_merge(codec: str, anchor: Tensor, weights: Tensor) -> Tensor:
    answer = answers.encode_answer(anchor, PART.slices, weights, codec)
    merged, _ = answers.merged_weights(anchor, PART.slices, answer, codec)
    return answers.advance_anchor(anchor, PART.slices, merged, answer, codec) + anchor


def factor_merge(frozen: slice, anchor: Tensor, weights: Tensor) -> Tensor:
    anchor[frozen].zero_()
    weights[frozen].zero_()
    answer = partial_merge.encode_answer(anchor, PART, weights, PartialFormat(32, 3), {})
    merged, _ = partial_merge.merged_weights(anchor, PART, answer.cpu())
    return partial_merge.advance_anchor(anchor, PART, merged, answer) + anchor


MERGES = {
    "ternary": partial(dense_merge, "ternary"),
    "int4": partial(dense_merge, "int4"),
    "int8": partial(dense_merge, "int8"),
    "factors": partial(factor_merge, slice(0)),
    "frozen rows": partial(factor_merge, slice(900)),
    "pruned": partial(factor_merge, slice(None, None, 7)),
}


@pytest.fixture(scope="module")
def fake_mode() -> FakeTensorMode:
    """Return one mode for all cases, as the codecs cache constants by their device."""
    return FakeTensorMode(allow_non_fake_inputs=True)


@pytest.fixture(autouse=True)
def waits(monkeypatch: pytest.MonkeyPatch) -> list[torch.device]:
    """Stand in for the driver, and return the device of each wait for a stream."""
    devices: list[torch.device] = []
    monkeypatch.setattr(Tensor, "pin_memory", lambda tensor: tensor)
    monkeypatch.setattr(streams, "mark_queued", devices.append)
    return devices


@pytest.mark.parametrize("merge", MERGES.values(), ids=MERGES)
def test_a_merge_has_cuda_kernels(merge: Callable[..., Tensor], fake_mode) -> None:
    vectors = torch.randn(2, PART.numel, generator=torch.Generator().manual_seed(0))
    with fake_mode, WithValues() as mode:
        result = merge(*(vector.to("cuda:0") for vector in vectors))
    assert result.device.type == "cuda"
    assert torch.equal(result.twin, merge(*vectors))
    assert len(mode.operators) > 10
    for name in mode.operators:
        assert torch._C._dispatch_has_computed_kernel_for_dispatch_key(name, "CUDA"), name


@dataclass
class Counted(TorchDispatchMode):
    """Counts the kernels and the copies of fake tensors; the host reads only zeros of them."""

    kernels: int = 0
    copied_bytes: int = 0

    def __post_init__(self) -> None:
        super().__init__()

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if operator.namespace != "aten":
            return operator(*args, **kwargs)
        if not any(map(is_cuda, tree_leaves((args, kwargs)))):
            with _disable_current_modes():
                return operator(*args, **kwargs)
        assert torch.Tag.data_dependent_output not in operator.tags, f"{operator} waits"
        result = operator(*args, **kwargs)
        name = operator.overloadpacket.__name__
        self.kernels += not (operator.is_view or "empty" in name or name == "_unsafe_view")
        if name == "_to_copy" and result.device != args[0].device:
            self.copied_bytes += result.nbytes
            if result.device.type == "cpu":
                with _disable_current_modes():
                    return torch.zeros(result.shape, dtype=result.dtype)
        return result


def llama_1b() -> ParameterLayout:
    shapes = [(2048, 2048), (512, 2048), (512, 2048), (2048, 2048), (2048,), (2048,)]
    shapes += [(8192, 2048), (8192, 2048), (2048, 8192)]
    tensors = (torch.empty(shape, device="meta") for shape in [(128256, 2048), *shapes * 16])
    return ParameterLayout.of(nn.ParameterList(tensors))


def dense_site(anchor: Tensor, part: Fragment, weights: Tensor) -> None:
    draft = answers.AnswerDraft(anchor, part.slices, weights, "ternary")
    draft.measure()
    answer = draft.payload("ternary")
    merged, _ = answers.merged_weights(anchor, part.slices, answer.cpu(), "ternary")
    answers.advance_anchor(anchor, part.slices, merged, answer, "ternary")


def partial_site(anchor: Tensor, part: Fragment, weights: Tensor) -> None:
    residuals = {f"masks.{part.index}": tensor_of_masks([b""] * len(partial_merge.tiles_in(part)))}
    answer = partial_merge.encode_answer(anchor, part, weights, PartialFormat(32, 16, 3), residuals)
    merged, _ = partial_merge.merged_weights(anchor, part, answer)
    partial_merge.advance_anchor(anchor, part, merged, answer)


@pytest.mark.parametrize(("merge", "kernels_max"), [(dense_site, 3_000), (partial_site, 9_900)])
def test_a_large_models_merge_has_few_kernels_and_moves_only_payloads(
    merge: Callable[..., None], kernels_max: int, fake_mode, waits: list[torch.device]
) -> None:
    layout = llama_1b()
    parts = equal_fragments(layout, count_for_size(layout.numel))
    kinds = [(*sorted(partial_merge.tiles_in(part)), len(part.slices)) for part in parts]
    totals = Counter[str]()
    for kind, part in dict(zip(kinds, parts, strict=True)).items():
        waits.clear()
        with fake_mode:
            anchor = torch.empty(layout.numel, device="cuda:0")
            weights = gather(anchor, part.slices)
            with Counted() as counted:
                merge(anchor, part, weights)
        assert len(waits) == 2  # for the answer, and for the checksum of the new weights
        totals["kernels"] += kinds.count(kind) * counted.kernels
        totals["bytes"] += kinds.count(kind) * counted.copied_bytes
    print(totals)
    assert 0 < totals["kernels"] <= kernels_max
    assert 0 < totals["bytes"] <= 0.5 * layout.numel
