"""Turns among a machine's processes."""

import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from gossamer.comm.codec import kernels

HOLDER = """
from gossamer.comm.codec.kernels import in_turn
with in_turn("work", 1):
    print(flush=True)
    input()
"""


@pytest.mark.processes
@pytest.mark.parametrize("patience_s", [0, 600])
def test_a_block_waits_for_another_process_while_its_patience_lasts(
    patience_s: float, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", HOLDER], stdin=pipe, stdout=pipe) as holder:
        assert holder.stdout is not None
        holder.stdout.readline()
        pause = Mock(side_effect=lambda _: (holder.kill(), holder.wait()))
        monkeypatch.setattr(kernels, "Event", lambda: Mock(wait=pause))
        with kernels.in_turn("work", patience_s):
            has_waited = holder.poll() is not None
        holder.kill()
    assert has_waited == bool(patience_s)
