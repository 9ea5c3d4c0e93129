"""A command's last lines are its own."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.extended, pytest.mark.processes]


def test_nothing_follows_a_command_that_has_imported_the_compiler() -> None:
    """A CUDA build of PyTorch then imports Triton, which reports objects that outlive Python."""
    program = "import torch._dynamo; from gossamer.cli import main; main(['--version'])"
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    )
    assert done.stdout.startswith("gossamer ")
    assert done.stderr == ""
