"""Language modelling on tokens, with Gossamer's own Llama or any causal model of Hugging Face."""

from collections.abc import Mapping
from dataclasses import replace
from functools import cache, cached_property, partial
from pathlib import Path
from typing import Any, ClassVar, Literal, Self

import numpy as np
import torch.nn.functional as F
from numpy.typing import NDArray
from pydantic import Field, SerializerFunctionWrapHandler, model_serializer
from torch import Tensor, nn

from gossamer.core.checks import prefixed
from gossamer.core.files.text_files import find_file
from gossamer.errors import ConfigError, close_name, nearest
from gossamer.notices import notify
from gossamer.tasks.data.chat import ChatTemplate, ExampleEncoder, template_files
from gossamer.tasks.data.corpus import Corpus, HubTexts, TextFiles
from gossamer.tasks.data.documents import Conversation, RowReader
from gossamer.tasks.data.files import (
    PACKED,
    SUFFIXES,
    DataFiles,
    find_glob,
    is_glob,
    select_files,
)
from gossamer.tasks.data.packing import IGNORED, Examples
from gossamer.tasks.data.sequences import SequenceTask
from gossamer.tasks.data.token_files import (
    describe_tokens,
    notes_on,
    open_answers,
    open_ends,
    open_tokens,
    tokenize,
)
from gossamer.tasks.data.tokenizer import FILE, StartedTexts, Tokenizer, library, shipped_tokenizer
from gossamer.tasks.models.adapters import Adapted, LoRA, base_of
from gossamer.tasks.models.decoders import CONFIG, Decoder, OwnLlama, Pretrained
from gossamer.tasks.models.llama import SHAPES, LlamaShape
from gossamer.tasks.settings import TaskSettings
from gossamer.tasks.text import shipped_text
from gossamer.training.generate import Writer
from gossamer.training.settings import Training
from gossamer.training.task import Batch, Task

SHIPPED = "shakespeare"
_HUB_FILES = ("*.json", "*.safetensors", "*.jinja", "*.txt", "*.model")  # nothing that is pickled
_HUB_COPIES = ["*/*", "consolidated*"]  # the same weights again, for other libraries


