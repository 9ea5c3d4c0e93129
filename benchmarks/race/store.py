"""The race's stored measurements, to which missing ones are added.

Several commands may add to one file at a time. Delete the lines whose code you change.
"""

import json
import sys
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

RESULTS = Path(__file__).parents[1] / "results" / "race.jsonl"
LOSSES = "losses"
SIMULATIONS = "simulations"
TIMES = "times"
PARTS = (LOSSES, SIMULATIONS, TIMES)


class Missing(Exception):
    """A measurement is not stored, and is not made now."""


class RunFailed(Exception):
    """A run between real processes gave no usable result."""


@dataclass
class Store:
    """The measurements in a file.

    Attributes:
        parts: those of `PARTS` whose missing measurements are made.
        failed: the keys of runs that have failed; only the next command tries them again.
    """

    path: Path
    parts: Collection[str] = ()
    failed: list[dict[str, Any]] = field(default_factory=list)

    def get(self, part: str, key: dict[str, Any], measure: Callable[[], Any]) -> Any:
        """Return a stored result, or measure and store it; else raise `Missing`."""
        key = json.loads(json.dumps({"part": part, **key}))
        lines = self.path.read_text().splitlines() if self.path.exists() else []
        for row in map(json.loads, lines):
            if row["key"] == key:
                return row["result"]
        if part not in self.parts or key in self.failed:
            raise Missing
        print(f"measuring {json.dumps(key)}", file=sys.stderr, flush=True)
        try:
            result = measure()
        except RunFailed as failure:  # the other runs are still worth their hours
            print(failure, file=sys.stderr)
            self.failed.append(key)
            raise Missing from failure
        with self.path.open("a") as file:
            file.write(json.dumps({"key": key, "result": result}) + "\n")
        return result
