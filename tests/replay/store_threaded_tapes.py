"""Stores the tapes that release 0.3.0 writes for the cases of `threaded.py`, and their results."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
COMMIT = "4d306f81"
STORED = HERE.parent / "releases/stored" / COMMIT / "threaded_tapes.tar.gz"
RUN_ALL = """
import json, pathlib, pytest, threaded
threaded.cut_into_segments(pytest.MonkeyPatch())
for name, case in threaded.CASES.items():
    folder = pathlib.Path("runs", name)
    parameters = threaded.run_threaded(case.job(), folder)
    (folder / "parameters.json").write_text(json.dumps(parameters.tolist()))
"""

if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as work:
        export = ["git", "archive", COMMIT, "src", "tests/replay/taped.py"]
        archive = subprocess.check_output(export, cwd=HERE.parents[1])
        subprocess.run(["tar", "-x", "-C", work], input=archive, check=True)
        shutil.copy(HERE / "threaded.py", work)
        paths = {"PYTHONPATH": f"{work}/src:{work}/tests/replay"}
        subprocess.run(
            [sys.executable, "-c", RUN_ALL], cwd=work, env=os.environ | paths, check=True
        )
        subprocess.run(["tar", "-czf", STORED, "-C", work, "runs"], check=True)