class CausalLMTask(SequenceTask):
    """Predict the next token of a text.

    Args:
        model: a name from `SHAPES` or a shape of your own, which get the tokenizer's vocabulary; or
            a Hugging Face model's folder, its name on the hub, or a `config.json` for new weights.
        tokenizer: a `tokenizer.json`, a folder or a name on the hub with one; default: the model's
            own, or else the shipped one (2,048 tokens).
        data: "shakespeare" (shipped); a text or a table (JSON, CSV, Parquet, Arrow), a folder or a
            glob of them; or the name of a data set on the hub.
        column: name of the text column, for tabular data.
        answers_only: whether the loss is on answers alone; None: if the data have answers, as in a
            recipe. Off by default here, because programs rely on batches being plain tensors.
        hub_subset: the configuration of a data set on the hub that has several.
        hub_split: the split of a data set on the hub, such as "train[:10%]".
        lora: adapters to train in place of a pretrained model's weights; None: train the weights.
        batch_size: sequences in a worker's batch.
        sequence_length: T, the number of predicted tokens in a sequence.
        eval_sequences: held-out sequences on which a model is evaluated.
        probe_sequences: those of them on which workers' predictions are compared.

    The texts are joined, each with its start and end tokens, and split into sequences, so that a
    sequence may hold parts of several texts; see `SequenceTask`. For a loss on answers a batch is
    `packing.Labelled`. Data are tokenized when first needed, and the tokens are cached; see
    `token_files`. Raises `ConfigError` for invalid arguments.
    """

    def __init__(
        self,
        *,
        model: str | Path | LlamaShape = "llama-tiny",
        tokenizer: str | Path | None = None,
        data: str | Path = SHIPPED,
        column: str = "text",
        answers_only: bool | None = False,
        hub_subset: str | None = None,
        hub_split: str = "train",
        lora: LoRA | None = None,
        batch_size: int = 8,
        sequence_length: int = 128,
        eval_sequences: int = 64,
        probe_sequences: int = 2,
    ) -> None:
        self.answers_only = answers_only
        self.decoder = find_decoder(model, tokenizer)
        if lora is not None:
            if not isinstance(lora, LoRA):
                raise ConfigError(f"lora: LoRA(...) needed; got {lora!r}")
            self.decoder = Adapted(self.decoder, str(model), lora)
        self._data = data
        self._local = local_data(data)
        self._column = column
        self._subset = hub_subset
        self._split_name = hub_split
        self._check_data()
        super().__init__(
            batch_size=batch_size,
            sequence_length=sequence_length,
            eval_sequences=eval_sequences,
            probe_sequences=probe_sequences,
            max_length=self.decoder.max_length,
        )

    def _check_data(self) -> None:
        """Raise `ConfigError` for settings that have no effect on these data."""
        if self._local is None:
            return
        if (self._subset, self._split_name) != (None, "train"):
            raise ConfigError(
                f"hub_subset and hub_split would be ignored, as {str(self._data)!r} is not a data "
                f"set of the hub; leave them out"
            )
        if self._column != "text" and not TextFiles(self._local.files, self._column).has_columns:
            raise ConfigError(
                f"column: {self._column!r} would be ignored, as {str(self._data)!r} is plain text; "
                f"leave it out"
            )

    def build(self) -> nn.Module:
        """Return a new model on the current default device."""
        return self.decoder.build()

    def logits(self, model: nn.Module, ids: Tensor) -> Tensor:
        """Return logits [B, T, V] of the token after each of `ids` int64 [B, T]."""
        return self.decoder.logits(model, ids)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Return the model's own loss: the mean cross-entropy, and its auxiliary losses."""
        if not self.decoder.has_auxiliary_loss:
            return self._plain_loss(model, batch)
        given = {"input_ids": batch} if isinstance(batch, Tensor) else batch
        # The last token predicts nothing, but the model's own loss counts its routing.
        ids, mask = given["input_ids"], given.get("attention_mask")
        logits, auxiliary = self.decoder.logits_and_auxiliary_loss(model, ids, mask)
        return _cross_entropy(logits[:, :-1], batch) + auxiliary

    def loss_without_auxiliary(self, model: nn.Module, batch: Batch) -> Tensor:
        """Return the loss by which the model is evaluated."""
        if self.decoder.has_auxiliary_loss:
            return self._plain_loss(model, batch)
        return self.loss(model, batch)  # which a subclass may have changed

    def _plain_loss(self, model: nn.Module, batch: Batch) -> Tensor:
        if isinstance(batch, Tensor):
            return super().loss(model, batch)
        return _cross_entropy(self.predict(model, batch), batch)

    def predict(self, model: nn.Module, batch: Batch) -> Tensor:
        """Return logits fp32 [B, T, V] of the next token at each position of a batch."""
        return super().predict(model, batch if isinstance(batch, Tensor) else batch["input_ids"])

    def prepare(self, *, num_workers: int, seed: int, num_steps: int) -> None:
        """Divide the data among the workers. Raises `ConfigError` if they are too few."""
        if self._examples is None:
            super().prepare(num_workers=num_workers, seed=seed, num_steps=num_steps)
        else:
            self._examples.prepare(num_workers, seed)

    def train_batch(self, worker: int, step: int) -> Batch:
        """Return the batch of a worker's `step`; it depends on seed, worker and step only."""
        if self._examples is None:
            return super().train_batch(worker, step)
        return self._examples.train_batch(worker, step, self.batch_size)

    def num_examples(self, worker: int) -> int:
        """Return the number of a worker's training tokens, with the padding of packed examples."""
        if self._examples is None:
            return super().num_examples(worker)
        return len(self._examples.shard(worker)) * self.sequence_length

    def eval_batches(self) -> list[Batch]:
        """Return the held-out sequences, in batches of equal weight."""
        return super().eval_batches() if self._examples is None else self._examples.eval_batches()

    def probe_batch(self) -> Batch:
        """Return `probe_sequences` of the held-out sequences."""
        if self._examples is None:
            return super().probe_batch()
        return self._examples.spread(self.probe_sequences)

    @property
    def _scores_answers(self) -> bool:
        if self.answers_only and self._corpus.kind is str:
            raise ConfigError(
                f"task.answers_only would be ignored, as {str(self._data)!r} has texts without "
                f"questions and answers; leave it out"
            )
        return self.answers_only is not False and self._corpus.kind is not str

    @cached_property
    def _examples(self) -> Examples | None:
        """Return the data for a loss on answers; None if it covers all tokens."""
        if not self._scores_answers:
            return None
        data = self.read(), open_answers(self.tokens), open_ends(self.tokens)
        examples = Examples(*data, self.eval_sequences, self.sequence_length)
        for warning in examples.warnings:
            notify("examples", f"{warning}")
        return examples

    @cached_property
    def tokens(self) -> Path:
        """Return the folder with the tokens of the texts, which are computed if it is missing."""
        tokenizer, examples = self.decoder.tokenizer, None
        if self._corpus.kind is not str:
            chat = ChatTemplate(tokenizer) if self.is_chat else None
            examples = ExampleEncoder(tokenizer, chat, answers_only=self._scores_answers)
        return tokenize(self._corpus, tokenizer, examples)

    @cached_property
    def _corpus(self) -> Corpus:
        form = RowReader(self._column, prefers_answers=bool(self.answers_only))
        if self._local is not None:
            return TextFiles(self._local.files, form)
        return HubTexts(str(self._data), subset=self._subset, split=self._split_name, column=form)

    @cached_property
    def is_chat(self) -> bool:
        """Return whether the data are conversations."""
        return self._corpus.kind is Conversation

    @property
    def is_pretrained(self) -> bool:
        """Return whether training starts from pretrained weights."""
        return self.decoder.is_pretrained

    def ends(self) -> NDArray[np.int64] | None:
        """Return the end of each example in the tokens; None for texts."""
        return None if self._corpus.kind is str else open_ends(self.tokens)

    def read(self) -> NDArray[Any]:
        """Return the tokens of all texts, mapped into memory, and say what was read."""
        tokens = open_tokens(self.tokens)
        if self._local is None:
            source = f"the split {self._split_name} of {self._data} on the hub"
        else:
            source = SHIPPED if self._data == SHIPPED else self._local.describe()
        noun = "text" if self._corpus.kind is str else self._corpus.kind.__name__.lower()
        amount = describe_tokens(self.tokens, tokens, self.decoder.tokenizer, noun)
        notify(
            "data",
            "; ".join([f"data: {amount} from {source}", *notes_on(self.tokens)]),
            severity="info",
        )
        return tokens

    @cached_property
    def bytes_per_unit(self) -> float:
        """Return the average length of a held-out token's text in bytes."""
        decode = self.decoder.tokenizer.decode
        if self._examples is not None:
            rows = (row for batch in self.eval_batches() for row in batch["labels"].tolist())
            answers = [token for row in rows for token in row if token != IGNORED]
            return len(decode(answers).encode()) / len(answers)
        num_bytes = 0
        for window in (row for batch in self.eval_batches() for row in batch.tolist()):
            num_bytes += len(decode(window).encode()) - len(decode(window[:1]).encode())
        return num_bytes / (self.eval_sequences * self.sequence_length)

    def writer(self, model: nn.Module) -> Writer:
        """Return an object that continues texts with `model`."""
        return writer_of(self.decoder, model, self.sequence_length, is_chat=self.is_chat)

    def export(self, state: Mapping[str, Tensor], folder: Path) -> None:
        """Write a model's state dict, with configuration and tokenizer, for `transformers`.

        With `lora` these are the adapters alone, for `peft`.
        """
        self.decoder.write(state, folder)

    def try_export(self, folder: Path) -> None:
        """Do as `export` does, without the weights."""
        self.decoder.write({}, folder)


