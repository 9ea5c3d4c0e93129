"""Reads the limits on memory and CPU time of this process's Linux control groups, v1 and v2.

Slurm and systemd put a process into a group far below the root, and often limit one of its
ancestors. The tightest limit on the way up counts.
"""

import os
from collections.abc import Iterator
from pathlib import Path

_PROCESS = Path("/proc/self")

# The files of the limit and the usage, and the keys of `memory.stat` that the kernel reclaims.
# Shared memory is in none of these, though it is part of "file" and "cache".
_MEMORY_V2 = ("memory.max", "memory.current", ("active_file", "inactive_file", "slab_reclaimable"))
_MEMORY_V1 = (
    "memory.limit_in_bytes",
    "memory.usage_in_bytes",
    ("total_active_file", "total_inactive_file"),
)


def memory_left_bytes() -> int | None:
    """Return the memory that is left below the limit, with cached files as free; None: no limit."""
    left = []
    for group in _groups("memory"):
        for limit_file, usage_file, reclaimable in (_MEMORY_V2, _MEMORY_V1):
            limit, used = read_number(group / limit_file), read_number(group / usage_file)
            if limit is not None and used is not None:
                cached = sum(read_number(group / "memory.stat", key) or 0 for key in reclaimable)
                left.append(max(0, limit - used + cached))
    return min(left, default=None)


def usable_cores() -> int:
    """Return the number of cores that this process may use, in a container those of its quota."""
    return cores_within_quota(visible_cores())


def granted_share_of_cores() -> float:
    """Return `usable_cores` without rounding, such as 0.5."""
    return min([visible_cores(), *_cpu_quotas()])


def visible_cores() -> int:
    """Return the number of cores that this process may run on, whatever its quota."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def cores_within_quota(cores: int) -> int:
    """Return how many of these cores the CPU quota keeps busy; at least one."""
    return min([cores, *(max(1, round(quota)) for quota in _cpu_quotas())])


def _cpu_quotas() -> Iterator[float]:
    for group in _groups("cpu"):
        files = ("cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us")  # v2 has both in the first
        words = [word for name in files for word in _text(group / name).split()]
        if len(words) == 2 and words[0].isdecimal():  # no limit is "max" in v2, and -1 in v1
            yield int(words[0]) / int(words[1])


def read_number(file: Path, key: str = "") -> int | None:
    """Return the first number of a system file, or that after `key`; None if there is none."""
    words = _text(file).split()
    try:
        return int(words[words.index(key) + 1 if key else 0])
    except ValueError, IndexError:
        return None


def _groups(controller: str) -> list[Path]:
    """Return the folders of this process's group for a controller, and of its visible ancestors."""
    own = {}  # by the type of file system
    for line in _text(_PROCESS / "cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            own["cgroup" if controllers else "cgroup2"] = Path(path)
    groups = []
    for line in _text(_PROCESS / "mountinfo").splitlines():
        mount, _, file_system = line.partition(" - ")
        kind, options = file_system.partition(" ")[0], file_system.rpartition(" ")[2]
        if kind in own and (kind == "cgroup2" or controller in options.split(",")):
            root, folder = mount.split()[3:5]  # a container mounts only its part of the tree
            if own[kind].is_relative_to(root):
                below = own[kind].relative_to(root)
                groups += [folder / part for part in (below, *below.parents)]
    return groups


def _text(file: Path) -> str:
    try:
        return file.read_text(encoding="utf-8", errors="replace")
    except OSError:  # another system, or the other version
        return ""
