"""A model's buffers as two flat vectors: floats, and integers (counters, flags)."""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from gossamer.core.tensors.values import is_finite
from gossamer.errors import ConfigError
from gossamer.training.layout import part_of, plain_name
from gossamer.training.tensor_kinds import distributed, gathered, unusual_kind

_ADVICE = (
    "a buffer that workers agree on keeps its shape and type (others: `persistent=False`); if the "
    "first batch sets them, run one through the model in the task's `build` or before `gm.join`"
)


@dataclass(frozen=True, eq=False)
class BufferLayout:
    """The persistent buffers of a model, in its own order; empty ones take no room.

    Complex ones are pairs of floats, and bool ones are integers. Buffers that are not in the state
    dict (caches such as rotary tables), those with infinite values (attention masks), and sparse,
    quantised or expanded ones belong to the module and are left alone; `StateWatch` finds out if
    training changes them. The vectors hold all values of a `DTensor`, so its ranks call `of` and
    `store` together.

    Args:
        floats, integers: the module's own tensors by name.
        shapes: their initial shapes; a module may resize them in place.
    """

    floats: dict[str, Tensor]
    integers: dict[str, Tensor]
    shapes: dict[str, torch.Size]

    @classmethod
    def of(cls, model: nn.Module) -> BufferLayout:
        """Return a model's layout."""
        persistent = {plain_name(name) for name in model.state_dict()}
        floats: dict[str, Tensor] = {}
        integers: dict[str, Tensor] = {}
        for name, buffer in model.named_buffers():
            if plain_name(name) in persistent and _can_be_averaged(buffer):
                is_float = buffer.is_floating_point() or buffer.is_complex()
                (floats if is_float else integers)[name] = buffer
        return cls(floats, integers, {name: own.shape for name, own in (floats | integers).items()})

    @property
    def names(self) -> list[str]:
        """The plain names of all buffers, in the order of the vectors."""
        return [plain_name(name) for name in (*self.floats, *self.integers)]

    @property
    def sizes(self) -> tuple[tuple[int, ...], tuple[int, ...]]:
        """The values of each buffer in the vector of floats, and in that of integers."""
        floats = tuple(_real(buffer).numel() for buffer in self.floats.values())
        return floats, tuple(buffer.numel() for buffer in self.integers.values())

    @property
    def num_floats(self) -> int:
        return sum(self.sizes[0])

    @property
    def num_integers(self) -> int:
        return sum(self.sizes[1])

    @property
    def dtype(self) -> torch.dtype:
        """The dtype of the vector of floats: fp32, or fp64 where a buffer is."""
        wide = any(_real(buffer).dtype is torch.float64 for buffer in self.floats.values())
        return torch.float64 if wide else torch.float32

    def moved_with(self, model: nn.Module) -> BufferLayout:
        """Return this layout with the devices and dtypes that the model's buffers have now."""
        return BufferLayout(
            {name: _moved(model, name, own) for name, own in self.floats.items()},
            {name: _moved(model, name, own) for name, own in self.integers.items()},
            self.shapes,
        )

    def check_shapes(self) -> None:
        """Raise `ConfigError` where the model has resized a buffer in place."""
        for name, own in (self.floats | self.integers).items():
            if own.shape != self.shapes[name]:
                raise ConfigError(
                    f"the model has resized its buffer {name!r} from {list(self.shapes[name])} to "
                    f"{list(own.shape)}; {_ADVICE}"
                )

    def store(
        self,
        model: nn.Module,
        floats: Tensor,
        integers: Tensor,
        *,
        only: Collection[str] | None = None,
    ) -> None:
        """Copy the model's buffers into the flat vectors: all, or `only` those of these names.

        Raises `ConfigError` where the model has replaced a buffer by one of another shape or type.
        """
        for name, own, piece in self._pieces(floats, integers):
            if only is None or plain_name(name) in only:
                piece.copy_(_real(gathered(_current(model, name, own))))

    def load(
        self, model: nn.Module, floats: Tensor, integers: Tensor, *, but: Collection[str] = ()
    ) -> None:
        """Copy the flat vectors into the model's buffers, `but` for those of these names."""
        for name, own, piece in self._pieces(floats, integers):
            if but and plain_name(name) in but:
                continue
            module, leaf = _owner(model, name)
            if getattr(module, leaf, None) is not own:
                # The tensor that the model has assigned may belong to something else, such as a
                # batch, and must not be overwritten: restore the original one.
                setattr(module, leaf, own)
            target = _real(own)
            target.copy_(distributed(piece, target) if hasattr(own, "to_local") else piece)

    def masks(self, shapes: Collection[tuple[int, ...]]) -> set[str]:
        """Return the names of the masks: buffers of ones, or of ones and zeros.

        A mask is named so, or has the shape of a matrix among the trained `shapes`.
        """
        matrices = {shape for shape in shapes if len(shape) > 1}
        return {
            plain_name(name)
            for name, own in (self.floats | self.integers).items()
            if "mask" in name.rpartition(".")[2] or tuple(own.shape) in matrices
            if _is_binary(values := _real(gathered(own))) and values.any()
        }

    def not_binary(self, names: Collection[str], floats: Tensor, integers: Tensor) -> set[str]:
        """Return those of the named buffers that have other values than 0 and 1 in the vectors."""
        pieces = {plain_name(name): piece for name, _, piece in self._pieces(floats, integers)}
        return {name for name in names if not _is_binary(pieces[name])}

    def stacked(self, floats: Tensor, integers: Tensor) -> dict[str, Tensor]:
        """Return the buffers of N models by name, [N, ...] each, from stacked vectors; copies."""
        found = {}
        for name, own, piece in self._pieces(floats, integers):
            real = piece.to(_real(own).dtype, copy=True)
            found[name] = torch.view_as_complex(real) if own.is_complex() else real
        return found

    def store_stacked(
        self, buffers: Mapping[str, Tensor], floats: Tensor, integers: Tensor
    ) -> None:
        """Copy the buffers that `stacked` returned back into the stacked vectors."""
        for name, _, piece in self._pieces(floats, integers):
            piece.copy_(_real(buffers[name]))

    def _pieces(self, floats: Tensor, integers: Tensor) -> Iterator[tuple[str, Tensor, Tensor]]:
        """Yield each buffer's name, the module's tensor, and its view of a vector [..., B]."""
        self.check_shapes()
        for buffers, flat in ((self.floats, floats), (self.integers, integers)):
            start = 0
            for name, own in buffers.items():
                shape = _real(own).shape
                stop = start + shape.numel()
                yield name, own, flat[..., start:stop].view((*flat.shape[:-1], *shape))
                start = stop


