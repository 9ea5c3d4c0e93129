"""Reads the rows of tables one by one: JSON, CSV, Parquet and Arrow.

Each reader yields a row with its place for messages, and raises `ValueError` for a faulty file.
Python's `json` and `csv` and pyarrow do the parsing. `datasets.load_dataset` is not used for files:
it reports each call to a server, writes a copy of the data, and guesses types, so that the texts
"NA" and "007" become nothing and 7.
"""

import csv
import io
import json
import re
from collections.abc import Iterator
from itertools import chain
from typing import IO, Any

from gossamer.core.checks import RECORD_LINES_MAX, RECORD_MAX, NestedTooDeeply
from gossamer.core.files.text_files import decode
from gossamer.errors import nearest
from gossamer.tasks.data.documents import RowReader, advice_for_columns, too_long
from gossamer.tasks.data.tokenizer import library

Rows = Iterator[tuple[dict[str, Any], str]]

_READ_CHARACTERS = 1 << 16
_LONG_CHARACTERS = 1 << 20
_BETWEEN_VALUES = re.compile(r"[ \t\r\n,\ufeff]*")  # joined files have a byte-order mark each
_LITERAL_MAX = 16  # characters of JSON that are invalid if cut off, such as "\ud83d\ude4"
_SEPARATORS = ",\t;|"
_NO_SEPARATOR = "\x1f"
_BATCH_ROWS = 1000
_BATCH_BYTES = 1 << 20


def _as_text(file: IO[bytes]) -> IO[str]:
    """Return a file's characters; `_check_utf8` finds the bytes that are none."""
    return io.TextIOWrapper(file, encoding="utf-8", errors="surrogateescape", newline="")


def _check_utf8(text: str, line: int) -> None:
    try:
        text.encode()
    except UnicodeEncodeError:
        decode(text.encode(errors="surrogateescape"), first_line=line)


def _columns_among(form: RowReader, names: list[str]) -> list[str]:
    """Return the columns to read, the main one first. Raises `ValueError` if there is none."""
    if not (read := form.columns(names)):
        advice = advice_for_columns(names) or f"set task.column: {nearest(form.column, names)}"
        raise ValueError(f"it has no column {form.column!r}; {advice}")
    return read


# -------------------------------------------------------------------------------------------- JSON


def json_rows(file: IO[bytes], form: RowReader) -> Rows:
    """Yield the objects of JSON Lines or of one array, with any indentation. A string is a row."""
    column, values = form.column, _JsonValues(_as_text(file))
    in_array = values.skip("[")
    while not (values.skip("]") if in_array else values.at_end()):
        if values.at_end():
            raise ValueError("it ends before its array does; the file is incomplete")
        where = f"line {values.line}"
        value = values.take(by_lines=not in_array)
        if not isinstance(value, dict | str):
            raise ValueError(f'{where} is not a JSON object; write each row as {{"{column}": ...}}')
        yield {column: value} if isinstance(value, str) else value, where
    if not values.at_end():
        raise ValueError(
            f"line {values.line} follows an array; a file is one array of objects, or has an "
            f"object in each line (`jq -c '.[]' FILE` makes that of several arrays)"
        )


