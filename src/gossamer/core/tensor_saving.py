"""Atomic writes of safetensors files, without a copy of the tensors in memory."""

from pathlib import Path

from safetensors import SafetensorError
from safetensors.torch import save_file
from torch import Tensor

from gossamer.core.files import replaced_atomically


def save_atomically(
    path: Path, tensors: dict[str, Tensor], metadata: dict[str, str] | None = None
) -> None:
    """Replace `path` by a file of contiguous tensors in host memory. Raises `OSError`."""
    with replaced_atomically(path) as temporary:
        temporary.touch()
        usual_mode = temporary.stat().st_mode  # the library makes its files private
        try:
            save_file(tensors, temporary, metadata)
        except SafetensorError as error:  # such as a full disk
            raise OSError(str(error)) from None
        temporary.chmod(usual_mode)
