"""Over SSH, a model travels only if it is needed: to a new host, and home at the run's end."""

import json
import os
import random
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import save_file

from gossamer.cluster.model.best_record import BestRecord
from gossamer.cluster.model.results import adopt_revised
from gossamer.cluster.model.selection import select_newest
from gossamer.core.files.checkpoint_folders import seal
from gossamer.core.files.run_files import EMA_STEPS, REVISED_ELSEWHERE, round_name
from gossamer.launch.ssh.connection import transfer
from gossamer.launch.ssh.connection.login import ConnectionLost, shell_on
from gossamer.launch.ssh.connection.node import Node, nodes_of
from gossamer.launch.ssh.fetching.download import Copy, Download, billed
from gossamer.launch.ssh.fetching.models import fetch_model
from gossamer.launch.ssh.host import code_copy, file_lists
from gossamer.launch.ssh.host.folders import CODE
from gossamer.launch.ssh.host_list import parse_hosts
from gossamer.launch.ssh.record import HostsRecord
from gossamer.launch.ssh.starting.replacement import Replacements
from gossamer.report import bill
from gossamer.runtime.membership.protocol import STATE_COPY_BYTES, BestRound, BestVerdict
from harnesses.folder_hosts import FolderHosts
from harnesses.notices import Notices
from harnesses.ssh_hosts import put

pytestmark = [
    pytest.mark.extended,
    pytest.mark.processes,
    pytest.mark.skipif(not shutil.which("rsync"), reason="needs rsync"),
]

WITH_SYNCERS = {"method": {"fragmentation": "", "grace": ""}}


class Run:
    """A run that has ended on the hosts a and b, each with the rounds 3 to 5."""

    def __init__(self, root: Path, logins: ExitStack) -> None:
        self.root = root
        self._logins = logins
        put(self.folder("a", "coordinator"), {"run/coordinator.sqlite": "store"})
        for name in ("merge-000000040", "merge-000000041", "round-000005"):
            self.save(self.folder("a", "coordinator") / "run/syncer-000" / name)
        for host in "ab":
            put(self.worker(host), {"metrics.jsonl": host, ".updates-1/snapshot": ""})
            for number in (3, 4, 5):
                self.save(self.worker(host) / round_name(number))

    def folder(self, host: str, node: str) -> Path:
        return self.root / host / "gossamer-runs/project/run" / node

    def worker(self, host: str) -> Path:
        """Return the worker's folder on a or b, or on c and d, which replace them."""
        index = "abcd".index(host) % 2
        return self.folder(host, f"site-{index}") / f"run/worker-00{index}"

    def save(self, checkpoint: Path, tensor: str = "parameters", **label: Any) -> None:
        checkpoint.mkdir(parents=True, exist_ok=True)
        (checkpoint / "state.json").unlink(missing_ok=True)
        save_file({tensor: torch.ones(1)}, checkpoint / "worker.safetensors")
        seal(checkpoint, {"schema_version": 1, "settings": WITH_SYNCERS, **label})

    def nodes(self, hosts: str) -> list[Node]:
        record = HostsRecord(
            directory=self.root, hosts=parse_hosts(hosts), indices=[0, 1], remote="project/run"
        )
        nodes = [self._logins.enter_context(closing(node)) for node in nodes_of(record)]
        for node in nodes:
            node.connect()
        return nodes

    def move_to(self, hosts: str, *, with_code: bool = True) -> list[str]:
        """Replace hosts; return the checkpoints on the new ones, as HOST/PROCESS/NUMBER."""
        nodes = self.nodes(hosts)
        replacements = Replacements(self.nodes("a,b"), nodes, with_code=with_code)
        for node in filter(replacements.has_files_for, nodes):
            node.call(code_copy.prepare, "")
            replacements.copy_to(node, self.root)
        found = []
        for host in "cd":
            for label in sorted((self.root / host).rglob("state.json")):
                process = label.parents[1].name.partition("-")[0]
                found.append(f"{host}/{process}/{int(label.parent.name.partition('-')[2])}")
        return found


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Run]:
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    with closing(FolderHosts(tmp_path)), ExitStack() as logins:
        yield Run(tmp_path, logins)


def files_below(folder: Path) -> set[str]:
    return {str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()}


def tapped(run: Run, monkeypatch: pytest.MonkeyPatch, *, only_rsync: bool = False) -> Path:
    """Return a file that gets all that the hosts send in downloads."""
    wire = run.root / "wire"
    shell = transfer._remote_shell
    monkeypatch.setattr(transfer, "_remote_shell", lambda n: f"{{ {shell(n)}; }} | tee -a {wire}")
    if not only_rsync:
        tap = ["sh", "-c", f'"$@" | tee -a {wire}', "sh"]
        monkeypatch.setattr(
            "gossamer.launch.ssh.fetching.download.shell_on", lambda host: [*tap, *shell_on(host)]
        )
    return wire


