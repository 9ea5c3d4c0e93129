"""The folders of runs over SSH, as earlier releases wrote them."""

from pathlib import Path
from typing import Any


def open_record(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of any version of hosts.json as those of the present one."""
    if fields["version"] == 1:
        fields = fields | {
            "version": 2,
            "workers": max(fields["indices"]) + 1,
            "was_stopped": fields["is_fetched"],  # that release always took the current code
            "has_model_here": fields["is_fetched"],
        }
    if fields["version"] in (2, 3, 4):  # later ones add fields that have defaults
        fields = fields | {"version": 5}
    return fields


def keys_in_run_folder(folder: Path) -> list[Path]:
    """Return the private keys that lie beside a hosts.json of version 4 or earlier."""
    patterns = ("certs", "coordinator.json", "site-[0-9]*.json")
    return [path for pattern in patterns for path in folder.glob(pattern)]
