"""The data of the benchmark, with the outputs of frozen embeddings and layers computed once.

`SAME_MODEL_DATA` names a folder with train.csv and test.csv of Banking77 (Casanueva et al. 2020,
CC BY 4.0; in the GitHub repository PolyAI-LDN/task-specific-datasets). Activations are kept there.
"""

import csv
import lzma
import os
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor
from torch.nn import functional
from torch.utils.data import TensorDataset

from gossamer.tasks.data.image_files import find_images
from gossamer.tasks.text import shipped_text

BERT = "google/bert_uncased_L-2_H-128_A-2"
MINILM = "sentence-transformers/all-MiniLM-L6-v2"
PYTHIA = "EleutherAI/pythia-14m"
LENGTH = 16  # tokens of an example
INTENTS = 77
CHARACTERS = 96
WORDS = 4096
IGNORED = -100  # a target that the loss leaves out
_OTHER_PIECES = 300


class Data(NamedTuple):
    """Pairs of inputs and targets; `other` is unrelated text, which shows forgetting."""

    train: TensorDataset
    held_out: TensorDataset
    other: TensorDataset | None = None


@cache
def pretrained(name: str) -> Any:
    """Return a model of the Hugging Face hub, in fp32 and without dropout."""
    from transformers import AutoModel, AutoModelForCausalLM

    if name == PYTHIA:
        return AutoModelForCausalLM.from_pretrained(name).float()
    return AutoModel.from_pretrained(name, hidden_dropout_prob=0.0).float()


def _tokenizer(name: str) -> Any:
    from transformers import AutoTokenizer

    return AutoTokenizer.from_pretrained(name)


def _folder() -> Path:
    folder = Path(os.environ.get("SAME_MODEL_DATA", "."))
    if not all((folder / name).exists() for name in ("train.csv", "test.csv")):
        raise SystemExit(
            f"{folder.resolve()} lacks train.csv or test.csv of Banking77; "
            "set SAME_MODEL_DATA to the folder that has them"
        )
    return folder


def _shuffled(count: int) -> Tensor:
    return torch.randperm(count, generator=torch.Generator().manual_seed(0))


def _queries(part: str) -> list[list[str]]:
    with (_folder() / f"{part}.csv").open(encoding="utf-8", newline="") as file:
        rows = list(csv.reader(file))[1:]
    return [rows[index] for index in _shuffled(len(rows)).tolist()]


def _text(source: str) -> str:
    """Return the "queries" of Banking77, or Shakespeare's "plays"."""
    if source == "queries":
        return "\n".join(query for query, _ in _queries("train"))
    return " ".join(lzma.decompress(shipped_text().read_bytes()).decode().split())


def _pieces(codes: Tensor, count: int) -> Tensor:
    """Return `count` random pieces of a text, each with one more token than an example has."""
    rows = codes.unfold(0, LENGTH + 1, LENGTH + 1)
    return rows[_shuffled(len(rows))[:count]]


def _token_pieces(name: str, source: str, count: int) -> Tensor:
    text = _text(source)[: None if source == "queries" else 400_000]
    return _pieces(torch.tensor(_tokenizer(name)(text, verbose=False).input_ids), count)


def _split(inputs: Tensor, targets: Tensor, count: int) -> Data:
    train = TensorDataset(inputs[:count], targets[:count])
    return Data(train, TensorDataset(inputs[count:], targets[count:]))


@torch.no_grad()
def _activations(name: str, layers: int, tokens: Tensor) -> Tensor:
    """Return the inputs of a model's last `layers` layers; zeros for the padding token, 0."""
    path = _folder() / f"{Path(name).name}-{layers}-{int(tokens.sum())}.safetensors"
    if not path.exists():
        body, parts = pretrained(name).base_model, []
        for batch in tokens.split(64):
            if layers == body.config.num_hidden_layers:
                hidden = (body.embed_in if name == PYTHIA else body.embeddings)(batch)
            else:
                output = body(batch, attention_mask=batch != 0, output_hidden_states=True)
                hidden = output.hidden_states[-1 - layers]
            parts.append(hidden * (batch != 0)[..., None])
        unfinished = path.with_suffix(f".{os.getpid()}")
        save_file({"hidden": torch.cat(parts)}, unfinished)
        unfinished.replace(path)
    return load_file(path)["hidden"]


