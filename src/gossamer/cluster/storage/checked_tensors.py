"""A checkpoint's file, whose tensors are verified one by one as they are read.

A restart often needs only some tensors, and a disk takes minutes for a large checkpoint. So its
`state.json` has the CRC-32 of each tensor. Together with the file's header these must give the
CRC-32 of the whole file, which verifies the header too. If they do not, or if the checkpoint has
none, the whole file is verified first.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from torch import Tensor

from gossamer.cluster.storage.tensor_file import file_checksum
from gossamer.core.files.checkpoint_folders import Damaged, check_file, file_checksums
from gossamer.core.files.stored_tensors import StoredTensors
from gossamer.training.sharding.crc import crc32

TENSOR_CHECKSUMS = "tensor_checksums"  # in `state.json`: by file, and by the tensor's name


class CheckedTensors(StoredTensors):
    """The tensors of a file in the checkpoint with this `document`.

    Raises `Damaged`, as do look-ups. A target of `read_into` then holds damaged values.
    """

    def __init__(self, path: Path, document: Mapping[str, Any]) -> None:
        super().__init__(path)
        self._checksums: Mapping[str, int] = document.get(TENSOR_CHECKSUMS, {}).get(path.name, {})
        expected = file_checksums(path.parent).get(path.name)  # the first release wrote none
        if expected is not None and self._implied_checksum() != expected:
            self._checksums = {}
            check_file(path, expected)

    def _implied_checksum(self) -> int | None:
        """Return the file's CRC-32 if its tensors are whole; None if they have no checksums."""
        if self._checksums.keys() != self.keys():
            return None
        with self.opened() as file:
            header = file.read(self.header_bytes)
        pieces = []
        for name in sorted(self, key=self.offset):
            shape, dtype = self.form(name)
            pieces.append((shape.numel() * dtype.itemsize, self._checksums[name]))
        return file_checksum(header, pieces)

    def check(self, name: str, values: Tensor) -> None:
        if self._checksums and crc32(values) != self._checksums[name]:
            raise Damaged(f"{self.path} is damaged: the checksum of {name!r} is wrong")
