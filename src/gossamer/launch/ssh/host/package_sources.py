"""Where a host gets its packages from: what `gossamer send-packages` has sent, or pip's settings.

uv does not read those settings, with which providers and labs name their mirrors.
"""

import configparser
import os
from collections.abc import Mapping
from pathlib import Path

from gossamer.launch.ssh.host.folders import PACKAGES, TOOLS, root

_UV_NAMES = {
    "index-url": "UV_DEFAULT_INDEX",
    "extra-index-url": "UV_INDEX",
    "trusted-host": "UV_INSECURE_HOST",
    "cert": "SSL_CERT_FILE",
    "proxy": "ALL_PROXY",
}


def for_pip() -> dict[str, str]:
    """Return the variables that confine pip to the packages that were sent, if there are any."""
    sent = root() / TOOLS / PACKAGES
    return {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": sent.as_uri()} if sent.is_dir() else {}


def for_uv(variables: Mapping[str, str]) -> tuple[list[str], dict[str, str]]:
    """Return the options and the further variables with which uv looks where pip would.

    No address is an option: it may have a password, which `ps` would show.
    """
    settings = _settings_of_pip(variables)
    places = settings.get("find-links", "").split()
    links = {"UV_FIND_LINKS": ",".join(places)} if places else {}
    if settings.get("no-index", "").lower() in ("1", "true", "yes", "on"):
        return ["--no-index"], links
    named = {own: settings[name] for name, own in _UV_NAMES.items() if settings.get(name)}
    return [], links | {
        name: " ".join(v.split()) for name, v in named.items() if name not in variables
    }


def _settings_of_pip(variables: Mapping[str, str]) -> dict[str, str]:
    user = Path(variables.get("XDG_CONFIG_HOME") or Path.home() / ".config")
    files = ["/etc/xdg/pip/pip.conf", "/etc/pip.conf", str(Path.home() / ".pip/pip.conf")]
    files += [str(user / "pip/pip.conf"), variables.get("PIP_CONFIG_FILE", "")]
    parser = configparser.RawConfigParser(strict=False)
    try:
        parser.read([] if files[-1] == os.devnull else files, "utf-8")
    except (configparser.Error, UnicodeError) as error:
        raise OSError(f"its pip.conf is damaged: {error}") from None
    sections = filter(parser.has_section, ("global", "install"))
    pairs = [pair for section in sections for pair in parser.items(section)]
    pairs += [(name[4:], value) for name, value in variables.items() if name.startswith("PIP_")]
    return {name.lower().replace("_", "-"): value for name, value in pairs}
