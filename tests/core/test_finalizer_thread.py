"""A temporary file can be collected at any moment."""

import os
from concurrent.futures import thread
from pathlib import Path

import pytest

from gossamer.cluster.checkpoints.tensor_file import CLOSES, TemporaryTensors


def test_a_file_that_is_collected_within_an_executors_submit_is_closed(tmp_path: Path) -> None:
    aside = TemporaryTensors(tmp_path, ())
    handle = aside._handle
    with thread._global_shutdown_lock:  # which every `submit` holds
        del aside
    CLOSES.wait()
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(handle)
