"""Worker and coordinator processes for tests: held at named points, killed, stopped, asked.

`python programs.py SOCKET` imports everything once and then forks a process for each line that it
reads: `{"program": "worker", ...}`. Each process connects to the test's SOCKET and tells its events
there, one JSON object a line. A process that was told to hold at a point stands still there, until
the test writes a line to it or kills it: nothing has to be guessed with sleeps.

The points, each with a round (or null: the first time):

    training           in the middle of the inner steps
    send:KIND          before the first message of this kind is sent
    sending:KIND       all of a message is out but its checksum
    received:KIND      a message has come and is not yet used
    joined             a donor's state is there, and the worker has not begun
    writing            before a checkpoint's tensors are written
    saving             a checkpoint's tensors are written, and it is not complete
    naming             a checkpoint is complete, and has no name yet
    removing           a checkpoint has lost its name, and is not deleted
    finishing          the method has ended, and the results are not written
    storing            the coordinator is in the middle of its n-th write, n from 1

`python programs.py '{...}'` is one worker that prints its events.
"""

import asyncio
import gc
import itertools
import json
import os
import resource
import shutil
import signal
import socket
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

import gossamer as gm
import gossamer.cluster.checkpoints.checkpoint
import gossamer.cluster.coordinator.client
import gossamer.cluster.process.base
import gossamer.cluster.process.worker
from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.coordinator.server import serve
from gossamer.cluster.coordinator.store import Store
from gossamer.cluster.job import Job
from gossamer.cluster.net.certs import COORDINATOR, Credentials, worker_name
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.process.syncers.syncer import SyncerProcess
from gossamer.cluster.process.worker import WorkerProcess
from gossamer.cluster.settings import CoordinatorSettings
from gossamer.cluster.transport.pacing import RateLimiter
from gossamer.cluster.transport.sender import Sending
from gossamer.cluster.transport.wire import pack_trailer
from gossamer.comm.context import MethodState, Round, Tag
from gossamer.errors import GossamerError
from gossamer.methods import build_method
from gossamer.methods.decoupled_diloco import LearnerState, SyncerState
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.membership.protocol import Entry, ProgressReport
from gossamer.runtime.membership.spec import KEEPALIVE_S, SharedSettings
from gossamer.runtime.transfer.donor import digest
from gossamer.testing.namespaces import enter_namespace
from gossamer.training.replica import Replica
from gossamer.training.settings import Training

sys.path.append(str(Path(__file__).parents[1]))  # as a program it has only its own folder

from harnesses.damage import DAMAGES, damaging, faulty_from, first_attempt_of
from harnesses.toy_tasks import TinyMLP

gossamer.cluster.process.base.LONG_VECTOR = (
    1000  # so that arithmetic goes beside the network here too
)

Tell = Callable[[str, dict[str, Any]], None]
_lock = threading.Lock()


class Holds:
    """Where this process is to stand still."""

    def __init__(self, wanted: list[list[Any]], tell: Tell) -> None:
        self._wanted = {(point, round_index) for point, round_index in wanted}
        self._tell = tell
        self._released = threading.Semaphore(0)
        self.told = False

    def release(self) -> None:
        self.told = True
        self._released.release()

    def reach(self, point: str, round_index: int) -> None:
        """Stand still here, once, if that is wanted."""
        met = self._wanted & {(point, round_index), (point, None)}
        if met:
            self._wanted -= met
            self._tell("held", {"point": point, "round": round_index})
            self._released.acquire()


