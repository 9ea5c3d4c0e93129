"""Only `stored/` knows that there were other releases."""

import re
from pathlib import Path

import gossamer

PACKAGE = Path(gossamer.__file__).parent
RELEASE = re.compile(r"(?<![\d.])0\.[1-9]\d*\.0(?!\.?\d)|\bbegan_(with|before)\b|\bformer_rules\b")
OTHERS_RELEASES = {"torchtitan/releases.py"}


def test_no_file_outside_stored_names_a_release() -> None:
    files = {str(path.relative_to(PACKAGE)): path for path in PACKAGE.rglob("*.py")}
    found = [
        f"{name}:{number}: {line.strip()}"
        for name, path in sorted(files.items())
        if not name.startswith("stored/") and name not in OTHERS_RELEASES
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1)
        if RELEASE.search(line) and not line.startswith("__version__ = ")
    ]
    assert found == []
    assert RELEASE.search(files["stored/states.py"].read_text(encoding="utf-8"))


def test_each_checkpoint_is_written_in_the_one_version() -> None:
    writers = "cluster/checkpoints/checkpoint.py", "sim/checkpoint.py"
    text = "".join((PACKAGE / name).read_text(encoding="utf-8") for name in writers)
    assert re.findall(r'"schema_version"\W+(\w+)', text) == ["VERSION"] * len(writers)
