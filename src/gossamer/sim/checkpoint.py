"""Checkpoints of a simulated run, taken without disturbing it.

Each worker is saved as it is at a round boundary, each syncer as it is after a merge, and each at
its own instant. Where all workers pass the same boundary, the transfers of earlier rounds that were
still on the network then or later are saved as well, because they take their share of the links
from what comes after. Nobody waits for these payloads (a message of a round that its receiver has
completed is refused), so their bytes need not be kept.

In a run with syncers, each worker has its own rounds. There a checkpoint begins with one worker,
and the others follow at their next boundaries. It has the letters that were under way then, and
those that a process has sent between this beginning and its own instant; see `sim.network.letters`
(the snapshot algorithm of Lai and Yang, 1987).

A resumed run begins when the first was saved. Each process continues at its own instant, and until
then its letters are sent for it. The measurements (`sim.boundaries`) are restored as they were when
the last was saved, and pause until then, because all earlier ones are in the checkpoint. A resumed
run equals the uninterrupted one bit for bit, trace included.

A checkpoint is dropped where a process ends, returns or is evicted meanwhile; the next one counts.

Layout of a checkpoint folder `round-000012`: `worker-003.safetensors` for each worker, such files
of syncers, letters and measurements, and `state.json` with everything else. It is written under a
temporary name and renamed when complete. `state.json` has a checksum of each file and of itself
(`core.files.checkpoint_folders`).

`Snapshots` has the checkpoints that are being written, and the one that a resumed run continues
from. Nothing waits for a checkpoint, so checkpoints do not change a run. In a run with syncers,
one checkpoint is written at a time, and each syncer is saved after its next merge.
"""

import dataclasses
import json
import shutil
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from safetensors import SafetensorError
from safetensors.torch import save_file
from torch import Tensor

from gossamer.comm.context import MethodState
from gossamer.comm.ledger import LedgerEntry
from gossamer.comm.state import (
    PROGRESS,
    below,
    moments_of,
    progress_of,
    state_scalars,
    state_tensors,
    tensors_by_name,
    with_tensors,
)
from gossamer.comm.traffic import Tag
from gossamer.core.files.checkpoint_folders import (
    STATE,
    appear,
    check_versions,
    complete,
    newest_whole,
    read_sealed,
    remove,
    seal,
)
from gossamer.core.files.run_files import round_name
from gossamer.core.files.stored_tensors import StoredTensors
from gossamer.core.fingerprint import first_difference
from gossamer.errors import CheckpointError, ConfigError
from gossamer.events import Checkpoint
from gossamer.runtime.identity.description import check_model
from gossamer.runtime.membership import persistence as stored
from gossamer.sim.network.flow import Flow
from gossamer.sim.network.messages import flow_from_json, flow_to_json, of_earlier_round
from gossamer.sim.run_state import Absence, Lifetime, RunState
from gossamer.stored.checkpoints import VERSION, VERSIONS, is_unsealed, tell_of_rules
from gossamer.stored.simulations import open_simulation, open_stats, open_tensors
from gossamer.stored.states import open_state
from gossamer.training.devices import to_host

KEPT = 2  # newest checkpoints that stay on disk

Content = tuple[dict[str, Any], dict[str, Tensor]]  # plain values, and tensors by name


def folder_of(root: Path, round_index: int) -> Path:
    """Return where the checkpoint after `round_index` completed rounds lies."""
    return root / round_name(round_index)


