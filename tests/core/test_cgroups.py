"""The limits of a process's own control group, in the layouts of schedulers and containers."""

from pathlib import Path

import pytest

from gossamer.core.process import cgroups
from gossamer.runtime.memory import free_host_bytes

# A limit of 1000 bytes. Of the 900 in use, 500 are cached files and 100 shared memory.
V2 = {
    "memory.max": "1000",
    "memory.current": "900",
    "memory.stat": "anon 300\nfile 600\nshmem 100\ninactive_file 200\nactive_file 300",
    "cpu.max": "150000 50000",
}
V1 = {
    "memory.limit_in_bytes": "1000",
    "memory.usage_in_bytes": "900",
    "memory.stat": "active_file 0\ntotal_cache 600\ntotal_inactive_file 200\ntotal_active_file 300",
    "cpu.cfs_quota_us": "150000",
    "cpu.cfs_period_us": "50000",
}
UNLIMITED = {
    "memory.max": "max",
    "cpu.max": "max 100000",
    "memory.limit_in_bytes": "9223372036854771712",
    "cpu.cfs_quota_us": "-1",
}


@pytest.fixture(autouse=True)
def process_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cgroups, "_PROCESS", tmp_path)


@pytest.mark.parametrize("files", [V1, V2], ids=["v1", "v2"])
@pytest.mark.parametrize(
    ("own", "mounted", "limited"),
    [
        pytest.param("/job/step", "/", "job/step", id="own group"),
        pytest.param("/job/step", "/", "job", id="ancestor"),
        pytest.param("/", "/", "", id="container with a namespace"),
        pytest.param("/docker/a:b/job", "/docker/a:b", "job", id="container without one"),
    ],
)
def test_the_limit_is_found_and_cached_files_are_free(
    files: dict[str, str], own: str, mounted: str, limited: str, tmp_path: Path
) -> None:
    line, kind = ("0:", "cgroup2") if files is V2 else ("4:cpu,memory", "cgroup")
    (tmp_path / "cgroup").write_text(f"{line}:{own}\n3:cpuset:/other\n")
    options = "rw" if files is V2 else "rw,cpu,memory"
    mount = f"40 36 0:36 {mounted} {tmp_path}/tree rw shared:9 - {kind} {kind} {options}"
    (tmp_path / "mountinfo").write_text(f"1 0 8:1 / / rw - ext4 /dev/sda rw\n{mount}\n")
    for group in ("", "job", "job/step"):
        folder = tmp_path / "tree" / group
        folder.mkdir()
        for name, text in files.items():
            (folder / name).write_text(text if group == limited else UNLIMITED.get(name, text))
    assert free_host_bytes() == 1000 - 900 + 500
    assert [cgroups.cores_within_quota(cores) for cores in (2, 64)] == [2, 3]


def test_a_system_without_control_groups_has_no_limit() -> None:
    assert cgroups.memory_left_bytes() is None
    assert cgroups.cores_within_quota(64) == 64