def _cross_entropy(logits: Tensor, batch: Batch) -> Tensor:
    """Return the mean cross-entropy of a batch's tokens, or of those of its answers."""
    flat = logits.flatten(0, 1).float()
    if isinstance(batch, Tensor):
        return F.cross_entropy(flat, batch[:, 1:].flatten())
    total = F.cross_entropy(flat, batch["labels"][:, 1:].flatten(), reduction="sum")
    return total.div(batch["num_labels"].sum())


def writer_of(decoder: Decoder, model: nn.Module, window: int, *, is_chat: bool) -> Writer:
    """Return an object that continues texts, or answers messages, with a model of this kind."""
    logits = partial(decoder.logits, model)
    if not is_chat:
        tokenizer = decoder.tokenizer
        return Writer(model, logits, StartedTexts(tokenizer), window)
    if decoder.is_pretrained:  # a long answer must not push the question out of the window
        window = decoder.max_length
    return Writer(model, logits, ChatTemplate(decoder.tokenizer), window)


def exported_writer(folder: Path, model: str, window: int, *, is_chat: bool = False) -> Writer:
    """Return an object that continues texts with a model that the task has exported.

    Args:
        folder: the folder with the exported model.
        model: the task's setting `model`.
        window: tokens of context.
        is_chat: it was trained on conversations, and a prompt is a user's message.
    """
    if (base := base_of(folder)) is None:
        decoder = find_decoder(model if model in SHAPES else folder, folder)
    else:
        decoder = Adapted(find_decoder(base, folder), base, LoRA())
    return writer_of(decoder, decoder.read(folder), window, is_chat=is_chat)


