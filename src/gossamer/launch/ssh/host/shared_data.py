"""The data of --data on a host, which a project's runs share.

Each version of a path has a folder, PROJECT/data/PATH'S KEY/VERSION, so new data changes nothing
under a run. A site's copy of the code has a link to it.
"""

import os
from pathlib import Path

from gossamer.launch.ssh.host.folders import CODE, USES, is_inside, link, project_of, use

_EARLIER_MAX = 4


def make_room(folder: Path, version: str) -> list[str]:
    """Make a version's folder, given relative to the project's; return earlier ones beside it."""
    own = project_of(folder) / version
    own.mkdir(parents=True, exist_ok=True)
    earlier = [path for path in own.parent.iterdir() if path != own]
    earlier.sort(key=os.path.getmtime, reverse=True)
    return [path.name for path in earlier[:_EARLIER_MAX]]


def link_all(folder: Path, targets: dict[str, str]) -> None:
    """Link names in a site's code to their files or folders, given relative to the project's."""
    for former in (folder / USES).glob("data-*"):
        former.unlink()
    for number, (name, target) in enumerate(targets.items()):
        data = project_of(folder) / target
        use(folder, f"data-{number}", data.parent)
        path = folder / CODE / name
        if not is_inside(path.parent, folder / CODE):
            raise OSError(f"--data {name}: a link leads {path.parent} out of the copy; remove it")
        if path.is_dir() and not path.is_symlink():
            _set_aside(path)
        link(path, data)


def _set_aside(folder: Path) -> None:
    """Free the name of a folder that was part of the code, and may hold outputs."""
    for parent, _, _ in os.walk(folder, topdown=False):
        if not any(Path(parent).iterdir()):
            Path(parent).rmdir()
    if folder.exists():
        folder.rename(folder.with_name(f"{folder.name}.former"))
