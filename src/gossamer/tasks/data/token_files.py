"""Caches the tokens of texts on disk, where all processes map them into memory.

A folder `~/.cache/gossamer/tokens/KEY` has `tokens.bin`, and `state.json` with its checksum. The
key is a digest of the texts, the tokenizer, and how one is applied to the other. Of
conversations it also covers the chat template. Of examples `ends.bin` has the end of each in the
tokens, and for a loss on answers `answers.bin` has a byte for each token: whether it is of one.

`counts.json` has the number of documents, and notes on what was not read. It is not in
`state.json`, which workers compare and which must be the same as in the caches without that file,
of the release that first had them.
"""

import fcntl
import hashlib
import json
import os
import shutil
from array import array
from collections import Counter
from collections.abc import Generator, Iterator
from contextlib import closing, contextmanager, suppress
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from rich.console import Console
from rich.progress import Progress

from gossamer.core.files.checkpoint_folders import lock, read_sealed, seal, written_atomically
from gossamer.errors import CheckpointError, ConfigError
from gossamer.notices import notify
from gossamer.tasks.data.answers import Encoded, ExampleEncoder
from gossamer.tasks.data.corpus import Corpus, Piece, TextFiles
from gossamer.tasks.data.documents import for_other_training, shown
from gossamer.tasks.data.long_texts import PieceEncoder, shortened
from gossamer.tasks.data.tokenizer import Tokenizer

TOKENS = "tokens.bin"
COUNTS = "counts.json"
_ENDS = "ends.bin"
_ANSWERS = "answers.bin"
# Part of a cache's key, which must change where the same texts and tokenizer give other files.
_FORMAT, _FORMAT_OF_PLAIN_TEXTS = "3", "2"
_BATCH_CHARACTERS = 1 << 20  # tokenized at once, on all cores
_PIECE_COST = 8  # characters that take as much memory as an empty piece
_COUNTED_TOKENS = 1 << 22  # at once
_QUIET_BATCHES = 10  # batches before progress is printed, if stderr is no terminal
_NO_ANSWERS = (
    f"no row has an answer, such as a message with the role 'assistant': "
    f"{for_other_training('prompts alone')}, or set task.answers_only = false to learn all tokens"
)


def cache_folder() -> Path:
    """Return the cache folder: `gossamer/tokens` in XDG_CACHE_HOME, by default ~/.cache."""
    caches = os.environ.get("XDG_CACHE_HOME")
    try:
        return (Path(caches) if caches else Path.home() / ".cache") / "gossamer" / "tokens"
    except RuntimeError:  # a user whom the system does not know, as in containers
        raise ConfigError(
            "there is no home folder for the tokens; set XDG_CACHE_HOME to a folder"
        ) from None


def tokenize(corpus: Corpus, tokenizer: Tokenizer, examples: ExampleEncoder | None = None) -> Path:
    """Return the folder with the tokens of `corpus`, which are computed if missing or damaged.

    All but texts need `examples`. If several processes need the tokens at once, one computes them
    and the others wait. Raises `ConfigError` if the texts cannot be read, and `OSError` if the
    folder cannot be written.
    """
    is_plain = isinstance(corpus, TextFiles) and not corpus.has_columns and not tokenizer.start
    version = _FORMAT_OF_PLAIN_TEXTS if is_plain else _FORMAT
    about = "\n".join([version, tokenizer.digest, corpus.identity()])
    if examples is not None and examples.chat is not None:
        about += f"\n{examples.chat.digest}"
    elif not is_plain:
        about += f"\n{tokenizer.start}"
    if examples is not None and examples.answers_only:
        about += f"\n{_ANSWERS}"
    folder = cache_folder() / hashlib.sha256(about.encode()).hexdigest()[:32]
    if _is_valid(folder, tokenizer):
        return folder
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        with _locked(folder):
            for left in folder.parent.glob(f".{folder.name}.*.partial"):  # by a killed process
                shutil.rmtree(left, ignore_errors=True)
            if not _is_valid(folder, tokenizer):  # another process may have made it meanwhile
                _make(folder, corpus, tokenizer, examples)
    except OSError as error:
        raise OSError(
            f"cannot keep tokens in {folder.parent}: {error}; set XDG_CACHE_HOME to another folder "
            f"that may be written to and has room"
        ) from None
    return folder


def open_tokens(folder: Path) -> NDArray[Any]:
    """Return a folder's tokens, mapped into memory. Raises `CheckpointError` if damaged."""
    return np.memmap(folder / TOKENS, dtype=read_sealed(folder)["dtype"], mode="r")


def open_ends(folder: Path) -> NDArray[np.int64]:
    """Return the end of each conversation in a folder's tokens."""
    return np.fromfile(folder / _ENDS, dtype="<i8")


def open_answers(folder: Path) -> NDArray[np.bool_]:
    """Return whether each of a folder's tokens is of an answer, mapped into memory."""
    return np.memmap(folder / _ANSWERS, dtype=np.bool_, mode="r")


def notes_on(folder: Path) -> list[str]:
    """Return what a folder's tokens lack of their data, for people."""
    return list((_read_counts(folder) or {}).get("notes", ()))