def labelled_queries(name: str, count: int) -> tuple[Tensor, Tensor]:
    """Return the tokens and intents of `count` queries of Banking77, and 1000 of its test set."""
    texts, labels = zip(*_queries("train")[:count], *_queries("test")[:1000], strict=True)
    encoded = _tokenizer(name)(list(texts), max_length=LENGTH, truncation=True, padding=True)
    classes = sorted(set(labels))
    targets = torch.tensor([classes.index(label) for label in labels])
    return torch.tensor(encoded.input_ids), targets


@cache
def intents(name: str, layers: int, count: int) -> Data:
    """Return the `labelled_queries`, as inputs of the last layers."""
    tokens, targets = labelled_queries(name, count)
    data = _split(_activations(name, layers, tokens), targets, count)
    plays = _token_pieces(name, "plays", _OTHER_PIECES)[:, :-1]
    return data._replace(other=TensorDataset(_activations(name, layers, plays)))


@cache
def next_tokens(source: str, layers: int, count: int) -> tuple[Data, Tensor]:
    """Return pieces of "queries" or "plays" for Pythia, and the tokens that the targets index.

    Only the 512 commonest tokens are predicted: all logits would take most of the time.
    """
    rows = _token_pieces(PYTHIA, source, count + 500)
    other = _token_pieces(PYTHIA, "plays" if source == "queries" else "queries", _OTHER_PIECES)
    counts = rows.flatten().bincount(minlength=int(other.max()) + 1)
    common = counts.argsort(descending=True, stable=True)[:512]
    index = torch.full_like(counts, IGNORED)
    index[common] = torch.arange(len(common))
    data = _split(_activations(PYTHIA, layers, rows[:, :-1]), index[rows[:, 1:]], count)
    pairs = TensorDataset(_activations(PYTHIA, layers, other[:, :-1]), index[other[:, 1:]])
    return data._replace(other=pairs), common


@cache
def words(count: int) -> tuple[Data, Tensor]:
    """Return pieces of the queries with their next tokens, and Pythia's tokens that they index.

    As in a real vocabulary, most of these `WORDS` tokens are rare, and many never occur.
    """
    rows = _token_pieces(PYTHIA, "queries", count + 500)
    by_frequency = rows.flatten().bincount().argsort(descending=True, stable=True)
    tokens = by_frequency[:WORDS].sort().values
    rows = torch.searchsorted(tokens, rows)
    return _split(rows[:, :-1], rows[:, 1:], count), tokens


@cache
def characters(source: str, count: int) -> Data:
    """Return `count` pieces of a text with their next characters, and 2000 other pieces."""
    codes = torch.frombuffer(bytearray(_text(source).encode()), dtype=torch.uint8)
    rows = (_pieces(codes, count + 2000).long() - ord(" ")).clamp(0, CHARACTERS - 1)
    return _split(rows[:, :-1], rows[:, 1:], count)


@cache
def clothes(count: int) -> Data:
    """Return `count` images of Fashion-MNIST and its test set, at half their resolution."""
    train, held_out = (
        TensorDataset(functional.avg_pool2d((part.pixels - 73.0) / 90, 2), part.labels)
        for part in find_images("fashion-mnist").load()
    )
    return Data(TensorDataset(*train[:count]), held_out)


@cache
def points(noise: int, count: int) -> Data:
    """Return pairs of a generator's noise and a point of a normal distribution in a plane."""
    drawn = torch.randn(2, count, noise + 2, generator=torch.Generator().manual_seed(0))
    real = 1 + drawn[..., noise:] * torch.tensor([1.0, 0.5])
    return Data(*map(TensorDataset, drawn[..., :noise], real, strict=True))


@cache
def noisy_map(width: int, count: int) -> Data:
    """Return normal vectors, and their images under a matrix of full rank, with noise."""
    normal = partial(torch.randn, generator=torch.Generator().manual_seed(0))
    inputs = normal(count + 1000, width)
    targets = inputs @ normal(width, width) / width**0.5 + 0.3 * normal(count + 1000, width)
    return _split(inputs, targets, count)
