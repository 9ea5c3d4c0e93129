"""Copies of a worker's files at a URL: for machines whose disk vanishes with them."""

import asyncio
import re
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from threading import Event
from traceback import format_exception
from typing import Any
from urllib.parse import urlsplit

import pytest
from fsspec import AbstractFileSystem, register_implementation
from fsspec.implementations.memory import MemoryFileSystem

import gossamer as gm
from gossamer.cluster.bucket import downloads, remote
from gossamer.cluster.bucket.home import Home
from gossamer.cluster.bucket.remote import UrlCopy
from gossamer.cluster.bucket.url_store import UrlStore
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.model.mirror import BucketMirror
from gossamer.comm import transfers
from gossamer.core.files.atomic import refuse_url
from gossamer.core.files.checkpoint_folders import complete, partial_of, read_sealed, seal
from gossamer.core.units import format_bytes
from gossamer.errors import CheckpointError, ConfigError, UnknownVersion
from gossamer.notices import notify
from gossamer.runtime.membership.lineage import Retention
from harnesses.checkpoints import save as save_rounds
from harnesses.joining import coordinator
from harnesses.notices import Notices
from harnesses.polling import wait_until
from harnesses.url_copies import copy_now, copy_of

# Trains alone for so many rounds more.
WORK = """
import sys, torch, gossamer as gm
address, url, rounds = sys.argv[1:]
model = torch.nn.Linear(2, 1)
with gm.join(address, method=gm.LocalSGD(inner_steps=2), model=model, folder=url) as run:
    first = run.steps_completed
    print(f"begins after {first} steps", flush=True)
    while run.steps_completed < first + 2 * int(rounds):
        run.step(1.0)
"""


def test_a_new_machine_goes_on_from_the_url(tmp_path: Path, warm_python: Path) -> None:
    """The coordinator's file is lost as well. Killed in whatever it does, with its disk."""
    log = tmp_path / "log.txt"
    there, method = tmp_path / "there", gm.LocalSGD(inner_steps=2)
    url = f"file://{there}"
    for name, rounds in (("first", 10**6), ("second", 3)):
        (tmp_path / name).mkdir()
        disk = tmp_path / f"disk of the {name}"
        with coordinator(tmp_path / name, method, workers=1, rounds=10**6) as address:
            disk.mkdir()
            with log.open("a") as file:
                command = [warm_python, "-c", WORK, address, url, str(rounds)]
                process = subprocess.Popen(command, cwd=disk, stdout=file)
            if name == "first":
                wait_until(lambda: max(complete(there / "worker-000"), default=0) >= 3)
                process.kill()
            process.wait()
    text = log.read_text()
    first, *_, last = map(int, re.findall(r"begins after (\d+) steps", text))
    assert first == 0 and last >= 6, text


Save = Callable[[int], None]


@pytest.fixture
def save(tmp_path: Path) -> Save:
    """Writes a checkpoint, as a worker does, and removes the one before the last."""

    def work(number: int, generation: int = 0) -> None:
        root = tmp_path / "here"
        folder = root / f"round-{number:06d}"
        aside = partial_of(folder)
        aside.mkdir(parents=True)
        (aside / "worker.safetensors").write_bytes(bytes([number]) * 100)
        seal(aside, {"generation": generation})
        aside.rename(folder)
        for old in list(complete(root).values())[:-2]:
            shutil.rmtree(old)

    return work


class Server(MemoryFileSystem):
    """A server whose connections can break, and whose errors quote the URL, as some packages do."""

    protocol = "server"
    is_down = False
    num_breaks = 0

    def __init__(self, url: str) -> None:
        super().__init__()
        self._url, self._breaks_before = url, self.num_breaks

    @staticmethod
    def _get_kwargs_from_urls(url: str) -> dict[str, str]:
        return {"url": url}

    @classmethod
    def _strip_protocol(cls, path: str) -> str:
        return urlsplit(path).path

    def _check(self) -> None:
        if self.is_down or self._breaks_before != self.num_breaks:
            raise ConnectionResetError(f"lost {self._url}")

    def ls(self, *arguments: Any, **options: Any) -> Any:
        self._check()
        return super().ls(*arguments, **options)

    def info(self, *arguments: Any, **options: Any) -> Any:
        self._check()
        return super().info(*arguments, **options)

    def put_file(self, *arguments: Any, **options: Any) -> Any:
        self._check()
        return super().put_file(*arguments, **options)

    exists = AbstractFileSystem.exists  # which hides errors


