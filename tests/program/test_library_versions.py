"""The callbacks check their libraries' versions before they join."""

import re
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from gossamer.core.private import RELEASES, check_versions
from gossamer.errors import ConfigError
from gossamer.integrations import GossamerCallback, LightningCallback


@pytest.mark.parametrize(
    ("callback", "module", "version"),
    [(LightningCallback, "pytorch_lightning", "2.4.0"), (GossamerCallback, "transformers", "4.9")],
)
def test_an_old_release_is_refused_unless_the_program_is_alone(
    callback, module, version, monkeypatch
):
    library = SimpleNamespace(__version__=version, Callback=type("Callback", (), {}))
    monkeypatch.setitem(sys.modules, module, library)
    with pytest.raises(ConfigError, match=f"{version} is too old.*pip install"):
        callback(SimpleNamespace(is_alone=False))
    callback(SimpleNamespace(is_alone=True))


def test_only_a_new_major_release_gets_a_warning(monkeypatch, notices):
    for version in ("2.5.0.post0", "2.99.0", "99.0.0rc1"):
        monkeypatch.setitem(sys.modules, "lightning", SimpleNamespace(__version__=version))
        check_versions("lightning")
        assert bool(notices.codes) == version.startswith("99")


def test_the_package_has_the_same_lower_bounds():
    text = (Path(__file__).parents[2] / "pyproject.toml").read_text()
    bounds = dict(re.findall(r'"(\w+)>=([\d.]+)"', text.replace("-", "_")))
    assert all(bounds.get(name, oldest) == oldest for name, (oldest, _) in RELEASES.items())
