"""The choice of the working folder's files that are copied to the hosts."""

import os
import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from gossamer.core.files.atomic import is_launched_folder
from gossamer.core.units import format_bytes
from gossamer.launch.ssh.host.code_copy import is_environment_or_cache
from gossamer.launch.ssh.host.folders import ROOT
from gossamer.launch.ssh.keys import prepared_file
from gossamer.launch.ssh.supplies.credentials import may_be_credential
from gossamer.launch.ssh.supplies.data_paths import value_in
from gossamer.notices import notify

LARGE_BYTES = 500 * 10**6
_SKIPPED = (".git", ".ssh", "__pycache__", ROOT)
# The files by which a folder is a Python environment, a run, or has a run's keys.
_MARKERS = ("pyvenv.cfg", "conda-meta", "prepared-run.txt", "certs/ca-key.pem")
_HARMLESS = (".gitignore", ".python-version")  # although they are hidden
_PACKAGE_TABLE = re.compile(r"^\[(project|build-system|tool\.poetry)\]", re.MULTILINE)


def files_to_copy(
    root: Path, words: Sequence[str], data: Sequence[str] = (), setup: str = ""
) -> list[str]:
    """Return files and empty folders; say if they are large, and what is left out.

    Args:
        words: those of the command, which may name files.
        data: the names of what is sent by --data instead.
        setup: the command of --setup, which may name files too.
    """
    named = [*words, *data, *(word.strip("'\";") for word in setup.split())]
    walk = _Walk(root, data, [root / os.path.normpath(value_in(word)) for word in named])
    total = sum(walk.sizes.values())
    if total > LARGE_BYTES:
        largest = max(walk.sizes, key=walk.sizes.__getitem__)
        text = f"copying {format_bytes(total)} from {root} to each host; the largest file is "
        notify("large_copy", f"{text}{largest}. .gitignore omits files, and --data shares them")
    _tell_left_out(root, words, [*walk.sizes, *data], walk.ignored)
    _tell_secrets(walk)
    return sorted(walk.sizes)


def import_roots(root: Path, files: list[str]) -> list[str]:
    """Return the folders from which Python imports the project's packages, wherever it starts.

    Those are the ones on this machine's own path, and that which an installation would put there.
    """
    with_code = {parent for name in files if name.endswith(".py") for parent in Path(name).parents}
    own_path = sys.path if sys.flags.safe_path else sys.path[1:]  # the first is the launcher's
    roots = [Path(os.path.relpath(Path(entry).resolve(), root.resolve())) for entry in own_path]
    if _declares_package(root):
        has_src_layout = Path("src") in with_code and "src/__init__.py" not in files
        roots.append(Path("src") if has_src_layout else Path())
    return [str(folder) for folder in dict.fromkeys(roots) if folder in with_code]


def _declares_package(root: Path) -> bool:
    pyproject = root / "pyproject.toml"  # may have only the settings of tools
    if pyproject.is_file() and _PACKAGE_TABLE.search(pyproject.read_text("utf-8", "replace")):
        return True
    return (root / "setup.py").is_file()


class _Walk:
    """One pass through the working folder.

    Attributes:
        sizes: the bytes of all that is copied, by name.
        ignored: what Git ignores and a program may need; a folder's name ends with a slash.
        secrets: what stays here as it may hold credentials, likewise.
        named_secrets: such files that are copied, as they are among the `named` paths.
    """

    def __init__(self, root: Path, data: Sequence[str], named: Sequence[Path]) -> None:
        self.sizes: dict[str, int] = {}
        self.ignored: list[str] = []
        self.secrets: list[str] = []
        self.named_secrets: list[str] = []
        self._root = root
        self._named = named
        self._data = [root / name for name in data]
        self._ignored_by_git = _ignored_in(root)
        self._committed = _committed_in(root)
        self._enter(root)

    def _enter(self, folder: Path) -> None:
        if folder != self._root and (folder / ".git").exists():  # a submodule has its own rules
            self._ignored_by_git |= _ignored_in(folder)
            self._committed |= _committed_in(folder)
        for path in sorted(folder.iterdir()):
            if not self._is_skipped(path):
                self._visit(path)

    def _is_skipped(self, path: Path) -> bool:
        if path.name in _SKIPPED or path == self._root / "runs" or path in self._data:
            return True
        if path.is_symlink():  # on the way to data, the hosts have a folder in its place
            return any(path in data.parents for data in self._data)
        return os.access(path, os.X_OK) and path.is_dir() and _is_run_or_environment(path)

    def _visit(self, path: Path) -> None:
        name = str(path.relative_to(self._root))
        if path in self._ignored_by_git:
            self._note_ignored(path, name)
        elif path.is_symlink():
            _warn_if_leaving(self._root, path)
            self.sizes[name] = 0
        elif not os.access(path, os.R_OK):
            notify("file_not_copied", f"{path} is not copied, as you may not read it")
        elif self._is_secret(path) and not any(n.is_relative_to(path) for n in self._named):
            self.secrets.append(f"{name}/" if path.is_dir() else name)
        elif path.is_file():
            self.sizes[name] = path.stat().st_size
            if may_be_credential(path, self._root):
                self.named_secrets.append(name)
        elif _has_entries(path):
            self._enter(path)
        elif path.is_dir():
            self.sizes[name] = 0

    def _is_secret(self, path: Path) -> bool:
        """Return whether a path may hold credentials, as all may in an unnamed secret folder."""
        is_beside_named = path.parent not in (self._root, *self._named)
        if is_beside_named and self._is_secret(path.parent):
            return True
        is_hidden = path.name.startswith(".") and path.name not in _HARMLESS
        is_marker = path.is_file() and not path.stat().st_size  # such as .project-root
        if is_hidden and not is_marker and path not in self._committed:
            return True
        return may_be_credential(path, self._root)

    def _note_ignored(self, path: Path, name: str) -> None:
        if any(path in data.parents for data in self._data):
            for child in sorted(path.iterdir()):
                if not self._is_skipped(child):
                    self._note_ignored(child, f"{name}/{child.name}")
        elif _has_entries(path) and not is_environment_or_cache(path):
            self.ignored.append(f"{name}/")
        elif may_be_credential(path, self._root):
            self.secrets.append(name)
        elif path.is_file() and not path.name.startswith("."):
            self.ignored.append(name)


