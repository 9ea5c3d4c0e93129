"""The releases of other libraries whose private parts Gossamer is known to fit."""

import re
import sys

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