def local_data(data: str | Path) -> DataFiles | None:
    """Return the files of `data`; None if it is a name on the hub."""
    if data == SHIPPED:
        return select_files(shipped_text())
    return select_files(data) if Path(data).exists() or is_glob(str(data)) else None


def find_decoder(model: str | Path | LlamaShape, tokenizer: str | Path | None) -> Decoder:
    """Return the kind of model that `model` names, with its tokenizer. Raises `ConfigError`."""
    shape = SHAPES.get(str(model)) if not isinstance(model, LlamaShape) else model
    if shape is not None:
        own = Tokenizer(shipped_tokenizer() if tokenizer is None else find_tokenizer(tokenizer))
        return OwnLlama(replace(shape, vocab_size=own.size), own)
    assert not isinstance(model, LlamaShape)
    source = find_model(model)
    if (base := base_of(source)) is not None:
        raise ConfigError(
            f"the model {str(model)!r} is an adapter for {base!r}; to train it further resume its "
            f"run, or save peft's merge_and_unload() of it and give that folder"
        )
    if tokenizer is not None:
        return Pretrained(source, Tokenizer(find_tokenizer(tokenizer)))
    own_file = (source if source.is_dir() else source.parent) / FILE
    if source.is_dir() and not own_file.is_file():
        raise ConfigError(
            f"the model {str(model)!r} has no {FILE}; set task.tokenizer to the tokenizer that it "
            f"was trained with"
        )
    return Pretrained(source, Tokenizer(own_file if own_file.is_file() else shipped_tokenizer()))


def find_model(model: str | Path) -> Path:
    """Return a folder with weights, or a `config.json`; downloads models of the hub."""
    if Path(model).exists():
        return Path(model)
    if "/" not in str(model) and close_name(str(model), SHAPES):
        raise ConfigError(f"unknown model {str(model)!r}; {nearest(str(model), SHAPES)}")
    return _from_hub(str(model), _HUB_FILES)


def find_tokenizer(tokenizer: str | Path) -> Path:
    """Return the `tokenizer.json` that `tokenizer` names. Raises `ConfigError` if there is none."""
    path = Path(tokenizer)
    if not path.exists():
        path = _from_hub(str(tokenizer), tuple(n for n in _HUB_FILES if "safetensors" not in n))
    file = path / FILE if path.is_dir() else path
    if not file.is_file():
        raise ConfigError(
            f"{str(tokenizer)!r} has no {FILE}; load it with AutoTokenizer of transformers and "
            f"write one with its save_pretrained()"
        )
    return file


@cache
def _from_hub(name: str, files: tuple[str, ...]) -> Path:
    """Return the folder in the hub library's cache with these files, after downloading them.

    The hub is asked once, so that all parts of a run read the same version.
    """
    download = library("huggingface_hub").snapshot_download
    try:
        return Path(download(name, allow_patterns=list(files), ignore_patterns=_HUB_COPIES))
    except (OSError, ValueError) as error:
        reason = " ".join(str(error).split())
        raise ConfigError(
            f"{name!r} is not a file or folder here, and cannot be loaded from the hub: {reason} "
            f"(Gossamer's own models: {', '.join(SHAPES)})"
        ) from None


def files_of_model(model: str) -> list[Path]:
    """Return the files of a Hugging Face model; an empty list for Gossamer's own models."""
    if model in SHAPES:
        return []
    source = find_model(model)
    folder = source if source.is_dir() else source.parent
    weights = sorted(folder.glob("*.safetensors")) if source.is_dir() else []
    config = folder / CONFIG if source.is_dir() else source
    return [path for path in (config, folder / FILE, *weights) if path.is_file()]


