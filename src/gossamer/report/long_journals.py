"""The rounds that a report reads of long journals, so that its memory does not grow with the run.

A first pass chooses rounds without parsing the lines, and a second parses only those. All journals
are read at the same rounds and their totals are cumulative, so the fold of these rounds is exact.
"""

import math
import re
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from gossamer.core.files.metrics_file import MetricsFile
from gossamer.core.metrics import thinned

ROUNDS_MAX = 5000  # of a journal that is read whole
_NEWEST = 100  # points of a curve that all stay

_Point = tuple[int, float]  # the round, and its loss

_KIND = re.compile(rb'"kind": "(\w+)"')
_ROUND = re.compile(rb'"(?:round|merge|to_round)": (\d+)')
_WORKER = re.compile(rb'"worker": (\d+)')
_LOSS = re.compile(rb'"(?:train_loss|eval_loss|loss_sum|loss|l2)": (-?\d+(?:\.\d+)?(?:e[-+]\d+)?)')
_CURVES = (b"round", b"reported", b"merged", b"measure", b"held_out", b"disagreement")
_PERIODIC = (*_CURVES, b"activity", b"checkpoint")
_BREAKS = (b"start", b"started", b"joined", b"lost", b"rollback", b"stopped", b"failed", b"end")


class JournalReader:
    """Reads journals whole, except the long ones in `folders`.

    Of those it takes the newest rounds, the ones around a restart or rollback, and of each earlier
    stretch the last and that with the highest loss. Events that are not periodic all stay.
    """

    def __init__(self, folders: Iterable[Path] = ()) -> None:
        paths = {folder.resolve() for folder in folders}
        self._num_spans = max(16, min(256, 2048 // max(1, len(paths))))
        self._rounds: set[int] = set()
        self._scanned: dict[Path, int] = {}  # the number of lines of each long journal
        for path in paths:
            self._choose(path)

    def is_thinned(self, folder: Path) -> bool:
        """Return whether rounds of a journal are left out."""
        return folder.resolve() in self._scanned

    def read(self, folder: Path) -> list[dict[str, Any]]:
        """Return a journal's events. Raises as `MetricsFile.read` does."""
        num_scanned = self._scanned.get(folder.resolve(), 0)  # a running process has added more

        def skips(number: int, line: bytes) -> bool:
            if number > num_scanned or _found(_KIND, line) not in _PERIODIC:
                return False
            index = _found(_ROUND, line)
            return index is not None and int(index) not in self._rounds

        return list(MetricsFile(folder).read(skips))

    def _choose(self, folder: Path) -> None:
        curves: dict[object, list[_Point]] = defaultdict(list)
        unbroken: set[object] = set()  # the curves with a point since the last break
        is_long, num_lines = False, 0
        for line in MetricsFile(folder).lines():
            num_lines += 1
            kind = _found(_KIND, line)
            if kind in _BREAKS:
                self._rounds.update(points[-1][0] for points in curves.values())
                self._rounds.update(map(int, _ROUND.findall(line)))
                unbroken.clear()
            elif kind in _CURVES and (index := _found(_ROUND, line)):
                curve = kind if kind == b"round" else (kind, _found(_WORKER, line))
                if curve not in unbroken:
                    unbroken.add(curve)
                    self._rounds.update((int(index) - 1, int(index)))
                curves[curve].append((int(index), float(_found(_LOSS, line) or math.inf)))
                if len(curves[curve]) > ROUNDS_MAX:
                    curves[curve], is_long = self._thinned(curves[curve]), True
        for points in curves.values():
            self._rounds.update(at for at, _ in (self._thinned(points) if is_long else points))
        if is_long:
            self._scanned[folder] = num_lines

    def _thinned(self, points: list[_Point]) -> list[_Point]:
        old = points[:-_NEWEST]
        kept = thinned([index for index, _ in old], [[loss for _, loss in old]], self._num_spans)
        return [old[place] for place in kept] + points[-_NEWEST:]


def _found(pattern: re.Pattern[bytes], line: bytes) -> bytes | None:
    match = pattern.search(line)
    return None if match is None else match[1]