def describe_tokens(folder: Path, tokens: NDArray[Any], tokenizer: Tokenizer, noun: str) -> str:
    """Return how many documents and tokens a folder has, for people."""
    counts = _read_counts(folder) or {"texts": int(_histogram(tokens, tokenizer)[tokenizer.end])}
    plural = "" if counts["texts"] == 1 else "s"
    empty = f" (and {counts['empty']:,} empty)" if counts.get("empty") else ""
    scored = (
        f" (the loss is on the {counts['answers']:,} of answers)" if "answers" in counts else ""
    )
    return f"{counts['texts']:,} {noun}{plural}{empty}, {len(tokens):,} tokens{scored}"


def _read_counts(folder: Path) -> dict[str, Any] | None:
    with suppress(OSError, ValueError):
        return dict(json.loads((folder / COUNTS).read_bytes()))
    return None


def _histogram(tokens: NDArray[Any], tokenizer: Tokenizer) -> NDArray[np.int64]:
    """Return how often each token occurs."""
    counts = np.zeros(tokenizer.size, dtype=np.int64)
    for start in range(0, len(tokens), _COUNTED_TOKENS):
        counts += np.bincount(tokens[start : start + _COUNTED_TOKENS], minlength=tokenizer.size)
    return counts


def _is_valid(folder: Path, tokenizer: Tokenizer) -> bool:
    try:
        tokens = open_tokens(folder)
    except CheckpointError:  # not there, or damaged: made anew
        return False
    if _read_counts(folder) is not None:
        return True
    # The release that wrote no counts did not take "\r" for a line end. Its other misreadings,
    # such as of CSV, have keys that are no longer asked for.
    return "\r" not in tokenizer.decode(np.flatnonzero(_histogram(tokens, tokenizer)).tolist())


def _make(
    folder: Path,
    corpus: Corpus,
    tokenizer: Tokenizer,
    examples: ExampleEncoder | None,
) -> None:
    dtype = "<u2" if tokenizer.size <= 1 << 16 else "<u4"
    counts: Counter[str] = Counter()
    batches = _with_progress(_in_batches(shortened(_counted(corpus, counts))))
    if examples is None:
        encoded = _tokens_of_texts(batches, tokenizer)
    else:
        filled = ([piece.text for piece in pieces if piece.text] for pieces in batches)
        encoded = chain.from_iterable(map(examples.encode_next, filled))
    with closing(batches), written_atomically(folder) as temporary:
        digest = hashlib.sha256()
        lengths = array("q")  # of examples
        with (temporary / TOKENS).open("wb") as file, (temporary / _ANSWERS).open("wb") as masks:
            for ids, mask in encoded:
                if examples is not None:
                    lengths.append(len(ids))
                if mask is not None:
                    masks.write(mask.tobytes())
                    counts["answers"] += int(mask.sum())
                written = np.array(ids, dtype=dtype).tobytes()
                digest.update(written)
                file.write(written)
            if file.tell() == 0:
                raise ConfigError(_NO_ANSWERS if counts["texts"] else "the data has no text in it")
        if not counts["answers"]:
            (temporary / _ANSWERS).unlink()
        if examples is not None:
            np.cumsum(lengths, dtype="<i8").tofile(temporary / _ENDS)
        seal(temporary, {"dtype": dtype, "sha256": digest.hexdigest()})
        notes = [] if examples is None else examples.notes()
        if corpus.unread:
            notes.insert(0, f"columns that are not read: {', '.join(map(shown, corpus.unread))}")
        (temporary / COUNTS).write_text(json.dumps({**counts, "notes": notes}), encoding="utf-8")


def _counted(corpus: Corpus, counts: Counter[str]) -> Iterator[Piece]:
    for piece in corpus.pieces():
        counts["texts" if piece.text else "empty"] += piece.ends
        yield piece


def _tokens_of_texts(batches: Iterator[list[Piece]], tokenizer: Tokenizer) -> Iterator[Encoded]:
    """Yield the tokens of all texts, each between its start and end tokens."""
    encoder = PieceEncoder(tokenizer)
    has_begun = False
    for pieces in batches:
        for piece, own in zip(pieces, encoder.encode_all(pieces), strict=True):
            ids = tokenizer.with_start(own) if own and not has_begun else own
            has_begun = (has_begun or bool(ids)) and not piece.ends
            if piece.ends and piece.text:
                ids = tokenizer.with_end(ids)
            yield ids, None


def _with_progress(batches: Iterator[list[Piece]]) -> Generator[list[Piece]]:
    console = Console(stderr=True)
    tenths_shown = 0
    with Progress(console=console, transient=True, disable=not console.is_terminal) as progress:
        bar = progress.add_task("tokenizing the texts", total=1.0)
        for number, pieces in enumerate(batches):
            yield pieces
            done = pieces[-1].done
            progress.update(bar, completed=done)
            if (
                not console.is_terminal
                and number >= _QUIET_BATCHES
                and int(10 * done) > tenths_shown
            ):
                tenths_shown = int(10 * done)
                console.print(f"tokenizing the texts: {done:.0%}")


def _in_batches(pieces: Iterator[Piece]) -> Iterator[list[Piece]]:
    batch: list[Piece] = []
    size = 0
    for piece in pieces:
        batch.append(piece)
        size += len(str(piece.text)) + _PIECE_COST
        if size >= _BATCH_CHARACTERS:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Let one process at a time write `folder`; the others report that they wait."""
    with folder.with_name(f"{folder.name}.lock").open("w") as file:
        try:
            lock(file.fileno(), fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            notify(
                "waits_for_tokens",
                "another process tokenizes the same texts; waiting for it",
                severity="info",
            )
            lock(file.fileno(), fcntl.LOCK_EX)
        yield
