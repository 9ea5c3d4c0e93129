"""The choice of the working folder's files that are copied to the hosts."""

import os
import subprocess
import tempfile
from pathlib import Path

from gossamer.launch.ssh.host.folders import ROOT
from gossamer.notices import notify
from gossamer.utils.files import is_launched_folder
from gossamer.utils.units import format_bytes

LARGE_BYTES = 500 * 10**6
_SKIPPED = (".git", ".ssh", "__pycache__", ROOT)
# The files by which a folder is a Python environment, a run, or has a run's keys.
_MARKERS = ("pyvenv.cfg", "conda-meta", "prepared-run.txt", "certs/ca-key.pem")


def files_to_copy(root: Path, words: list[str]) -> list[str]:
    """Return files and empty folders; warn if they are large, or lack one that `words` name."""
    sizes = _sizes_in(root)
    total = sum(sizes.values())
    if total > LARGE_BYTES:
        largest = max(sizes, key=sizes.__getitem__)
        text = f"copying {format_bytes(total)} from {root} to each host"
        notify("large_copy", f"{text}; the largest file is {largest}. .gitignore omits files")
    for word in words:
        _warn_if_left_out(root, word, sizes)
    return sorted(sizes)


def _sizes_in(root: Path) -> dict[str, int]:
    """Return the bytes of all that is copied, by name."""
    sizes = {}
    ignored = {root / "runs"} | _ignored_in(root)
    folders = [root]
    while folders:
        folder = folders.pop()
        if folder != root and (folder / ".git").exists():  # a submodule has its own rules
            ignored |= _ignored_in(folder)
        for path in sorted(folder.iterdir()):
            if path.name in _SKIPPED or path in ignored:
                continue
            if path.is_symlink():
                _warn_if_leaving(root, path)
            elif not os.access(path, os.R_OK):
                notify("file_not_copied", f"{path} is not copied, as you may not read it")
                continue
            if _is_leaf(path):
                sizes[str(path.relative_to(root))] = path.lstat().st_size
            elif path.is_dir() and not _is_run_or_environment(path):
                folders.append(path)
    return sizes


def _is_leaf(path: Path) -> bool:
    """Return whether a path is a link, a file or an empty folder."""
    if path.is_symlink() or path.is_file():
        return True
    return path.is_dir() and not any(path.iterdir())


def _is_run_or_environment(folder: Path) -> bool:
    return is_launched_folder(folder) or any((folder / name).exists() for name in _MARKERS)


def _warn_if_leaving(root: Path, link: Path) -> None:
    """Warn of a link that leads out of the hosts' copy."""
    target = os.path.normpath(link.parent.relative_to(root) / link.readlink())
    if target.split("/")[0] in ("", ".."):
        notify("link_copied", f"{link} is a link, so each host needs {link.readlink()}")


def _warn_if_left_out(root: Path, word: str, copied: dict[str, int]) -> None:
    """Warn if a word of the command names a file that is not copied."""
    name = os.path.normpath(word.rpartition("=")[2])
    if name.startswith("/") or not os.path.isfile(root / name):  # noqa: PTH113  (for a long word)
        return
    if not any(str(path) in copied for path in (name, *Path(name).parents)):
        text = f"{name} is not copied, as it is ignored or outside {root}"
        notify("file_not_copied", f"{text}; if the hosts need it, give its path there")


def _ignored_in(folder: Path) -> set[Path]:
    """Return the paths that Git ignores, also in a folder that is no repository."""

    def git(*words: str) -> subprocess.CompletedProcess[bytes]:
        return subprocess.run(["git", *words], cwd=folder, capture_output=True, check=False)

    listing = ("ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--directory")
    done = git(*listing)
    is_ignored_by_outer_repository = done.stdout == b"./\0"
    if done.returncode != 0 or is_ignored_by_outer_repository:
        with tempfile.TemporaryDirectory() as empty:
            git("init", "--bare", empty)
            done = git(f"--git-dir={empty}", "--work-tree=.", *listing)
    return {folder / os.fsdecode(name) for name in done.stdout.split(b"\0") if name}