def test_only_records_travel_if_another_host_has_the_newest_round(run: Run) -> None:
    for host in "ab":
        put(run.worker(host), {"model/model.safetensors": ""})
    put(run.folder("a", "coordinator"), {"run/delivered/worker-000/model/model.safetensors": ""})
    assert run.move_to("c,b") == []
    assert files_below(run.worker("c")) == {"metrics.jsonl"}
    assert files_below(run.folder("c", "coordinator") / "run") == {"coordinator.sqlite"}


def test_one_whole_checkpoint_travels_if_all_hosts_are_replaced(run: Run) -> None:
    run.save(run.worker("b") / round_name(6))
    run.save(run.worker("b") / round_name(7))
    put(run.worker("b"), {"round-000007/worker.safetensors": "torn"})
    assert run.move_to("c,d") == ["d/worker/6"]


def test_a_later_generation_travels_although_another_host_has_later_rounds(run: Run) -> None:
    run.save(run.worker("b") / round_name(4), generation=1)
    assert run.move_to("a,d") == ["d/worker/4"]


def test_a_syncer_takes_its_newest_merge_along_if_no_worker_is_as_far(run: Run) -> None:
    run.save(run.folder("a", "coordinator") / "run/syncer-000/round-000006")
    assert run.move_to("c,b") == ["c/syncer/41"]


def test_the_best_round_and_milestones_travel_unless_another_host_has_them(run: Run) -> None:
    best = BestRound(round=3, loss=1.0, workers=(1,))
    BestRecord(run_id=None, verdict=BestVerdict(generation=0, best=best)).write(run.worker("b"))
    run.save(run.worker("b") / round_name(1), milestone=True)
    run.save(run.worker("b") / round_name(4), milestone=True)
    assert run.move_to("a,d") == ["d/worker/1", "d/worker/3"]


@pytest.mark.parametrize(
    ("own", "travels"),
    [
        ("data", True),
        ("EMA", True),
        ("large state", True),
        ("state without a copy", True),
        ("state", False),
    ],
)
def test_the_newest_checkpoint_travels_for_what_only_its_site_has(
    run: Run, own: str, travels: bool
) -> None:
    newest = run.worker("b") / round_name(5)
    if "state" in own:
        size = 2 * STATE_COPY_BYTES if own == "large state" else 100
        save_file({"loader@0": torch.zeros(size, dtype=torch.uint8)}, newest / "user.safetensors")
        copied_round = 4 if own == "state without a copy" else 5
        copy = f"run/coordinator.sqlite.states/id/1/0-{copied_round}.safetensors"
        put(run.folder("a", "coordinator"), {copy: ""})
    tensor = f"kept.{EMA_STEPS}" if own == "EMA" else "parameters"
    run.save(newest, tensor, data_weights=[0.5, 0.5] if own == "data" else None)
    assert run.move_to("a,d") == (["d/worker/5"] if travels else [])


def test_a_programs_files_travel_but_of_a_trainers_checkpoints_only_the_best(run: Run) -> None:
    site = run.folder("b", "site-1")
    put(site / "code", {"train.py": ""})
    code_copy.expect(site, ["train.py"])
    put(site / "code", {"losses.csv": "", ".cache/model": ""})
    for step in (10, 20, 30):
        state = {"global_step": step, "best_model_checkpoint": f"out/checkpoint-{min(step, 20)}"}
        files = {"trainer_state.json": json.dumps(state), "weights": "", "optimizer.pt": ""}
        put(site / f"code/out/checkpoint-{step}", files)
    run.move_to("a,d", with_code=False)
    best = {"out/checkpoint-20/trainer_state.json", "out/checkpoint-20/weights"}
    assert files_below(run.folder("d", "site-1") / "code") == {"losses.csv", *best}


def test_a_new_host_with_the_same_home_keeps_all_files(run: Run) -> None:
    (run.root / "d").rmdir()
    (run.root / "d").symlink_to("b")
    run.move_to("a,d")
    assert len(list(run.worker("d").glob("round-*/state.json"))) == 3


