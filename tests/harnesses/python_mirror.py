"""A folder from which uv installs a Python, in place of the internet."""

import json
import platform
import tarfile
from pathlib import Path


def put_python_mirror(folder: Path, prefix: Path, version: str) -> str:
    """Pack the Python in `prefix`; return the value for uv's `python-downloads-json-url`."""
    archive = folder / f"cpython-{version}.tar.gz"
    if not archive.exists():
        with tarfile.open(archive, "w:gz", compresslevel=1) as packed:
            packed.add(prefix, "python")
    major, minor, patch = map(int, version.split("."))
    machine = platform.machine()
    download = {"name": "cpython", "major": major, "minor": minor, "patch": patch}
    download |= {"arch": {"family": machine, "variant": None}, "os": "linux", "libc": "gnu"}
    download |= {"prerelease": "", "url": archive.as_uri(), "sha256": None, "variant": None}
    listing = folder / "pythons.json"
    listing.write_text(json.dumps({f"cpython-{version}-linux-{machine}-gnu": download}))
    return str(listing)
