"""The private parts of other libraries: checked access, and the releases that are known to fit.

A library may rename a private attribute in any release. A plain assignment would then create an
attribute that nothing reads, and the run would continue with wrong data or wrong steps.
"""

import platform
import re
import sys
from types import ModuleType
from typing import Any

from gossamer.errors import ConfigError
from gossamer.notices import notify_once

# By module: the oldest release that is allowed, and the newest that was tested.
RELEASES = {
    "accelerate": ("1.0", "1.16"),
    "deepspeed": ("0.18.4", "0.20.4"),
    "lightning": ("2.5", "2.6"),  # 2.4 lacks `reset_restart_stage`
    "pytorch_lightning": ("2.5", "2.6"),
    "transformers": ("4.50", "5.27"),
}


def get_private(owner: object, name: str) -> Any:
    """Return the private attribute `name` of another library's object, class or module.

    Raises:
        ConfigError: the attribute does not exist in the installed release of the library.
    """
    if not hasattr(owner, name):
        subject = owner if isinstance(owner, type | ModuleType) else type(owner)
        raise ConfigError(
            f"Gossamer needs {subject.__name__}.{name}, which does not exist in "
            f"{_releases_behind(subject)}. Upgrade Gossamer, or install a release that "
            f"docs/reference/what-works.md lists as tested"
        )
    return getattr(owner, name)


def set_private(owner: object, name: str, value: object) -> None:
    """Set another library's private attribute; raise as `get_private` does if it has gone."""
    get_private(owner, name)
    setattr(owner, name, value)


def _releases_behind(subject: type | ModuleType) -> str:
    """Return the names and versions of the libraries that define a module, or a class's bases."""
    if isinstance(subject, ModuleType):
        modules = [subject.__name__]
    else:
        modules = [base.__module__ for base in subject.__mro__]
    releases = [
        f"{package} {version}"
        for package in dict.fromkeys(module.partition(".")[0] for module in modules)
        if (version := getattr(sys.modules.get(package), "__version__", None))
    ]
    return " with ".join(releases) or f"{modules[0]} on Python {platform.python_version()}"


def check_versions(*modules: str) -> None:
    """Raise `ConfigError` if one of these is imported and too old; warn of a new major release."""
    for module in modules:
        oldest, newest = RELEASES[module]
        version = str(getattr(sys.modules.get(module), "__version__", ""))
        package, numbers = module.replace("_", "-"), _numbers(version)
        if numbers and numbers < _numbers(oldest):
            raise ConfigError(
                f"{package} {version} is too old to join a run; "
                f'run `pip install "{package}>={oldest}"`'
            )
        if numbers[:1] > _numbers(newest)[:1]:
            text = f"{package} {version} is untested; if the run fails, install {newest}"
            notify_once("untested_version", text)


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)[:3]]