_SUFFIXES = (*SUFFIXES, *PACKED)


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
        description="a tokenizer.json, or a folder or a name on the hub that has one; if unset: "
        "the model's own, or else the included one",
        examples=["gpt2"],
    )
    data: str = Field(
        SHIPPED,
        description='the text: "shakespeare" (included); a file of text, JSON, CSV, Parquet or '
        "Arrow, or a folder or a glob of such files; or the name of a data set on the hub",
    )
    column: str = Field(
        "text",
        description="column that has the text, for tables and data sets of the hub",
    )
    answers_only: bool | None = Field(
        None,
        description="compute the loss only on the answers, and mask the prompts; if unset: true "
        "for conversations and for questions with answers",
        examples=[False],
    )
    hub_subset: str | None = Field(
        None,
        description="subset of a data set of the hub, for those that have several",
        examples=["en"],
    )
    hub_split: str = Field(
        "train", description='split of a data set of the hub, such as "train[:10%]"'
    )
    lora: LoRA | None = Field(
        None,
        description="train LoRA adapters in place of a pretrained model's weights: a table with "
        "rank, alpha, dropout, target_modules and base_dtype, all optional",
        examples=[{"rank": 16, "alpha": 32, "target_modules": ["q_proj", "v_proj"]}],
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

    data_keys: ClassVar[tuple[str, ...]] = (
        "data",
        "column",
        "hub_subset",
        "hub_split",
    )

    @model_serializer(mode="wrap")
    def _without_unset(self, dump: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Leave out the optional settings that are unset; they are no part of a run's identity."""
        optional = ("lora", "answers_only")
        return {k: v for k, v in dump(self).items() if k not in optional or v is not None}

    @property
    def tuning_rate(self) -> float | None:
        """Return the default learning rate for pretrained weights; None for new ones."""
        if self.model in SHAPES or self.model.endswith(".json"):
            return None
        return 5e-5 if self.lora is None else 1e-3

    @property
    def checkpoints_have_model(self) -> bool:
        """Return whether a run continues without the files of `model`: not so with adapters."""
        return self.lora is None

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
        local = local_data(self.data)
        if self.data != SHIPPED:
            found["data"] = local.files if local else [self._task().tokens / "state.json"]
        form = RowReader(self.column, prefers_answers=bool(self.answers_only))
        if local and TextFiles(local.files, form).kind is Conversation:
            found = _with_chat_template(found)
        return {name: paths for name, paths in found.items() if paths}

    def site_data(self) -> str | None:
        """Return `data`, unless it is the shipped text."""
        return None if self.data == SHIPPED else self.data

    def common_files(self) -> dict[str, list[Path]]:
        """Return the files of model, tokenizer and chat template: any site's data may need one."""
        return _with_chat_template(super().common_files())

    @property
    def architecture(self) -> str:
        """Return the name of the model."""
        return self.model

    def build(self, train: Training) -> Task:
        """Return the task. Raises `ConfigError` for an unknown model or unusable data."""
        with prefixed("task"):
            return self._task(train.batch_size, train.sequence_length)

    def _task(self, batch_size: int = 1, sequence_length: int = 1) -> CausalLMTask:
        return CausalLMTask(
            batch_size=batch_size,
            sequence_length=sequence_length,
            lora=self.lora,
            answers_only=self.answers_only,
            **self.model_dump(exclude={"name", "lora", "answers_only"}),
        )


def _with_chat_template(files: dict[str, list[Path]]) -> dict[str, list[Path]]:
    own = files.get("tokenizer") or [p for p in files.get("model", ()) if p.name == FILE]
    paths = [path for one in own for path in (one, *template_files(one))]
    return files | {"tokenizer": paths} if paths else files


def _located(name: str, value: str, base: Path) -> str:
    """Return an absolute path, or a name on the hub. Raises `ConfigError` for a missing file."""
    if not value.strip():
        raise ConfigError(f"task.{name} is empty; leave it out for the default")
    if (path := find_file(value, base)) is not None:
        return str(path)
    if name == "data" and (pattern := find_glob(value, base)) is not None:
        return pattern
    is_path = value.lower().endswith(_SUFFIXES) or value.startswith(("/", ".", "~"))
    if is_path or is_glob(value) or value.count("/") > 1:
        raise ConfigError(f"task.{name}: no file or folder {value!r} in {base} or {Path.cwd()}")
    return value  # a name on the hub
