"""The recognition of credentials among the files that a launcher would send to its hosts.

No list has all tools' files. So in the working folder the ways in which people and tools keep a
secret count too: a hidden name, and a mode that shuts others out. Data is judged only by what is
certain, as an example that is left out would change the training. A file there that probably has
the user's token is left to the user's decision.
"""

import os
import re
import stat
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

_BYTES_MAX = 2**15  # of a file that is read; keys and tokens are small, and models are not
_NOTEBOOK_BYTES_MAX = 2**26  # its pictures make it large, and its cells often log in
_OF_OTHERS = stat.S_IRGRP | stat.S_IROTH
_LOGINS = re.compile(
    r"\.env(\..*)?|.*\.env|\.envrc|[._]netrc|\.git-credentials|\.(npm|pypi)rc|\.pgpass|\.s3cfg"
    r"|\.boto|\.(aws|azure|docker|git|gnupg|kaggle|kube|ssh)|kaggle\.json|rclone\.conf|kubeconfig"
    r"|.*\.(p12|pfx|jks|kdbx)"
)
_KEY = rb"-----BEGIN [A-Z ]*PRIVATE KEY( BLOCK)?-----(\s|\\n)+\w|PuTTY-User-Key-File-\d"
_KEY_FILE = re.compile(rb'\s*(\{.*"private_key":\s*")?(' + _KEY + rb")", re.DOTALL)
_TELLING_NAME = re.compile(
    r"(.*[._-])?(token|secrets?|credentials?|creds|passwords?|(api|access)[_-]?keys?)"
    r"(\.(txt|json|ya?ml|toml|ini|cfg|conf|csv|sh))?",
    re.IGNORECASE,
)
_TELLING_FOLDER = re.compile(r"secrets?|credentials?|creds", re.IGNORECASE)
# A token of Hugging Face, GitHub, GitLab, OpenAI or Anthropic; an access key of AWS.
_TOKEN = re.compile(
    rb"\b(hf_[A-Za-z0-9]{30}|gh[opsu]_\w{30}|github_pat_\w{30}|glpat-[\w-]{20}"
    rb"|sk-[\w-]{40}|AKIA[A-Z0-9]{16})"
)
_SECRET = re.compile(_KEY + b"|" + _TOKEN.pattern)
_LOOKALIKE = re.compile(rb".*EXAMPLE|sk(-[a-z0-9]*){4,}")  # from AWS's manual; words in a URL
_TABLES = (".jsonl", ".csv", ".tsv")
_CORPUS_FILES_LEAST = 20  # with one suffix

_SETTINGS_FILE = re.compile(r".*\.(json|ya?ml|toml|ini|cfg|conf|properties)")
# A setting with a password or a key, or a URL with a login; not a reference such as `${DB_PASS}`.
_SECRET_SETTING = re.compile(
    rb"""(?im)(^|[{,-])[ \t]*["']?([\w.-]*[._-])?"""
    rb"""(password|passwd|secret|(api|access|secret)[_-]?key)["']?[ \t]*[:=][ \t]*["']?"""
    rb"""(?!(null|none|true|false|\d{1,5})\b)[^\s"'$<{\[?~#]"""
    rb"""|://[^\s/:@]*:[^\s/@$<{]+@"""
)


def is_credential(path: Path) -> bool:
    """Return whether a file or folder is a known tool's login, or a private key."""
    return bool(_LOGINS.fullmatch(path.name) or _KEY_FILE.match(_small_content(path)))


def with_tokens(data: Sequence[Path]) -> list[Path]:
    """Return the small files that hold a known token, and are not evidently examples.

    Texts and code may quote tokens. So a table, or one of many files of its type, counts only if
    it is named like a secret.
    """
    counts = Counter(path.suffix for path in data if path.is_file())

    def has_token(path: Path) -> bool:
        is_example = path.suffix in _TABLES or counts[path.suffix] >= _CORPUS_FILES_LEAST
        if is_example and not _TELLING_NAME.fullmatch(path.name):
            return False
        return not all(map(_LOOKALIKE.fullmatch, _TOKEN.findall(_small_content(path))))

    return list(filter(has_token, data))


def may_be_credential(path: Path, root: Path) -> bool:
    """Return whether a file or folder in the working folder `root` shows any sign of a secret."""
    content = _small_content(path)
    if _LOGINS.fullmatch(path.name) or _SECRET.search(content):
        return True
    if path.suffix == ".ipynb" and _SECRET.search(_small_content(path, _NOTEBOOK_BYTES_MAX)):
        return True
    if _SETTINGS_FILE.fullmatch(path.name) and _SECRET_SETTING.search(content):
        return True
    if not content:
        return False
    # Under a strict umask all files are private, which then tells nothing.
    is_private = root.stat().st_mode & _OF_OTHERS and not path.stat().st_mode & _OF_OTHERS
    folders = () if path.suffix == ".py" else path.relative_to(root).parent.parts
    is_among_secrets = any(map(_TELLING_FOLDER.fullmatch, folders))
    return bool(is_private or is_among_secrets or _TELLING_NAME.fullmatch(path.name))


def _small_content(path: Path, bytes_max: int = _BYTES_MAX) -> bytes:
    """Return the content of a small text file; empty for anything else."""
    is_small = path.is_file() and path.stat().st_size <= bytes_max
    content = path.read_bytes() if is_small and os.access(path, os.R_OK) else b""
    return b"" if b"\0" in content else content