@dataclass
class CheckpointWriter:
    """Collects one checkpoint while processes come to the points where they can be saved.

    Args:
        round_index: round of the worker with which the checkpoint began.
        begun: the state of the run at that time.
        here: peer ids with a live process; each is saved when it reaches such a point.
    """

    round_index: int
    folder: Path
    begun_ns: int
    begun: dict[str, Any]
    here: set[int]
    processes: dict[int, dict[str, Any]] = field(default_factory=dict)
    ledger: list[LedgerEntry] = field(default_factory=list)

    @classmethod
    def begin(cls, run: RunState, round_index: int) -> CheckpointWriter:
        """Begin a checkpoint: the first worker is at the boundary."""
        root = run.settings.checkpoint_dir
        if root is None:
            raise ConfigError("a checkpoint is wanted, and there is no folder for it")
        check_versions(complete(root).values(), VERSIONS)  # this one replaces or removes them
        folder = folder_of(root, round_index)
        temporary = folder.with_name(f".{folder.name}.partial")
        remove(temporary)
        temporary.mkdir(parents=True)
        run.messages.start_log(round_index)
        flying = [
            {"flow": flow_to_json(flow), "snapshot": flow.snapshot()}
            for flow in run.network.active_flows()
            if of_earlier_round(flow.tag, round_index) and not run.syncers
        ]
        if run.syncers:
            run.letters.begin_snapshot()
        begun = {
            "members": stored.dump(run.membership, with_leases=True),
            "next_look": run.next_look,
            "finished": sorted(run.finished),
            "num_joins": run.num_joins,
            "lost": list(run.lost),
            "flying": flying,
            "link_rates": run.letters.saved_rates(),
        }
        live_syncers = [p for p in run.syncers if p not in run.syncer_absences]
        here = {*run.in_method, *run.waiting, *live_syncers}
        writer = cls(round_index, folder, run.loop.time_ns(), begun, here)
        for peer_id in range(len(run.replicas)):
            if peer_id not in here:
                writer._save(run, peer_id, run.syncer_states.get(peer_id))
        for worker, state in run.waiting.items():  # they pass no further boundary
            writer.add(run, worker, state)
        return writer

    @property
    def _temporary(self) -> Path:
        return self.folder.with_name(f".{self.folder.name}.partial")

    def abandon(self, run: RunState) -> None:
        """Drop this checkpoint, as a process has ended or returned."""
        run.messages.take_log(self.round_index)
        run.letters.end_snapshot()
        shutil.rmtree(self._temporary, ignore_errors=True)  # gone already where the disk is full

    def _write(self, name: str, tensors: dict[str, Tensor]) -> None:
        path = self._temporary / f"{name}.safetensors"
        try:
            save_file(_unshared(tensors), path)
        except SafetensorError as error:  # a full disk, as the library says it
            shutil.rmtree(self._temporary, ignore_errors=True)
            raise OSError(f"cannot write {path}: {error}") from None

    def _save(self, run: RunState, peer_id: int, state: MethodState | None) -> None:
        replica = run.replicas[peer_id]
        is_syncer = peer_id in run.syncers
        named = {} if state is None else state_tensors(state)
        letters, payloads = run.letters.boxes[peer_id].content()
        tensors = {f"letters.{name}": payload for name, payload in payloads.items()}
        own, kept = run.disks[peer_id].content()
        tensors |= {f"disk.{name}": tensor for name, tensor in kept.items()}
        if is_syncer:  # its replica is as it was at the start
            tensors |= {f"state.{name}": tensor for name, tensor in named.items()}
        else:
            tensors |= tensors_by_name(replica, named) | moments_of(replica)
            anchored = run.anchored.get(peer_id)
            if state is not None:
                anchored = run.method.anchored(state, replica.layout, run.num_workers)
            if anchored:
                tensors |= anchored.tensors()
        self._write(_name_of(peer_id, is_syncer=is_syncer), tensors)
        absences = run.syncer_absences if is_syncer else run.absences
        absence = absences.get(peer_id)
        self.processes[peer_id] = {
            "syncer": is_syncer,
            "time_ns": run.loop.time_ns(),
            "state": None if state is None else state_scalars(state),
            "absence": None if absence is None else dataclasses.asdict(absence),
            "letters": letters,
            "disk": own,
            "stats": dataclasses.asdict(run.stats[peer_id]),
            "chain": run.trace.chain(peer_id),
            **progress_of(replica),
        }

    def add(self, run: RunState, peer_id: int, state: MethodState) -> None:
        """Save a worker as it passes its boundary, or a syncer after a merge."""
        self._save(run, peer_id, state)
        self.ledger += [e for e in run.ledger.entries() if e.sender == peer_id and e.kind != "join"]
        run.letters.mark_saved(peer_id)

    @property
    def is_complete(self) -> bool:
        """Return whether all processes are saved."""
        return self.here <= self.processes.keys()

    def commit(self, run: RunState, observed: Content) -> None:
        """Write the rest, as all processes are saved, and give the folder its name."""
        # Saved processes have added their own entries; the others have sent nothing since.
        rest = [
            entry
            for entry in run.ledger.entries()
            if entry.sender not in self.here or entry.kind == "join"
            if run.syncers or of_earlier_round(Tag(entry.kind, entry.round_index), self.round_index)
        ]
        letters, payloads = run.letters.end_snapshot()
        self._write("letters", payloads)
        observed_values, observed_tensors = observed
        self._write("observed", observed_tensors)
        weights = run.engine.data_weights
        weighting = {"data_weights": list(weights)} if weights else {}
        document = {
            "schema_version": VERSION,
            "header": json.loads(run.header),
            "model": run.model,
            **weighting,
            "round": self.round_index,
            "time_ns": self.begun_ns,
            "begun": self.begun,
            "places": {str(peer_id): saved for peer_id, saved in sorted(self.processes.items())},
            "letters": letters,
            "later": run.messages.take_log(self.round_index),
            "history": run.history,
            "observed": observed_values,
            "ledger": [list(entry) for entry in self.ledger + rest],
        }
        seal(self._temporary, document)
        appear(self._temporary, self.folder)
        _rotate(self.folder)
        run.emit("checkpoint", dict(Checkpoint(round=self.round_index, path=str(self.folder))))


