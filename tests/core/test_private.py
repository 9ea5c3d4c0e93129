"""Writes to other libraries' private attributes fail once the attribute has gone."""

import asyncio
import platform

import pytest
import torch

from gossamer.core.private import set_private
from gossamer.errors import ConfigError


class Loader(torch.utils.data.DataLoader):
    """A program's own subclass, for which the error must still name the library."""


def test_an_attribute_that_exists_is_set():
    loader = Loader([1])
    set_private(loader, "_iterator", "running")
    assert loader._iterator == "running"


@pytest.mark.parametrize(
    ("owner", "subject", "release"),
    [
        (Loader([1]), "Loader", f"torch {torch.__version__}"),
        (Loader, "Loader", f"torch {torch.__version__}"),
        (torch.utils.data, "torch.utils.data", f"torch {torch.__version__}"),
        (asyncio, "asyncio", f"asyncio on Python {platform.python_version()}"),
    ],
)
def test_an_attribute_that_has_gone_is_named_with_its_library(owner, subject, release):
    with pytest.raises(ConfigError) as refusal:
        set_private(owner, "_renamed", 1)
    assert f"{subject}._renamed, which does not exist in {release}. Upgrade" in str(refusal.value)
    assert not hasattr(owner, "_renamed")