class _JsonValues:
    """The JSON values of a file, one after the other, of which only one is in memory."""

    def __init__(self, file: IO[str]) -> None:
        self._file = file
        self._decoder = json.JSONDecoder(parse_constant=lambda _: None)  # pandas's NaN is null
        self._text = ""
        self._at = 0
        self.line = 1

    def at_end(self) -> bool:
        """Go to the next value, and return whether there is none."""
        while True:
            between = _BETWEEN_VALUES.match(self._text, self._at)
            assert between is not None
            self._go_to(between.end())
            if self._at < len(self._text):
                return False
            if not self._read_more():
                return True

    def skip(self, bracket: str) -> bool:
        """Pass a bracket if it is next, and return whether it was."""
        found = not self.at_end() and self._text[self._at] == bracket
        self._at += found
        return found

    def take(self, *, by_lines: bool) -> Any:
        """Return the next value; `by_lines`: no other follows in its line, if it is long."""
        while True:
            try:
                value, end = self._decoder.raw_decode(self._text, self._at)
            except RecursionError:
                raise ValueError(f"line {self.line}: {NestedTooDeeply()}") from None
            except json.JSONDecodeError as error:
                near_end = error.pos > len(self._text) - _LITERAL_MAX
                cut_off = near_end or error.msg.startswith("Unterminated")
                line = self.line + self._text.count("\n", self._at, error.pos)
                fault = f"line {line} is not valid JSON ({error.msg}); fix or remove that row"
            else:
                self._go_to(end)
                if end > len(self._text) // 2:  # do not hold a long record twice
                    self._text, self._at = self._text[end:], 0
                return value
            if len(self._text) - self._at >= RECORD_MAX:
                raise too_long(f"line {self.line}")
            # Parsed, the beginning of a record beyond the limit could take gigabytes.
            whole_line = by_lines and len(self._text) - self._at > _LONG_CHARACTERS
            if not (cut_off and self._read_more(whole_line=whole_line)):
                raise ValueError(fault)

    def _go_to(self, position: int) -> None:
        self.line += self._text.count("\n", self._at, position)
        self._at = position

    def _read_more(self, *, whole_line: bool = False) -> bool:
        """Double what is held, so that a long value is seldom parsed; False at the end."""
        parts = [self._text[self._at :]]
        self._text, self._at = "", 0
        held = len(parts[0])
        line = self.line + parts[0].count("\n")
        wanted = min(2 * held, RECORD_MAX)
        first_line = line
        while part := self._file.read(min(_READ_CHARACTERS, RECORD_MAX - held)):
            _check_utf8(part, line)
            line += part.count("\n")
            parts.append(part)
            held += len(part)
            if whole_line and line == first_line:
                if held >= RECORD_MAX:
                    raise too_long(f"line {self.line}")
            elif held >= wanted or (whole_line and first_line == self.line):
                break
        self._text = "".join(parts)
        return len(parts) > 1


# --------------------------------------------------------------------------------------------- CSV


def csv_rows(file: IO[bytes], form: RowReader) -> Rows:
    """Yield the rows of a table with a header. Every value is a text, also "NA" and "007"."""
    csv.field_size_limit(max(csv.field_size_limit(), RECORD_MAX))
    column, lines = form.column, _Lines(_as_text(file))
    try:
        filled = (line for line in lines if line.strip(f'{_SEPARATORS}" \r\n'))
        first = next(filled, "")
        separators = _SEPARATORS
        if declared := re.fullmatch(r'"?sep=(.)"?\s*', first, re.IGNORECASE):  # Excel's
            separators, first = declared[1], next(filled, "")
        if not first:
            return
        reader = csv.reader(chain([first], lines), strict=True, **_dialect(first, separators, form))
        names = next(reader)
        if not (read := form.columns(names)):
            if advice := advice_for_columns(names):
                raise ValueError(f"it has no column {column!r}; {advice}")
            raise ValueError(
                f"its first row must name the columns, and {first.strip()[:80]!r} has no "
                f"{column!r}; set task.column to one of them, or make the header the first row"
            )
        if name := next((one for one in read if names.count(one) > 1), None):
            raise ValueError(f"it has several columns {name!r}; rename all but one")
        lines.begin_record()
        for values in reader:
            where = f"line {lines.first}"
            lines.begin_record()
            if not any(map(str.strip, values)):
                continue
            if len(values) != len(names):
                raise ValueError(
                    f"{where} has {len(values)} values, and the header {len(names)}; a text with "
                    f"separators or line breaks must be in quotes"
                )
            if values != names or len(names) == 1:  # files that were joined repeat the header
                yield dict(zip(names, values, strict=True)), where
    except csv.Error as error:
        raise ValueError(
            f"the row at line {lines.first} is not valid CSV ({error}); a text with a quotation "
            f'mark must be in quotes, with the mark doubled: "say ""yes"""'
        ) from None