class HeldTask(TinyMLP):
    """The problem, which can be held or spoilt at a step."""

    def __init__(self, options: dict[str, Any], reach: Callable[[str, int], None]) -> None:
        super().__init__(num_hidden=options.get("hidden", 16))
        self._reach = reach
        self._inner_steps = options.get("hyperparameters", {}).get("inner_steps", 100)
        self._spoilt_step = options.get("nan_step", -1)

    def train_batch(self, worker: int, step: int) -> tuple[Tensor, Tensor]:
        if step % self._inner_steps == self._inner_steps // 2:
            self._reach("training", step // self._inner_steps)
        inputs, targets = super().train_batch(worker, step)
        if step == self._spoilt_step:
            targets = targets * float("nan")
        return inputs, targets


def hold_at(holds: Holds, mute: dict[str, int]) -> None:
    """Put the points into the library's own code.

    Messages with all of `mute`'s properties (fields of a tag, and the receiver) are never written.
    """
    put, recv, send = Sending._put, WorkerContext.recv, WorkerContext.send
    write_tensors = gossamer.cluster.checkpoints.checkpoint.write_tensors
    rename, rmtree = Path.rename, shutil.rmtree

    async def _put(self: Sending, call: Any, frame: bytes) -> None:
        told = {"receiver": self.header.receiver, **self.header.tag._asdict()}
        if mute and mute.items() <= told.items():
            await asyncio.Event().wait()
        num_bytes = self.header.num_bytes
        place: int = self.__dict__.get("place", -1)  # -1: the header is next
        is_last = place >= num_bytes or (self._writer.is_pushed and frame == pack_trailer(0))
        if is_last and (self.header.tag.kind != "join" or self.header.tag.part):
            holds.reach(f"sending:{self.header.tag.kind}", self.header.tag.round_index)
        self.__dict__["place"] = 0 if place < 0 else place + len(frame)
        await put(self, call, frame)

    def held_send(self: WorkerContext, dst: int, tag: Tag, *args: Any, **options: Any) -> Any:
        holds.reach(f"send:{tag.kind}", tag.round_index)
        return send(self, dst, tag, *args, **options)

    async def held_recv(self: WorkerContext, src: int, tag: Tag, **options: Any) -> Tensor:
        payload = await recv(self, src, tag, **options)
        holds.reach(f"received:{tag.kind}", tag.round_index)
        return payload

    def held_write(path: Path, tensors: Mapping[str, Tensor]) -> int:
        reach_with("writing", path.parent)
        checksum = write_tensors(path, tensors)
        reach_with("saving", path.parent)
        return checksum

    def reach_with(point: str, path: Path) -> None:
        if path.name.startswith((".round-", ".merge-")):
            holds.reach(point, int(path.name.split("-")[1].split(".")[0]))

    def held_rename(self: Path, target: Path) -> Path:
        reach_with("naming", self)
        return rename(self, target)

    def held_rmtree(path: Path, ignore_errors: bool = False, **more: Any) -> None:
        if isinstance(path, Path) and path.exists():  # the library's own calls have text
            reach_with("removing", path)
        rmtree(path, ignore_errors, **more)

    Path.rename = held_rename  # type: ignore[method-assign,assignment]
    shutil.rmtree = held_rmtree  # type: ignore[assignment]
    Sending._put = _put  # type: ignore[method-assign]
    WorkerContext.send = held_send  # type: ignore[method-assign]
    WorkerContext.recv = held_recv  # type: ignore[method-assign]
    gossamer.cluster.checkpoints.checkpoint.write_tensors = held_write


def hold_store(holds: Holds) -> None:
    """Put the point "storing" into the coordinator's store."""
    open_store, count = Store._open, itertools.count(1)

    def trace(statement: str) -> None:
        if statement == "COMMIT":
            holds.reach("storing", next(count))

    def _open(self: Store) -> None:
        open_store(self)
        self._db.set_trace_callback(trace)

    Store._open = _open  # type: ignore[method-assign]


def be_quiet(holds: Holds) -> None:
    """Report nothing to the coordinator until the test writes a line."""
    report = Client.report

    async def quiet_report(self: Client, standing: ProgressReport) -> bool:
        return await report(self, standing) if holds.told else False

    Client.report = quiet_report  # type: ignore[method-assign,assignment]


def return_after(count: int) -> None:
    """Let the method's loop end after so many rounds."""
    rounds = WorkerContext.rounds

    async def fewer(self: WorkerContext, state: MethodState) -> AsyncIterator[Round]:
        async for round_ in rounds(self, state):
            if round_.index == count:
                return
            yield round_

    WorkerContext.rounds = fewer  # type: ignore[method-assign]


def make_job(options: dict[str, Any], reach: Callable[[str, int], None]) -> Job:
    return Job(
        method=build_method(options["method"], options.get("hyperparameters", {})),
        task=HeldTask(options, reach),
        training=Training(
            workers=options.get("workers", 4),
            rounds=options.get("rounds", 5),
            learning_rate=0.02,
            warmup_steps=3,
        ),
        step_time_s=options.get("step_time_s", 0.0),
        checkpoint_every=options.get("checkpoint_every", 1),
        settings=SharedSettings(
            seed=options.get("seed", 11),
            deadline_s=options.get("deadline_s", 20.0),
            keepalive_s=options.get("keepalive_s", KEEPALIVE_S),
            rejoin_moments=options.get("rejoin_moments", "donor"),
        ),
    )


def rounded(moment: Tensor) -> Tensor:
    """As a joiner takes it."""
    return moment.bfloat16() if moment.dim() else moment


class TellingProcess(WorkerProcess):
    """Tells more of its state at boundaries than a user's log needs."""

    async def _joined(self, entry: Entry, state: MethodState, seconds: float) -> None:
        await super()._joined(entry, state, seconds)
        await asyncio.to_thread(self.job.task._reach, "joined", entry.round)

    async def _boundary(self, ctx: WorkerContext, state: MethodState) -> None:
        self._events("completed", {"round": state.rounds_completed})  # and not saved yet
        await super()._boundary(ctx, state)

    def _commit(self) -> None:
        super()._commit()
        # The results are written by the same thread, and so after this.
        self._thread.submit(self.job.task._reach, "finishing", self.progress.rounds_completed)

    def state_digest(self, state: MethodState) -> str | None:
        replica: Replica = self._replica
        self._events("position", {
            "round": state.rounds_completed,
            "steps": replica.steps_completed,
            "learning_rate": replica.learning_rate,
            "moments": None if replica.optimizer is None
            else digest([rounded(t) for _, t in sorted(replica.optimizer.state_tensors().items())]),
            "worker": self.worker,
            "versions": state.versions.tolist() if isinstance(state, LearnerState) else [],
            "tokens": state.tokens.tolist() if isinstance(state, LearnerState) else [],
        })  # fmt: skip
        return super().state_digest(state)


class TellingSyncer(SyncerProcess):
    """Tells what it has made durable."""

    async def _enter(self) -> MethodState | None:
        state = await super()._enter()
        if isinstance(state, SyncerState):
            self._events("entered", described(state))
        return state

    async def _boundary(self, ctx: WorkerContext, state: MethodState) -> None:
        await super()._boundary(ctx, state)
        if isinstance(state, SyncerState):
            self._events("durable", described(state))


def described(state: SyncerState) -> dict[str, Any]:
    return {
        "versions": state.versions.tolist(),
        "merged_in": state.merged_in.tolist(),
        "merged_tokens": state.merged_tokens.tolist(),
        "state": digest([state.point, state.momentum]),
    }


def credentials_of(options: dict[str, Any], name: str) -> Credentials | None:
    folder = options.get("certs")
    return None if folder is None else Credentials.load(Path(folder), name)


def run_worker(options: dict[str, Any], tell: Tell, holds: Holds) -> None:
    process = TellingProcess(
        make_job(options, holds.reach),
        ProcessLink(
            options["coordinator"],
            listen=options.get("listen", "127.0.0.1:0"),
            credentials=credentials_of(options, worker_name(options.get("worker") or 0)),
            rate=options.get("rate"),
            delay_s=options.get("delay_s", 0.0),
        ),
        folder=options.get("folder") or None,
        worker=options.get("worker"),
        events=tell,
    )
    if options.get("uploads_freely"):  # `rate` then limits only what it receives
        RateLimiter.send = lambda line, num_bytes, now: now  # type: ignore[method-assign]
    if "largest_file_bytes" in options:
        most = options["largest_file_bytes"]
        resource.setrlimit(resource.RLIMIT_FSIZE, (most, most))

    async def run() -> dict[str, Any]:
        if options.get("saves_at_signal"):  # in the loop, as commands do: a notice takes locks
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, process.end_after_round)
        return await process.run()

    try:
        summary = asyncio.run(run())
    except (GossamerError, OSError) as error:
        tell("error", {"type": type(error).__name__, "message": str(error)})
        raise SystemExit(1) from None
    replica = process._replica
    parameters = bytes(replica.parameters.view(torch.uint8).numpy())
    tell("end", {"summary": summary, "parameters": parameters.hex()})


