"""The file `metrics.jsonl` of a run or a process: one event a line, with its version and kind."""

import json
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from gossamer.core.files.atomic import SCHEMA_VERSION, to_json, write_atomically
from gossamer.errors import CheckpointError, UnknownVersion

METRICS = "metrics.jsonl"


class MetricsFile:
    """The events in a folder. A last line that a kill has torn counts as not written."""

    def __init__(self, folder: Path) -> None:
        self.path = folder / METRICS

    def read(self, skips: Callable[[int, bytes], bool] | None = None) -> Iterator[dict[str, Any]]:
        """Yield the events. Raises `CheckpointError` for a damaged line, and `UnknownVersion`.

        Args:
            skips: says from a line's number and text that it need not be parsed.
        """
        for number, line in enumerate(self.lines(), start=1):
            if not line.strip() or (skips is not None and skips(number, line)):
                continue
            try:
                event = json.loads(line.decode(errors="replace"))
            except ValueError:
                event = None
            check_version(self.path, event)
            if not isinstance(event, dict) or "kind" not in event:
                raise CheckpointError(
                    f"{str(self.path)!r} is damaged: line {number} is not an event; remove that "
                    f"line to read the rest"
                )
            yield event

    def lines(self) -> Iterator[bytes]:
        """Yield the complete lines, unparsed."""
        if self.path.is_file():
            with self.path.open("rb") as file:
                yield from (line for line in file if line.endswith(b"\n"))

    def prepare(self) -> None:
        """Create the file, or remove its torn line, so that events can be appended."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with self.path.open("ab") as file:
            file.truncate(sum(map(len, self.lines())))

    def append(self, kind: str, fields: Mapping[str, Any]) -> None:
        """Append an event, whole or not at all. Raises `OSError` where the disk is full."""
        line = to_json({"schema_version": SCHEMA_VERSION, "kind": kind, **fields}) + "\n"
        size = None
        try:
            with self.path.open("ab") as file:
                size = file.tell()
                file.write(line.encode())
        except OSError:
            if size is not None:  # the disk may have taken a part of the line
                with suppress(OSError):
                    os.truncate(self.path, size)
            raise

    def replace(self, events: Iterable[Mapping[str, Any]]) -> None:
        """Replace the content by events that `read` has returned."""
        write_atomically(self.path, "".join(to_json(event) + "\n" for event in events))


def check_version(path: Path, content: object) -> None:
    """Raise `UnknownVersion` for a JSON object that a release with another layout has written."""
    if isinstance(content, dict) and content.get("schema_version") not in (None, SCHEMA_VERSION):
        raise UnknownVersion.of(path, content["schema_version"], [SCHEMA_VERSION])