def _dialect(header: str, separators: str, form: RowReader) -> dict[str, Any]:
    """Return the arguments of `csv.reader` with which the header has the column."""
    names = {
        one: next(csv.reader([header], delimiter=one, skipinitialspace=True)) for one in separators
    }
    best = max(names, key=lambda one: (form.knows(names[one]), len(names[one])))
    if len(names[best]) == 1:  # a comma in the only column is part of the text
        return {"delimiter": _NO_SEPARATOR}
    return {"delimiter": best, "skipinitialspace": header.count(f"{best} ") == len(names[best]) - 1}


class _Lines:
    """The lines of a CSV file, which end with `ValueError` where a record is beyond the limits."""

    def __init__(self, file: IO[str]) -> None:
        self._file = file
        self._number = 0
        self.begin_record()

    def begin_record(self) -> None:
        """Note that the next line is the first of a record."""
        self.first = self._number + 1
        self._left = RECORD_MAX

    def __iter__(self) -> _Lines:
        return self

    def __next__(self) -> str:
        line = self._file.readline(self._left + 1)
        if not line:
            raise StopIteration
        self._number += 1
        self._left -= len(line)
        if self._left < 0:
            raise too_long(f"line {self.first}")
        if self._number - self.first >= RECORD_LINES_MAX:
            raise ValueError(
                f"line {self.first} begins a record of more than {RECORD_LINES_MAX:,} lines, "
                f"which is the limit; close its quotes, or divide it"
            )
        _check_utf8(line, self._number)
        return line.removeprefix("\ufeff") if self._number == self.first else line


# ------------------------------------------------------------------------------ Parquet and Arrow


def parquet_rows(file: IO[bytes], form: RowReader) -> Rows:
    """Yield the rows of a Parquet file, without the columns that are not needed."""
    table = library("pyarrow.parquet").ParquetFile(file, buffer_size=_BATCH_BYTES, pre_buffer=False)
    names = _columns_among(form, table.schema_arrow.names)
    done = 0
    for index in range(table.num_row_groups):
        group = table.metadata.row_group(index)
        chunks = (group.column(number) for number in range(group.num_columns))
        size = sum(
            chunk.total_uncompressed_size
            for chunk in chunks
            if f"{chunk.path_in_schema}.".startswith(f"{names[0]}.")
        )
        row_bytes = size // max(1, group.num_rows)
        if row_bytes > RECORD_MAX:  # known without unpacking it
            raise too_long(f"row {done + 1} or one after it")
        num_rows = max(1, min(_BATCH_ROWS, _BATCH_BYTES // (row_bytes + 1)))
        batches = table.iter_batches(num_rows, [index], columns=names, use_threads=False)
        yield from _rows_of(batches, done)
        done += group.num_rows


def arrow_rows(file: IO[bytes], form: RowReader) -> Rows:
    """Yield the rows of an Arrow stream, as `save_to_disk` writes it, or of a Feather file."""
    ipc = library("pyarrow.ipc")
    is_feather = file.read(6) == b"ARROW1"
    file.seek(0)
    table = ipc.open_file(file) if is_feather else ipc.open_stream(file)
    names = _columns_among(form, table.schema.names)
    batches = map(table.get_batch, range(table.num_record_batches)) if is_feather else table
    yield from _rows_of((batch.select(names) for batch in batches), 0)


def _rows_of(batches: Iterator[Any], done: int) -> Rows:
    for batch in batches:
        for start in range(0, len(batch), _BATCH_ROWS):
            for row in batch.slice(start, _BATCH_ROWS).to_pylist():
                done += 1
                yield row, f"row {done}"