def run_own_loop(options: dict[str, Any], tell: Tell) -> None:
    """A training loop of a user's own, whose steps change nothing."""
    certificates = options.get("certs")
    with gm.join(
        options["coordinator"],
        method=build_method(options["method"], options.get("hyperparameters", {})),
        model=TinyMLP(num_hidden=16).build(),
        worker=options["worker"],
        listen=options.get("listen", "127.0.0.1:0"),
        certificates=certificates,
        events=tell,
    ) as run:
        while run.step():
            time.sleep(options.get("step_time_s", 0.0))


def run_syncer(options: dict[str, Any], tell: Tell, holds: Holds) -> None:
    index = options.get("index", 0)
    job = make_job(options, holds.reach)
    process = TellingSyncer(
        job,
        ProcessLink(
            options["coordinator"],
            listen=options.get("listen", "127.0.0.1:0"),
            credentials=credentials_of(options, f"syncer-{index}"),
        ),
        folder=options["folder"],
        index=index,
        events=tell,
    )
    try:
        summary = asyncio.run(process.run())
    except (GossamerError, OSError) as error:
        tell("error", {"type": type(error).__name__, "message": str(error)})
        raise SystemExit(1) from None
    tell("end", {"summary": summary})


def run_coordinator(options: dict[str, Any], tell: Tell) -> None:
    tell_address = lambda address: tell("listening", {"address": address})  # noqa: E731
    settings = CoordinatorSettings.model_validate(options["settings"])
    if "job" in options:
        method = make_job(options["job"], lambda point, round_index: None).method
        settings = settings.model_copy(update={"method": method})
    work = serve(
        settings,
        credentials=credentials_of(options, COORDINATOR),
        listener=tell,
        on_start=tell_address,
        linger_s=0.5,
    )
    status = asyncio.run(work)
    tell("end", {"status": status.model_dump(mode="json")})


