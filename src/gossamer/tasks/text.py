"""Language modelling on the bytes of a text, split into one shard per worker."""

from functools import lru_cache
from importlib import resources
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from torch import nn

from gossamer.core.files.text_files import decode
from gossamer.errors import ConfigError, nearest
from gossamer.notices import notify
from gossamer.tasks.data.documents import DEFAULT_COLUMN
from gossamer.tasks.data.files import Format, format_of, open_text, with_newlines
from gossamer.tasks.data.sequences import SequenceTask
from gossamer.tasks.models.llama import SHAPES, Llama, LlamaShape
from gossamer.training.generate import Writer

_CHECKED_BYTES = 1 << 20  # enough to tell a text from other files


class TextTask(SequenceTask):
    """Predict the next byte of a text with a Llama-style decoder.

    Args:
        model: a name from `SHAPES` or a shape of your own, vocabulary 256 or more.
        data: "shakespeare" (shipped) or the path of a text, which may be compressed.
        batch_size: sequences in a worker's batch.
        sequence_length: T, the number of predicted bytes in a sequence.
        eval_sequences: held-out sequences on which a model is evaluated.
        probe_sequences: those of them on which workers' predictions are compared.

    `SequenceTask` says how the text is divided. Nothing is read before it is needed, so runs
    without numerics never touch the text; a path that does not exist is refused at once. Raises
    `ConfigError` for all mistakes in the arguments.
    """

    noun = "bytes"

    def __init__(
        self,
        *,
        model: str | LlamaShape = "llama-tiny",
        data: str | Path = "shakespeare",
        batch_size: int = 8,
        sequence_length: int = 128,
        eval_sequences: int = 64,
        probe_sequences: int = 2,
    ) -> None:
        self.model = str(model)  # `ProgramSettings.of` reads this and `data`
        self.data = str(data)
        self.shape = _find_shape(model)
        self.path = _find_data(data)
        super().__init__(
            batch_size=batch_size,
            sequence_length=sequence_length,
            eval_sequences=eval_sequences,
            probe_sequences=probe_sequences,
            max_length=self.shape.max_length,
        )

    def build(self) -> Llama:
        """A new model on the current default device."""
        return Llama(self.shape)

    def read(self) -> NDArray[np.uint8]:
        """Return the bytes of the text, and say what was read unless it is the shipped one."""
        status = self.path.stat()
        content = _read(self.path, status.st_mtime_ns, status.st_size)
        if self.path != shipped_text():
            notify(
                "data", f"data: 1 text, {len(content):,} bytes from {self.path}", severity="info"
            )
            if (kind := format_of(self.path, DEFAULT_COLUMN)) is not Format.TEXT:
                notify(
                    "table_read_as_text",
                    f'{self.path.name} is a table ({kind.value}), and the task "text" '
                    f'trains on its raw bytes, with names and quotes; task.name = "causal_lm" '
                    f"reads the texts in a column",
                )
        return content

    def writer(self, model: nn.Module) -> Writer:
        """Return an object that continues texts with `model`."""
        return Writer.of_bytes(model, self.sequence_length)


def _find_shape(model: str | LlamaShape) -> LlamaShape:
    if isinstance(model, LlamaShape):
        shape = model
    elif model in SHAPES:
        shape = SHAPES[model]
    else:
        raise ConfigError(f"unknown model {model!r}; {nearest(model, SHAPES)}")
    if shape.vocab_size < 256:
        raise ConfigError(f"bytes need a vocabulary of at least 256, got {shape.vocab_size}")
    return shape


def shipped_text() -> Path:
    """Return the file of the text that is part of the package."""
    return Path(str(resources.files("gossamer"))) / "data" / "shakespeare.txt.xz"


def _find_data(data: str | Path) -> Path:
    if data == "shakespeare":
        return shipped_text()
    path = Path(data)
    if not path.is_file():
        found = "a folder" if path.is_dir() else "no such file"
        raise ConfigError(
            f"data {str(data)!r}: {found}; give 'shakespeare' or the path of a text file"
        )
    if path.stat().st_size == 0:
        raise ConfigError(f"data {str(data)!r} is empty")
    return path


@lru_cache(maxsize=2)  # tasks of one comparison share the text
def _read(path: Path, modified_ns: int, num_bytes: int) -> NDArray[np.uint8]:
    """Return the text's bytes, read-only. Time and size are part of the cache's key."""
    with open_text(path) as (file, _):
        content = file.read()
        start = content[:_CHECKED_BYTES]
        decode(start if len(start) < _CHECKED_BYTES else start.rpartition(b"\n")[0])
        return np.frombuffer(with_newlines(content), dtype=np.uint8)