def _unshared(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return tensors in host memory; only those that overlap, which safetensors refuses, copied."""
    found = {name: to_host(tensor.detach().contiguous()) for name, tensor in tensors.items()}
    end = 0
    for name, tensor in sorted(found.items(), key=lambda item: item[1].data_ptr()):
        if tensor.data_ptr() < end:
            found[name] = tensor.clone()
        else:
            end = tensor.data_ptr() + tensor.nbytes
    return found


def _name_of(peer_id: int, *, is_syncer: bool) -> str:
    role = "syncer" if is_syncer else "worker"
    return f"{role}-{peer_id:03d}"


def _rotate(newest: Path) -> None:
    """Remove old checkpoints. Later ones do not count, as the run will write them again."""
    saved = list(complete(newest.parent).values())
    up_to_newest = saved[: saved.index(newest) + 1]
    for old in up_to_newest[:-KEPT]:
        remove(old)


@dataclass(frozen=True)
class SavedProcess:
    """A worker or syncer as it was at its own instant, or when its process ended.

    Args:
        checkpoint: the whole checkpoint's document.
        tensors: by name, see `CheckpointWriter`.
        scalars: the scalar fields of the method's state; None: it has none here.
        letters: see `gossamer.runtime.messaging.letterbox.Letterbox.content`.
        disk: its own checkpoints, see `gossamer.sim.disks.Disk.content`.
        progress: see `gossamer.comm.state.progress_of`.
    """

    time_ns: int
    checkpoint: Mapping[str, Any] = field(repr=False)
    tensors: Mapping[str, Tensor]
    scalars: dict[str, Any] | None
    absence: Absence | None
    letters: dict[str, Any]
    disk: dict[str, Any]
    stats: Lifetime
    chain: str
    progress: dict[str, Any]

    def state(self, blank: MethodState) -> MethodState:
        """Return the method's state, of `blank`'s kind; `scalars` must not be None."""
        assert self.scalars is not None
        stored_tensors = below("state.", self.tensors)
        scalars, tensors = open_state(self.checkpoint, blank, self.scalars, stored_tensors)
        return with_tensors(type(blank), tensors, scalars)


@dataclass(frozen=True)
class Saved:
    """A loaded checkpoint."""

    round_index: int
    time_ns: int
    members: dict[str, Any]  # see `gossamer.runtime.membership.persistence`
    next_look: tuple[int, bool] | None  # see `RunState`
    processes: dict[int, SavedProcess]
    finished: list[int]
    num_joins: int
    history: list[dict[str, Any]]
    lost: list[dict[str, Any]]
    ledger: list[LedgerEntry]
    flying: list[dict[str, Any]]
    later: dict[str, list[dict[str, Any]]]
    letters: tuple[list[dict[str, Any]], dict[str, Tensor]]
    observed: Content
    link_rates: list[Any] = field(default_factory=list)

    @property
    def resuming(self) -> set[int]:
        """Return the peer ids whose processes continue in a resumed run."""
        saved = self.processes.items()
        return {p for p, one in saved if one.scalars is not None and one.absence is None}

    def restore_network(self, run: RunState) -> None:
        """Restore the old transfers, which take their share of the links until they end."""
        flows = [(flow_from_json(entry["flow"]), entry["snapshot"]) for entry in self.flying]
        run.network.restore([*flows, *run.letters.restore(*self.letters, run.loop.call_at_ns)])
        run.letters.restore_rates(self.link_rates)
        by_key = {_key(flow): flow for flow, _ in flows}
        for entry in self.later["started"]:
            flow = flow_from_json(entry["flow"])
            by_key[_key(flow)] = flow
            run.loop.call_at_ns(entry["time_ns"], run.network.start, flow)
        for entry in self.later["cancelled"]:
            cancelled = by_key.get(_key(flow_from_json(entry["flow"])))
            if cancelled is not None:
                run.loop.call_at_ns(entry["time_ns"], run.network.cancel, cancelled)


def _key(flow: Flow) -> tuple[int, int, Tag]:
    return (flow.src, flow.dst, flow.tag)


def load_checkpoint(path: Path, header: str, model: Mapping[str, Any] | None = None) -> Saved:
    """Read a checkpoint made with the same settings.

    Args:
        path: a checkpoint folder, or the folder that holds them (then the newest whole one).
        header: the present run's settings as JSON; any difference is a `ConfigError` naming it.
        model: the present model's description, which is compared likewise.

    Raises `ConfigError` or, for damaged files, `CheckpointError`.
    """
    folder = _folder_in(path)
    document = read_sealed(folder)
    if "header" not in document:
        raise CheckpointError(f"{folder} is not a checkpoint of a simulation")
    document = open_simulation(document, json.loads(header))
    difference = first_difference(_decisive(document["header"]), _decisive(json.loads(header)))
    if difference is not None:
        raise ConfigError(
            f"{folder} belongs to another configuration: {difference}; resume with the run's own"
        )
    check_model(document.get("model") or model, model or {}, str(folder))
    tell_of_rules(document)
    return Saved(
        **document["begun"],
        round_index=document["round"],
        time_ns=document["time_ns"],
        processes={int(p): _load_process(folder, document, p) for p in document["places"]},
        history=document["history"],
        ledger=[LedgerEntry(*entry) for entry in document["ledger"]],
        later=document["later"],
        letters=(document["letters"], _read(folder, document, "letters")),
        observed=(document["observed"], _read(folder, document, "observed")),
    )


def saved_history(path: Path) -> list[dict[str, Any]]:
    """Return the rounds, measurements and losses of workers that a checkpoint knows.

    Takes the same `path` as `load_checkpoint`, and raises the same errors.
    """
    return list(read_sealed(_folder_in(path)).get("history", ()))


def saved_method(path: Path) -> dict[str, Any]:
    """Return the settings of a checkpoint's method; see `saved_history`."""
    return dict(read_sealed(_folder_in(path)).get("header", {}).get("method", {}))


def _folder_in(path: Path) -> Path:
    check_versions([path], VERSIONS)
    folder = path if (path / STATE).is_file() else newest_whole(path, VERSIONS)
    if folder is None:
        raise ConfigError(
            f"no checkpoint in {path}; runs save one every `run.checkpoint_every` rounds"
        )
    return folder


def _decisive(header: dict[str, Any]) -> dict[str, Any]:
    """Return a header without what may change: where the run ends."""
    train = dict(header["train"])
    if train.get("tokens") is None:
        rounds = train.pop("rounds")
        if train["schedule"] == "cosine" and train["schedule_steps"] is None:
            train["schedule_steps"] = rounds * header["method"]["inner_steps"]
    return header | {"train": train}


def _read(folder: Path, document: dict[str, Any], name: str) -> dict[str, Tensor]:
    return {} if is_unsealed(document) else dict(StoredTensors(folder / f"{name}.safetensors"))


def _load_process(folder: Path, document: dict[str, Any], peer_id: str) -> SavedProcess:
    saved = document["places"][peer_id]
    name = _name_of(int(peer_id), is_syncer=saved["syncer"])
    tensors = StoredTensors(folder / f"{name}.safetensors")  # read when used
    absence = saved["absence"]
    return SavedProcess(
        time_ns=saved["time_ns"],
        checkpoint=document,
        tensors=open_tensors(document, saved, tensors),
        scalars=saved["state"],
        absence=None if absence is None else Absence(**absence),
        letters=saved["letters"],
        disk=saved["disk"],
        stats=Lifetime(**open_stats(saved["stats"])),
        chain=saved["chain"],
        progress={name: saved[name] for name in PROGRESS if name in saved},
    )


class Snapshots:
    """All checkpoints of a run that are open now.

    Args:
        can_be_saved: whether no worker is joining or leaving, so that a checkpoint may begin.
        observed: returns the state of the measurements (`sim.boundaries`).
        restore: restores that state, once all processes of a resumed run have continued.
        saved: the checkpoint of such a run.
    """

    def __init__(
        self,
        run: RunState,
        can_be_saved: Callable[[], bool],
        observed: Callable[[], Content],
        restore: Callable[[Content], None],
        saved: Saved | None,
    ) -> None:
        self._run = run
        self._can_be_saved = can_be_saved
        self._observed = observed
        self._restore = restore
        self._saved = saved
        self._absent = set(saved.resuming) if saved is not None else set()
        self._open: dict[int, CheckpointWriter] = {}

    @property
    def is_resuming(self) -> bool:
        """Return whether a process of a resumed run has yet to reach its saved instant."""
        return bool(self._absent)

    def resume(self, peer_id: int) -> None:
        """Restore the letters of a process that has reached its saved instant."""
        assert self._saved is not None
        saved = self._saved.processes[peer_id]
        self._run.letters.boxes[peer_id].refill(saved.letters, below("letters.", saved.tensors))
        self._absent.remove(peer_id)
        if not self._absent:
            self._restore(self._saved.observed)
            self._saved = None

    def pass_boundary(self, worker: int, state: MethodState, *, begins: bool) -> int | None:
        """Save a worker at its boundary, if an open checkpoint needs it; see `save`.

        `begins`: a checkpoint is to begin here, if one can.
        """
        index, run = state.rounds_completed, self._run
        is_taken = bool(run.syncers and self._open)
        if begins and not is_taken and not self.is_resuming and self._can_be_saved():
            self._open[index] = CheckpointWriter.begin(run, index)
        return self.save(worker, state)

    def save(self, peer_id: int, state: MethodState) -> int | None:
        """Add a process to the open checkpoint that needs it, if any.

        Returns the checkpoint's round if this completes it, else None.
        """
        run = self._run
        for index, writer in self._open.items():
            is_due = index == state.rounds_completed or bool(run.syncers)
            if is_due and peer_id in writer.here and peer_id not in writer.processes:
                writer.add(run, peer_id, state)
                if writer.is_complete:
                    del self._open[index]
                    writer.commit(run, self._observed())
                    return index
        return None

    def abandon(self) -> None:
        """Drop unfinished checkpoints, as a process has ended, returned or been evicted."""
        for writer in self._open.values():
            writer.abandon(self._run)
        self._open.clear()
