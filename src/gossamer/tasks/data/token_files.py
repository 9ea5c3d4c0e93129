"""Caches the tokens of texts on disk, where all processes map them into memory.

A folder `~/.cache/gossamer/tokens/KEY` has `tokens.bin`, and `state.json` with its checksum. The
key is a digest of the texts, the tokenizer, and how one is applied to the other. Of conversations
it also covers the chat template. Of examples `ends.bin` has the end of each in the tokens, and for
a loss on answers `answers.bin` has a byte for each token: whether it is of one.

`counts.json` has the number of documents, and notes on what was not read. It is not in
`state.json`, which workers compare and which must be the same as in the caches without that file,
of the release that first had them.

A text of any length is tokenized in bounded memory, with the tokens that it has as a whole. A
tokenizer needs over 100 bytes for each character of its input. So a long text goes to it in
windows, each of which begins with the end of the one before. Tokens near a window's edges may be
wrong. In the middle of the overlap both windows must have the same, and there the second takes
over. This assumes nothing about spaces, nor about how the tokenizer finds words.

Only a Unigram model breaks ties by what is thousands of characters away. In a word that long, it
may choose other, equally good tokens than for the whole.
"""

import fcntl
import hashlib
import json
import os
import shutil
from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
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
from gossamer.stored.runs import is_cache_current
from gossamer.tasks.data.chat import Encoded, ExampleEncoder
from gossamer.tasks.data.corpus import Corpus, Piece, TextFiles
from gossamer.tasks.data.documents import for_other_training, shown
from gossamer.tasks.data.tokenizer import Tokenizer

_PIECE = 1 << 16  # characters, like the following
_OVERLAP = 1 << 12
_MARGIN = _OVERLAP // 4  # at both ends of the overlap, where tokens are not compared
_SHIFTS = 64  # beginnings that are tried for a window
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


def shortened(pieces: Iterable[Piece]) -> Iterator[Piece]:
    """Yield the same texts, with long pieces cut into ones that continue."""
    done = 0.0
    for piece in pieces:
        before, done = done, piece.done
        if not isinstance(piece.text, str) or len(piece.text) <= 2 * _PIECE:
            yield piece
            continue
        *starts, last = range(0, len(piece.text), _PIECE)
        for start in starts:
            share = before + (done - before) * start / len(piece.text)
            yield Piece(piece.text[start : start + _PIECE], False, share, continues=True)
        yield replace(piece, text=piece.text[last:])


@dataclass
class _Window:
    """Part of a text with its `tokenizers.Encoding`, whose tokens before `first` are dealt with."""

    text: str
    encoding: Any
    first: int = 0

    def index_at(self, position: int) -> int:
        """Return the index of the first token that begins at this character or later."""
        return bisect_left(range(len(self.encoding)), position, key=self.start_of)

    def start_of(self, index: int) -> int:
        """Return the character at which a token begins."""
        start: int = self.encoding.token_to_chars(index)[0]
        return start

    def compared(self, end: int) -> tuple[int, list[int], int | None]:
        """Return the tokens amid the overlap that ends at `end`: first index, ids, and place."""
        first, stop = self.index_at(end - _OVERLAP + _MARGIN), self.index_at(end - _MARGIN)
        place = end - self.start_of(first) if first < stop else None
        return first, self.encoding.ids[first:stop], place


class _PieceEncoder:
    """Tokenizes the pieces of texts in their order, batch by batch."""

    def __init__(self, tokenizer: Tokenizer) -> None:
        self._tokenizer = tokenizer
        self._tail = ""  # of the last piece, if that continues
        self._open: _Window | None = None

    def encode_all(self, pieces: Sequence[Piece]) -> Iterator[list[int]]:
        """Yield tokens for each piece of text. Those of one that continues come with later ones."""
        plain: list[str] = []
        windows: list[str] = []
        for piece in pieces:
            assert isinstance(piece.text, str)
            text = self._tail + piece.text
            (windows if self._tail or piece.continues else plain).append(text)
            self._tail = text[-_OVERLAP:] if piece.continues else ""
        plain_ids = iter(self._tokenizer.encode_all(plain))
        encoded = map(_Window, windows, self._tokenizer.encodings(windows), strict=True)
        for piece in pieces:
            if self._open is None and not piece.continues:
                yield next(plain_ids)
                continue
            window = next(encoded)
            ids: list[int] = []
            if self._open is not None:
                ids, window = self._join(self._open, window)
            self._open = window if piece.continues else None
            yield ids if piece.continues else ids + window.encoding.ids[window.first :]

    def _join(self, left: _Window, right: _Window) -> tuple[list[int], _Window]:
        """Return the tokens that are settled by the window after `left`, and the one now open."""
        stop, *expected = left.compared(len(left.text))
        new = right.text[_OVERLAP:]
        for window in self._candidates(left, right, expected):
            window.first, *found = window.compared(len(window.text) - len(new))
            if found == expected:
                return left.encoding.ids[left.first : stop], window
        # Ties were broken in other ways. Any place will do where both have a token's beginning.
        shift = len(left.text) - _OVERLAP
        for index in range(stop, left.index_at(len(left.text) - _MARGIN)):
            start = left.start_of(index) - shift
            right.first = right.index_at(start)
            if right.first < len(right.encoding) and right.start_of(right.first) == start:
                return left.encoding.ids[left.first : index], right
        start = left.start_of(stop) if stop < len(left.encoding) else len(left.text)
        return left.encoding.ids[left.first : stop], self._window(left.text[start:] + new)

    def _candidates(self, left: _Window, right: _Window, expected: list[Any]) -> Iterator[_Window]:
        """Yield `right`, and then a window that begins in step with the tokens of `left`.

        In a run such as "aaaa" or of digits, all tokens depend on where it begins.
        """
        yield right
        before = left.index_at(len(left.text) - _OVERLAP) - 1
        start = left.start_of(before) if before >= 0 else 0
        for shifted in range(start, max(0, start - _SHIFTS), -1):
            overlap = left.text[shifted:]
            if list(self._window(overlap).compared(len(overlap))[1:]) == expected:
                yield self._window(overlap + right.text[_OVERLAP:])
                return

    def _window(self, text: str) -> _Window:
        return _Window(text, self._tokenizer.encodings([text])[0])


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
    return is_cache_current(
        has_counts=_read_counts(folder) is not None,
        characters=lambda: tokenizer.decode(np.flatnonzero(_histogram(tokens, tokenizer)).tolist()),
    )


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
    encoder = _PieceEncoder(tokenizer)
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