@pytest.fixture
def server() -> type[Server]:
    class Empty(Server):
        store, pseudo_dirs = {}, [""]

    register_implementation("server", Empty, clobber=True)
    return Empty


def test_the_newest_whole_checkpoint_comes_back(
    notices: Notices, tmp_path: Path, save: Save
) -> None:
    there = tmp_path / "there"
    url = f"file://{there}"
    for number in (3, 4, 5):
        save(number)
        (tmp_path / "here/summary.json").write_text(str(number))
        copy_now(copy_of(tmp_path / "here", url))
    assert list(complete(there)) == [4, 5] and (there / "summary.json").read_text() == "5"
    (there / "round-000005/worker.safetensors").write_bytes(b"torn")
    new = tmp_path / "new"
    copy_of(new, url).bring_back(is_needed=True)
    assert list(complete(new)) == [4]
    assert len(notices.problems) == 1 and "trying an older checkpoint" in notices.problems[0]
    assert [path.name for path in new.iterdir()] == ["round-000004"]


def test_a_damaged_checkpoint_is_replaced_by_its_copy(notices: Notices, tmp_path: Path) -> None:
    there = f"file://{tmp_path}/there"
    here = tmp_path / "here"
    save_rounds(here, 5)
    copy_now(copy_of(here, there))
    (here / "round-000005/worker.safetensors").write_bytes(b"torn")
    checkpoints = WorkerCheckpoints(here)
    copy_of(here, there).bring_back(is_needed=True, damaged=checkpoints.damaged())
    assert checkpoints.numbers() == (5,)
    assert len(notices.problems) == 1 and "damaged" in notices.problems[0]


@pytest.mark.parametrize(("every", "copied"), [(4, [1, 4, 7, 8, 10]), (0, [1, 7, 10])])
def test_only_planned_rounds_milestones_and_the_last_are_copied(
    tmp_path: Path, save: Save, every: int, copied: list[int]
) -> None:
    copy = copy_of(tmp_path / "here", f"file://{tmp_path}/there")
    copy.retention, copy.rate = Retention(None, milestone_every=7), 0.01
    for number in range(1, 11):
        save(number)
        copy.note_saved(number, every)
        copy.note_best()
        copy._thread.submit(int).result()
    asyncio.run(copy.settle())
    there = complete(tmp_path / "there")
    assert sorted(there) == copied
    assert copy.upload_s >= sum(path.stat().st_size for path in there[10].iterdir()) / 0.011


def test_a_slow_copy_has_the_best_round_that_its_record_names(
    tmp_path: Path, save: Save, monkeypatch: pytest.MonkeyPatch
) -> None:
    here, there = tmp_path / "here", tmp_path / "there"
    copy = copy_of(here, f"file://{there}")

    def make_best(number: int) -> None:
        save(number)
        save(number + 1)
        copy.retention = Retention(1, best=(number,))
        (here / "best.json").write_text(str(number))

    def train_on() -> None:
        for folder in complete(here).values():
            shutil.rmtree(folder)
        make_best(3)

    make_best(1)
    monkeypatch.setattr(copy, "_check_owner", train_on)
    copy_now(copy)
    assert sorted(complete(there)) == [1, 2] and (there / "best.json").read_text() == "1"