def run_program(options: dict[str, Any], address: str) -> None:
    """One forked process, from its connection with the test to its end."""
    if options.get("namespace"):
        enter_namespace(options["namespace"])
    os.chdir(options.get("cwd", "."))
    line = socket.socket(socket.AF_UNIX)
    line.connect(address)

    def tell(kind: str, fields: dict[str, Any]) -> None:
        text = json.dumps({"event": kind, **fields}) + "\n"
        with _lock:
            line.sendall(text.encode())

    tell("hello", {"id": options["id"], "pid": os.getpid()})
    holds = Holds(options.get("hold", []), tell)

    def listen() -> None:
        with suppress(ConnectionResetError):
            while line.recv(1):
                holds.release()
        os._exit(1)  # the test is gone

    threading.Thread(target=listen, daemon=True).start()
    if options["program"] == "coordinator":
        hold_store(holds)
        run_coordinator(options, tell)
    elif options["program"] == "own_loop":
        run_own_loop(options, tell)
    else:
        hold_at(holds, options.get("mute", {}))
        if "lasting_fault" in options:
            WorkerContext.dispatch = faulty_from(*options["lasting_fault"])  # type: ignore[method-assign]
        if "damage" in options:
            faulty, damage, round_index = options["damage"]
            concerns = first_attempt_of(round_index)
            WorkerContext.dispatch = damaging(faulty, DAMAGES[damage], concerns)  # type: ignore[method-assign]
        gossamer.cluster.coordinator.client.AWAY_PATIENCE_S = options.get("away_patience_s", 600.0)
        if "returns_after" in options:
            return_after(options["returns_after"])
        if options.get("quiet"):
            be_quiet(holds)
        run = run_syncer if options["program"] == "syncer" else run_worker
        run(options, tell, holds)
    line.shutdown(socket.SHUT_WR)


def warm_up() -> None:
    """Import now what torch imports when it is first used."""
    job = make_job({"method": "diloco"}, lambda point, round_index: None)
    engine = job.build_engine()
    engine.train(engine.new_replicas(1)[1][0], 1)
    gc.freeze()


def fork_for_each_line(address: str) -> None:
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # nobody asks how they ended
    warm_up()
    for text in sys.stdin:
        sys.stdout.flush()
        if os.fork() == 0:
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            code = 1
            try:
                run_program(json.loads(text), address)
                code = 0
            except SystemExit:
                pass
            finally:
                if code and sys.exc_info()[0] not in (None, SystemExit):
                    sys.excepthook(*sys.exc_info())  # type: ignore[arg-type]
                sys.stderr.flush()
                os._exit(code)


def print_event(kind: str, fields: dict[str, Any]) -> None:
    print(json.dumps({"kind": kind, **fields}), flush=True)


def main() -> None:
    torch.set_num_threads(1)
    if not sys.argv[1].startswith("{"):
        fork_for_each_line(sys.argv[1])
        return
    run_worker(json.loads(sys.argv[1]), print_event, Holds([], print_event))


if __name__ == "__main__":
    main()