def test_equal_tensors_come_home_once_in_any_file(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    generator = torch.Generator().manual_seed(0)
    weights = {f"layer{n}": torch.randn(1 << 16, generator=generator) for n in range(8)}
    almost = weights | {"layer3": weights["layer3"].clone()}
    almost["layer3"][5000] = 0
    first, second = (run.folder(host, f"site-{n}") / "code" for n, host in enumerate("ab"))
    put(first, {"out/notes": "small"})
    put(second, {"out/notes": "small"})
    save_file(weights, first / "model.safetensors")
    (first / "link.safetensors").hardlink_to(first / "model.safetensors")
    torch.save(weights, first / "out/model.pt")
    renamed = {f"module.{name}": tensor for name, tensor in almost.items()}
    save_file(renamed, second / "out/other.safetensors", {"format": "pt"})

    wire = tapped(run, monkeypatch)
    home = run.root / "home"
    home.mkdir()
    bill.begin(home, 2, began_s=0)
    bill.enter(home, "running", 2)
    bill.enter(home, "ended", 0)
    nodes = run.nodes("a,b")
    with billed(home, nodes) as download:
        for site, code in zip(nodes[1:], (first, second), strict=True):
            download.fetch(site, "code", home / site.name, sorted(files_below(code)))
    for name, code in (("site-0", first), ("site-1", second)):
        assert files_below(home / name) == files_below(code)
        for file in files_below(code):
            assert (home / name / file).read_bytes() == (code / file).read_bytes()
    distinct_bytes = 4 * 9 << 16
    assert wire.stat().st_size == pytest.approx(distinct_bytes, rel=0.02)
    assert bill.read(home).download_bytes == pytest.approx(distinct_bytes, rel=0.02)

    again = Download()
    again.fetch(nodes[1], "code", home / "site-0", sorted(files_below(first)))
    assert again.num_bytes == 0
    again.fetch(nodes[2], "code", home / "again", ["out/other.safetensors"])
    assert again.num_bytes == pytest.approx(4 << 16, rel=0.02)


@pytest.mark.parametrize("is_revised", [False, True])
@pytest.mark.parametrize("is_delivered", [False, True])
def test_a_fetch_after_the_programs_end_completes_the_early_one(
    run: Run, is_delivered: bool, is_revised: bool
) -> None:
    home = run.root / "home"
    coordinator = run.folder("a", "coordinator")
    stale = {"summary.json": '{"rounds_completed": 2}', "model/weights": "of an earlier end"}
    for folder in (home, coordinator / "run"):
        put(folder / "delivered/worker-000", stale)
        os.utime(folder / "delivered/worker-000/summary.json", (0, 0))
    put(coordinator, {"console.log": ""})
    worker = coordinator / "run/delivered/worker-000" if is_delivered else run.worker("a")
    put(worker, {"summary.json": '{"rounds_completed": 6}', "model/weights": "merged!"})
    put(worker, {"model/index": "not in the revised model"})
    nodes = run.nodes("a,b")
    fetch_model(home, Download(nodes), is_early=True)
    copy = home / ("delivered" if is_delivered else "") / "worker-000/model"
    assert (copy / "weights").read_text() == "merged!"
    assert select_newest(home).rounds != 6

    if is_revised:  # with the same size, and in the same second
        put(worker, {".revised/weights": "revised"})
        shutil.copystat(worker / "model/weights", worker / ".revised/weights")
        adopt_revised(worker, worker / ".revised")
    inode = (copy / "weights").stat().st_ino
    fetch_model(home, Download(nodes))
    selection = select_newest(home)
    assert (selection.rounds, selection.is_revised, selection.paths) == (6, is_revised, {0: copy})
    assert files_below(copy) == files_below(worker / "model")
    assert (copy / "weights").read_text() == ("revised" if is_revised else "merged!")
    assert is_revised or (copy / "weights").stat().st_ino == inode


@pytest.mark.parametrize("other", ["equal", "changed", "shorter", "missing", "stalled"])
def test_a_delivered_model_comes_from_all_hosts_that_have_it(
    run: Run, monkeypatch: pytest.MonkeyPatch, other: str
) -> None:
    weights = random.Random(0).randbytes(9_000_000)
    names = [f"worker-00{index}/model/weights" for index in range(2)]
    delivered = run.folder("a", "coordinator") / "run/delivered"
    for worker in (delivered / "worker-000", delivered / "worker-001", run.worker("b")):
        put(worker, {"summary.json": '{"rounds_completed": 6}', "model/config": ""})
    (delivered / names[0]).write_bytes(weights)
    (delivered / names[1]).hardlink_to(delivered / names[0])
    at_site = run.worker("b") / "model/weights"
    contents = {"equal": weights, "changed": weights[::-1], "shorter": weights[:1_500_000]}
    if other in contents:
        at_site.write_bytes(contents[other])

    wire = tapped(run, monkeypatch, only_rsync=True)
    shells = {host: shell_on(host) for host in "ab"}
    if other in ("equal", "stalled"):  # one host never sends a piece
        shells["b" if other == "stalled" else "a"] = ["sh", "-c", "while read line; do :; done"]
    monkeypatch.setattr("gossamer.launch.ssh.fetching.download.shell_on", shells.get)
    home = run.root / "home"
    home.mkdir()
    assert fetch_model(home, Download(run.nodes("a,b")))
    first, second = (home / "delivered" / name for name in names)
    assert first.read_bytes() == weights
    assert first.samefile(second)
    assert files_below(home / "delivered") == files_below(delivered)
    assert wire.stat().st_size < 100_000


def test_a_file_that_changes_during_its_download_arrives_as_it_is_then(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    there = run.folder("a", "site-0") / "run/weights"
    there.write_bytes(random.Random(0).randbytes(2_500_000))

    def rewrite_first(host: str) -> list[str]:
        there.write_bytes(random.Random(1).randbytes(2_400_000))
        return shell_on(host)

    monkeypatch.setattr("gossamer.launch.ssh.fetching.download.shell_on", rewrite_first)
    Download().fetch(run.nodes("a,b")[1], "run", run.root / "home", ["weights"])
    assert files_below(run.root / "home") == {"weights"}
    assert (run.root / "home/weights").read_bytes() == there.read_bytes()


def test_a_parallel_fetch_that_breaks_is_continued(run: Run) -> None:
    weights = random.Random(0).randbytes(9_000_000)
    for host, site in zip("ab", ("site-0", "site-1"), strict=True):
        (run.folder(host, site) / "run/weights").write_bytes(weights)
    _, first, second = run.nodes("a,b")
    copy = Copy(second, "run/weights")
    fetch = partial(Download().fetch, first, "run", run.root / "home", ["weights"], lambda _: copy)
    for host in "ab":
        (run.root / host / "hidden").touch()
    with pytest.raises(ConnectionLost):
        fetch()
    (run.root / "a/hidden").unlink()
    fetch()
    assert (run.root / "home/weights").read_bytes() == weights


@pytest.mark.parametrize(
    ("summary", "result", "code", "logins"),
    [
        ({}, "model/weights", "0", 1),
        ({REVISED_ELSEWHERE: True}, "model/weights", "0", 3),
        ({"failure": "it has diverged"}, "model/weights", "0", 3),
        ({}, "final.safetensors", "0", 3),  # a recipe's, which is one of several in a mean
        ({}, "model/weights", "130", 3),
    ],
)
def test_a_lost_host_is_waited_for_unless_another_has_the_final_model(
    run: Run,
    monkeypatch: pytest.MonkeyPatch,
    notices: Notices,
    *,
    summary: dict[str, Any],
    result: str,
    code: str,
    logins: int,
) -> None:
    monkeypatch.setattr("gossamer.launch.ssh.connection.node.RETRY_PAUSES_S", (0, 0, 0))
    label = json.dumps({"rounds_completed": 6} | summary)
    put(run.worker("b"), {"summary.json": label, result: "trained"})
    put(run.folder("b", "site-1"), {"exit": code, "run/site-1/worker-1.outcome": "finished"})
    download = Download(run.nodes("a,b"))
    (run.root / "a/hidden").touch()
    for lost in download.nodes[:2]:
        lost.close()
    home = run.root / "home"
    home.mkdir()
    assert fetch_model(home, download)
    assert (home / "worker-001" / result).read_text() == "trained"
    assert [each.host for each in download.nodes] == ["b"]
    assert notices.codes.count("connection_lost") == logins


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_download_is_billed_only_from_the_nodes_end(run: Run, has_ended: bool) -> None:
    nodes = run.nodes("a,b")
    ended_s = time.time() + (-1000 if has_ended else 1000)
    for node in nodes:
        folder = run.folder(node.host, node.name)
        put(folder, {"exit": "0", "console.log": "log"})
        for name in ("exit", "console.log"):
            os.utime(folder / name, (ended_s, ended_s))
    bill.begin(run.root, 2, began_s=0)
    bill.enter(run.root, "running", 2)
    with billed(run.root, nodes) as download:
        download.fetch(nodes[1], ".", run.root / "home", ["console.log"])
    bill.enter(run.root, "ended", 0)
    assert bill.read(run.root).download_bytes == 3
    assert (bill.read(run.root).download_s > 0) == has_ended


def test_checkpoints_are_saved_from_a_host_unless_the_user_drops_them(tmp_path: Path) -> None:
    names = "model.pt", "checkpoint-3/weights", "checkpoint-5/a", "checkpoint-5/trainer_state.json"
    for name in names:
        (path := tmp_path / CODE / "out" / name).parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    assert code_copy.outputs(tmp_path) == ["out/model.pt"]  # a run's end waits for these
    assert file_lists.user_file_digests(tmp_path).keys() == {f"{CODE}/out/{name}" for name in names}
    assert [*file_lists.user_file_digests(tmp_path, with_checkpoints=False)] == [
        f"{CODE}/out/model.pt"
    ]
