"""The choice of the working folder's files that are copied to the hosts."""

import os
import subprocess
import tempfile
from pathlib import Path

from gossamer.launch.ssh.agent import ROOT
from gossamer.notices import notify
from gossamer.utils.files import is_launched_folder
from gossamer.utils.units import format_bytes

LARGE_BYTES = 500 * 10**6
_SKIPPED = (".git", ".ssh", "__pycache__", ROOT)
# The files by which a folder is a Python environment, a run, or has a run's keys.
_MARKERS = ("pyvenv.cfg", "conda-meta", "prepared-run.txt", "certs/ca-key.pem")


def files_to_copy(root: Path, words: list[str]) -> list[str]:
    """Return files and empty folders; warn if they are large, or lack one that `words` name."""
    sizes, ignored = {}, {root / "runs"}
    for parent, folders, files in os.walk(root):
        if parent == str(root) or ".git" in (*folders, *files):  # a submodule has its own rules
            ignored |= _ignored_in(Path(parent))
        paths = [Path(parent, name) for name in (*folders, *files) if name not in _SKIPPED]
        folders.clear()
        for path in set(paths) - ignored:
            target = path.is_symlink() and path.parent.relative_to(root) / path.readlink()
            if target and os.path.normpath(target).split("/")[0] in ("", ".."):  # leaves the copy
                notify("link_copied", f"{path} is a link, so each host needs {path.readlink()}")
            if not (path.is_symlink() or os.access(path, os.R_OK)):
                notify("file_not_copied", f"{path} is not copied, as you may not read it")
            elif path.is_symlink() or path.is_file() or (path.is_dir() and not any(path.iterdir())):
                sizes[str(path.relative_to(root))] = path.lstat().st_size
            elif not (is_launched_folder(path) or any((path / m).exists() for m in _MARKERS)):
                folders.append(path.name)
    if (total := sum(sizes.values())) > LARGE_BYTES:
        text = f"copying {format_bytes(total)} from {root} to each host; the largest file is "
        notify("large_copy", f"{text}{max(sizes, key=sizes.__getitem__)}. .gitignore omits files")
    for name in (os.path.normpath(word.rpartition("=")[2]) for word in words):
        is_local = not name.startswith("/") and os.path.isfile(root / name)  # noqa: PTH113
        if is_local and not any(str(path) in sizes for path in (name, *Path(name).parents)):
            text = f"{name} is not copied, as it is ignored or outside {root}"
            notify("file_not_copied", f"{text}; if the hosts need it, give its path there")
    return sorted(sizes)


def _ignored_in(folder: Path) -> set[Path]:
    """Return the paths that Git ignores, also in a folder that is no repository."""

    def git(*words: str) -> subprocess.CompletedProcess[bytes]:
        return subprocess.run(["git", *words], cwd=folder, capture_output=True, check=False)

    listing = ("ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--directory")
    done = git(*listing)
    if done.returncode or done.stdout == b"./\0":  # or an outer repository ignores all of it
        with tempfile.TemporaryDirectory() as empty:
            git("init", "--bare", empty)
            done = git(f"--git-dir={empty}", "--work-tree=.", *listing)
    return {folder / os.fsdecode(name) for name in done.stdout.split(b"\0")}
