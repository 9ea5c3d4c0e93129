"""Tokenizes a text of any length in bounded memory, with the tokens that it has as a whole.

A tokenizer needs over 100 bytes for each character of its input. So a long text goes to it in
windows, each of which begins with the end of the one before. Tokens near a window's edges may be
wrong. In the middle of the overlap both windows must have the same, and there the second takes
over. This assumes nothing about spaces, nor about how the tokenizer finds words.

Only a Unigram model breaks ties by what is thousands of characters away. In a word that long, it
may choose other, equally good tokens than for the whole.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from gossamer.tasks.data.corpus import Piece
from gossamer.tasks.data.tokenizer import Tokenizer

_PIECE = 1 << 16  # characters, like the following
_OVERLAP = 1 << 12
_MARGIN = _OVERLAP // 4  # at both ends of the overlap, where tokens are not compared
_SHIFTS = 64  # beginnings that are tried for a window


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


class PieceEncoder:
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
