"""`[task]` with name = "causal_lm"."""

from __future__ import annotations

from pathlib import Path
from typing import Literal, Self

from pydantic import Field

from gossamer.errors import ConfigError
from gossamer.training.causal_lm import (
    SHIPPED,
    CausalLMTask,
    files_of_model,
    find_tokenizer,
    local_texts,
)
from gossamer.training.corpus import JSON_LINES, PACKED, PARQUET, TEXTS
from gossamer.training.llama import SHAPES
from gossamer.training.settings import Training
from gossamer.training.task import Task
from gossamer.training.task_settings import TaskSettings
from gossamer.utils.text_files import find_file

_SUFFIXES = (*JSON_LINES, *PACKED, PARQUET, *TEXTS)


class CausalLMSettings(TaskSettings):
    """`[task]` with name = "causal_lm": language modelling on tokens."""

    name: Literal["causal_lm"] = Field("causal_lm", description="kind of task")
    model: str = Field(
        "llama-tiny",
        description="a size such as llama-tiny; or a Hugging Face model: its folder, its name on "
        "the hub, or a config.json for new random weights",
    )
    tokenizer: str | None = Field(
        None,
        description="a tokenizer.json, or a folder or a name on the hub that has one; left out: "
        "the model's own, or else the included one",
        examples=["gpt2"],
    )
    data: str = Field(
        SHIPPED,
        description='the text: "shakespeare" (included); a file of text, JSON lines or Parquet, '
        "or a folder of such files; or the name of a data set on the hub",
    )
    column: str = Field(
        "text",
        description="column that has the text, for JSON lines, Parquet and data sets of the hub",
    )
    hub_subset: str | None = Field(
        None,
        description="subset of a data set of the hub, for those that have several",
        examples=["en"],
    )
    hub_split: str = Field(
        "train", description='split of a data set of the hub, such as "train[:10%]"'
    )
    eval_sequences: int = Field(
        64, ge=1, description="number of held-out sequences for the evaluation loss"
    )
    probe_sequences: int = Field(
        2,
        ge=1,
        description="number of held-out sequences for the JS distance between the workers' "
        "predictions",
    )

    def located(self, base: Path) -> Self:
        """Return a copy with absolute paths; files are searched in `base`, then in the cwd."""
        found = {
            name: _located(name, value, base)
            for name in ("model", "tokenizer", "data")
            if (value := getattr(self, name)) not in (None, SHIPPED, *SHAPES)
        }
        return self.model_copy(update=found)

    def files(self) -> dict[str, list[Path]]:
        """Return the files of model, tokenizer and data, without those that come with Gossamer.

        For a data set of the hub it is the file of its tokens, as a name does not fix a version.
        """
        found = {"model": files_of_model(self.model)}
        if self.tokenizer is not None:
            found["tokenizer"] = [find_tokenizer(self.tokenizer)]
        if self.data != SHIPPED:
            found["data"] = local_texts(self.data) or [self._task().tokens / "state.json"]
        return {name: paths for name, paths in found.items() if paths}

    @property
    def architecture(self) -> str:
        """Return the name of the model."""
        return self.model

    def build(self, train: Training) -> Task:
        """Return the task. Raises `ConfigError` for an unknown model or unusable data."""
        try:
            return self._task(train.batch_size, train.sequence_length)
        except ConfigError as error:
            raise ConfigError(f"task: {error}") from None

    def _task(self, batch_size: int = 1, sequence_length: int = 1) -> CausalLMTask:
        return CausalLMTask(
            batch_size=batch_size,
            sequence_length=sequence_length,
            **self.model_dump(exclude={"name"}),
        )


def _located(name: str, value: str, base: Path) -> str:
    """Return an absolute path, or a name on the hub. Raises `ConfigError` for a missing file."""
    if not value.strip():
        raise ConfigError(f"task.{name} is empty; leave it out for the default")
    if (path := find_file(value, base)) is not None:
        return str(path)
    if value.endswith(_SUFFIXES) or value.startswith(("/", ".", "~")) or value.count("/") > 1:
        raise ConfigError(f"task.{name}: no file or folder {value!r} in {base} or {Path.cwd()}")
    return value  # a name on the hub