def _can_be_averaged(buffer: Tensor) -> bool:
    if unusual_kind(buffer) is not None:
        return False
    is_float8 = buffer.is_floating_point() and buffer.element_size() == 1  # which has no sum
    return not is_float8 and is_finite(_real(gathered(buffer)))


def _is_binary(values: Tensor) -> bool:
    return bool(((values == 0) | (values == 1)).all())


def _real(buffer: Tensor) -> Tensor:
    """The buffer without its graph; a complex one as pairs of floats, [..., 2]."""
    buffer = buffer.detach()
    return torch.view_as_real(buffer.resolve_conj()) if buffer.is_complex() else buffer


def _owner(model: nn.Module, name: str) -> tuple[nn.Module, str]:
    """Return the module that holds a buffer, and the buffer's attribute name."""
    path, _, leaf = name.rpartition(".")
    return part_of(model, path), leaf


def _moved(model: nn.Module, name: str, own: Tensor) -> Tensor:
    """Return `own`, or an empty tensor of the device and dtype that the model's buffer has now."""
    module, leaf = _owner(model, name)
    now: object = getattr(module, leaf, None)
    if not isinstance(now, Tensor) or now.is_floating_point() is not own.is_floating_point():
        return own  # no move: `store` says what is wrong
    if now.device == own.device and now.dtype is own.dtype:
        return own
    return torch.empty_like(own, device=now.device, dtype=now.dtype)


def _current(model: nn.Module, name: str, own: Tensor) -> Tensor:
    """Return the model's present buffer `name`."""
    module, leaf = _owner(model, name)
    current: object = getattr(module, leaf, None)
    if not isinstance(current, Tensor):
        raise ConfigError(f"the model has removed its buffer {name!r}; {_ADVICE}")
    if current.shape != own.shape or current.dtype is not own.dtype:
        raise ConfigError(
            f"the model has replaced its buffer {name!r}, {own.dtype} of shape {list(own.shape)}, "
            f"by {current.dtype} of shape {list(current.shape)}; {_ADVICE}"
        )
    return current