def _has_entries(path: Path) -> bool:
    return path.is_dir() and (not os.access(path, os.R_OK) or any(path.iterdir()))


def _is_run_or_environment(folder: Path) -> bool:
    is_run = is_launched_folder(folder) or prepared_file(folder) is not None
    return is_run or any((folder / name).exists() for name in _MARKERS)


def _warn_if_leaving(root: Path, link: Path) -> None:
    """Warn of a link that leads out of the hosts' copy."""
    target = os.path.normpath(link.parent.relative_to(root) / link.readlink())
    if target.split("/")[0] in ("", ".."):
        notify("link_copied", f"{link} is a link, so each host needs {link.readlink()}")


def _tell_left_out(root: Path, words: Sequence[str], sent: list[str], ignored: list[str]) -> None:
    """Warn of what the command names and the hosts would lack; mention what else Git ignores."""
    sent_paths = {Path(name) for name in sent}
    sent_folders = {parent for path in sent_paths for parent in path.parents}
    untold = list(ignored)
    for name in dict.fromkeys(os.path.normpath(value_in(word)) for word in words):
        path = Path(name)
        is_here = os.path.exists(root / name)  # noqa: PTH110  (`Path` raises for a long word)
        if name == "." or path.is_absolute() or not is_here:
            continue
        inside = [other for other in ignored if Path(other).is_relative_to(path)]
        untold = [other for other in untold if not Path(other).is_relative_to(path)]
        advice = f"if the hosts need that, add --data {shlex.quote(name)}"
        if path in sent_folders and inside:
            problem = f"{name} is copied without {_some_of(inside)}, which Git ignores"
            notify("file_not_copied", f"{problem}; {advice}")
        elif path not in sent_folders and sent_paths.isdisjoint([path, *path.parents]):
            problem = f"{name} is not copied, as it is ignored or outside {root}"
            notify("file_not_copied", f"{problem}; {advice}")
    if untold:
        text = f"not copied, as Git ignores it: {_by_folder(untold)}; --data PATH sends a path"
        notify("files_ignored", text, severity="info")


def _tell_secrets(walk: _Walk) -> None:
    if walk.secrets:
        text = f"not copied, as it is hidden or may hold credentials: {', '.join(walk.secrets)}"
        notify("secrets_kept", f"{text}; --data PATH sends a path, and --env NAME a variable")
    if walk.named_secrets:
        text = "copied, as the command names it, although it may hold credentials"
        notify("secrets_sent", f"{text}: {', '.join(walk.named_secrets)}", severity="info")


def _some_of(names: list[str]) -> str:
    return names[0] if len(names) == 1 else f"{names[0]} and {len(names) - 1} more"


def _by_folder(names: list[str]) -> str:
    """Return a list that names each folder at the top, and some of the files there."""
    groups: dict[str, list[str]] = {}
    for name in names:
        top, slash, _ = name.partition("/")
        groups.setdefault(top if slash else "", []).append(name)
    return ", ".join(map(_some_of, groups.values()))


def _ignored_in(folder: Path) -> set[Path]:
    """Return the paths that Git ignores, also in a folder that is no repository."""
    listing = ("ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--directory")
    done = _git(folder, *listing)
    is_ignored_by_outer_repository = done.stdout == b"./\0"
    if done.returncode != 0 or is_ignored_by_outer_repository:
        with tempfile.TemporaryDirectory() as empty:
            _git(folder, "init", "--bare", empty)
            done = _git(folder, f"--git-dir={empty}", "--work-tree=.", *listing)
    return _paths_in(folder, done.stdout)


def _committed_in(folder: Path) -> set[Path]:
    """Return the files that Git tracks, and their folders; none outside a repository."""
    files = _paths_in(folder, _git(folder, "ls-files", "-z").stdout)
    return files.union(*(file.parents for file in files))


def _git(folder: Path, *words: str) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(["git", *words], cwd=folder, capture_output=True, check=False)


def _paths_in(folder: Path, listing: bytes) -> set[Path]:
    return {folder / os.fsdecode(name) for name in listing.split(b"\0") if name}