def test_the_last_copy_is_tried_again(
    notices: Notices, tmp_path: Path, save: Save, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It has the trained model, and the machine may vanish with its disk."""
    monkeypatch.setattr(remote, "LAST_PAUSES_S", (0.0, 0.0))
    there = tmp_path / "there"
    save(1)
    copy = copy_of(tmp_path / "here", f"file://{there}")
    put, faults = copy._store.put, [RuntimeError("busy"), RuntimeError("busy")]

    def fail_at_first(path: Path, name: str) -> None:
        if faults:
            raise faults.pop()
        put(path, name)

    monkeypatch.setattr(copy._store, "put", fail_at_first)
    copy_now(copy)
    assert list(complete(there)) == [1] and len(notices.problems) == 2


def test_a_url_that_fails_is_said_and_ends_nothing(
    notices: Notices,
    tmp_path: Path,
    save: Save,
    server: type[Server],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(remote, "LAST_PAUSES_S", ())
    (tmp_path / "file").touch()
    save(1)
    copy = copy_of(tmp_path / "here", f"file://{tmp_path}/file/below")
    copy_now(copy)
    assert len(notices.problems) == 1 and "the run continues" in notices.problems[0]
    gone = copy_of(tmp_path / "here", "server://host/run")
    server.is_down = True
    gone.bring_back(is_needed=False)
    assert len(notices.problems) == 2 and "cannot read server://host/run" in notices.problems[1]
    with pytest.raises(CheckpointError, match="start again from the beginning; try again, or"):
        gone.bring_back(is_needed=True)


def test_a_broken_connection_is_opened_again(
    notices: Notices,
    tmp_path: Path,
    save: Save,
    server: type[Server],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(remote, "LAST_PAUSES_S", ())
    copy = copy_of(tmp_path / "here", "server://host/run")
    save(1)
    server.num_breaks += 1
    copy_now(copy)
    assert "/run/round-000001/state.json" in server.store and notices.problems == []


def test_a_copy_that_failed_half_way_is_completed(
    tmp_path: Path, save: Save, monkeypatch: pytest.MonkeyPatch
) -> None:
    there, sent = tmp_path / "there", list[str]()
    copy = copy_of(tmp_path / "here", f"file://{there}")
    put = copy._store.put

    def fail_second(path: Path, name: str) -> None:
        sent.append(path.name)
        if len(sent) == 2:
            raise ConnectionResetError
        put(path, name)

    monkeypatch.setattr(copy._store, "put", fail_second)
    save(1)
    copy_now(copy)
    assert sent == ["worker.safetensors", "state.json", "state.json"]
    assert read_sealed(there / "round-000001") == {"generation": 0}


def test_a_checkpoint_of_an_unknown_version_stays_at_the_url(
    notices: Notices, tmp_path: Path, save: Save, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(remote, "LAST_PAUSES_S", ())
    there = tmp_path / "there"
    state = there / "round-000001/state.json"
    state.parent.mkdir(parents=True)
    state.write_text('{"schema_version": 99}')
    copy = copy_of(tmp_path / "here", f"file://{there}")
    with pytest.raises(UnknownVersion):
        copy.bring_back(is_needed=False)
    save(1)
    copy_now(copy)
    assert state.read_text() == '{"schema_version": 99}' and "has schema 99" in notices.problems[0]


@pytest.mark.parametrize(
    "url",
    [
        "server://me:hunter2@host/run",
        "server://me:hun@ter%2F2:x@host:22/run",
        "server://hunter2@host/run",
        "server://host/run?sp=r&sig=hunter2hunter2",
    ],
)
def test_secrets_in_a_url_are_not_printed_or_stored(
    notices: Notices,
    url: str,
    server: type[Server],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(remote, "LAST_PAUSES_S", ())
    home = Home.of(url).below("worker-000", run_id="0")
    assert urlsplit(home.url).path == "/run/worker-000"
    copy = UrlCopy(home, stem="round-")
    server.is_down = True
    with pytest.raises(CheckpointError) as unread:
        copy.bring_back(is_needed=True)
    copy_now(copy)
    with pytest.raises(ConfigError) as refused:
        refuse_url(Path(url))
    texts = [*notices.problems, repr(home), *format_exception(unread.value), str(refused.value)]
    assert "lost server://" in notices.problems[0] and not re.search("hun|ter[2%]", "".join(texts))


def test_s3_without_its_package_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    def missing(url: str, **options: Any) -> None:
        raise ImportError

    monkeypatch.setattr("fsspec.core.url_to_fs", missing)
    with pytest.raises(ConfigError, match=r"needs s3fs; install it with: .*pip install"):
        Home.of("s3://bucket/run")


def test_a_url_that_does_not_answer_is_told_of(
    notices: Notices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    found = Event()
    copy = copy_of(tmp_path / "here", f"file://{tmp_path}/there")
    monkeypatch.setattr(downloads, "WARN_EVERY_S", 0.01)
    monkeypatch.setattr(copy, "_fetch", lambda _: found.wait(20))

    def warn(code: str, text: str) -> None:
        notify(code, text)
        found.set()

    monkeypatch.setattr(downloads, "notify", warn)
    copy.bring_back(is_needed=True)
    assert "still reading file://" in notices.problems[0]


@pytest.mark.parametrize("way", ["newest", "older", "mirror"])
def test_a_long_download_states_its_purpose_size_and_time(
    notices: Notices, way: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    checkpoint = tmp_path / "there" / "round-000001"
    checkpoint.mkdir(parents=True)
    (checkpoint / "weights").write_bytes(bytes(4_000_000))
    seal(checkpoint, {"version": 1})
    get = UrlStore.get

    def slow_get(store: UrlStore, name: str, path: Path) -> None:
        get(store, name, path)
        if path.name == "weights":
            path.write_bytes(bytes(1_000_000))
            wait_until(lambda: any(map(progress.search, notices.texts("transfer_progress"))))
            get(store, name, path)

    monkeypatch.setattr(UrlStore, "get", slow_get)
    for name in ("QUIET_S", "_LOOK_EVERY_S", "_PAUSE_LEAST_S"):
        monkeypatch.setattr(transfers, name, 0.01)
    url = checkpoint.parent.as_uri()
    sizes = f"{format_bytes(1e6)} of {format_bytes(4e6)}"
    progress = re.compile(f"is fetching round-000001.* from {url}: {sizes}, about .* left")
    here = tmp_path / "here"
    if way == "newest":
        copy_of(here, url).bring_back(is_needed=True)
    elif way == "older":
        copy_of(here, url).fetch(checkpoint.name)
    else:
        BucketMirror(here, url).get(f"{checkpoint.name}/weights")
    assert (notices.codes[0], notices.codes[-1]) == ("transfer", "transfer_ended")
    assert not notices.problems
    assert (here / checkpoint.name / "weights").stat().st_size == 4_000_000


@pytest.mark.parametrize(
    ("url", "error"),
    [
        ("nowhere://x", "not known: nowhere"),
        ("s3://id:se/cret@bucket/run", r"'s3://id:\*\*\*@bucket/run'.*AWS_ACCESS_KEY_ID"),
        ("ftp://me:secret@127.0.0.1:1/x", r"'ftp://me:\*\*\*@127.0.0.1:1/x' cannot be"),
        ("ftp://127.0.0.1:1/x", "'ftp://127.0.0.1:1/x' cannot be written to: .*refused"),
    ],
)
def test_a_url_that_nothing_can_write_to_is_refused(url: str, error: str) -> None:
    with pytest.raises(ConfigError, match=error):
        Home.of(url)


def test_commands_that_need_a_folder_refuse_a_url() -> None:
    refuse_url(Path("runs/a:b/c"))
    with pytest.raises(ConfigError, match=r"'s3:/bucket/run': a folder of this machine is needed"):
        refuse_url(Path("s3://bucket/run"))


def test_a_url_has_a_folder_here() -> None:
    home = Home.of("memory://bucket/../my run/{run}")
    assert home.folder == Path("runs/memory/bucket/my-run/{run}")
    below = home.below("worker-000", run_id="0123456789")
    assert below.url == "memory://bucket/../my run/01234567/worker-000"
    assert below.folder == Path("runs/memory/bucket/my-run/01234567/worker-000")
    assert Home.of("runs/x") == (Path("runs/x"), None)
