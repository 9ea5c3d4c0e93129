"""The ranks of a site as one machine: the first calls a function, and all of them run it.

A command is a line of JSON to each rank (`channels`). Ranks obey in the order in which rank 0 has
commanded. They answer a `call`; after a `post` or an `ask` rank 0 does its own part and goes on. A
rank on which such a command fails obeys no more, and answers each call with that failure.

Ranks exchange values only in a function that `moves_values`, such as that of a `transfer`. It
begins when all earlier commands have succeeded, and allocates little on the host before its moves:
a function that fails on one rank leaves none waiting.

On a GPU each rank obeys on a stream of its own, and a command ends when that stream has done it. So
it never waits for training, and other threads may use its results at once. Commands without
values on the device leave it alone: a wait for any stream would fail the capture of a CUDA graph.
"""

import builtins
import importlib
import itertools
import json
import threading
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves

import gossamer.errors
from gossamer.core.process.cores import use_share_of_cores
from gossamer.core.process.heartbeat import beat, listening
from gossamer.core.tensors.host_memory import private
from gossamer.core.tensors.streams import finish_queued, new_stream, on_stream
from gossamer.errors import GossamerError, RunFailed
from gossamer.training.sharding.channels import Channel, connect_channels
from gossamer.training.sharding.placement import LocalShard, Placement, move_values

TICK_S = 0.5  # idle ranks are called this often: they free memory then, and can leave
_LAST_TICKS = 10  # a rank that leaves before the first waits so long for more work, such as saving
_CALL = "?"  # a command's first character; likewise the next two
_POST = "!"
_ASK = "&"
_LINE = 0  # a tag of gloo; likewise the next
_VALUES = 1
_POLL_S = 0.001
_POLL_MAX_S = 0.05
_EXPECTED = (
    GossamerError,
    MemoryError,
    OSError,
    RuntimeError,
    ValueError,
)  # of values and machines
_ADVICE = "Start the whole site again, as `torchrun --max-restarts` does, and it rejoins"
_FUNCTIONS: dict[str, Callable[..., Any]] = {}
_USING_DEVICE: set[Callable[..., Any]] = set()  # membership tests only
_MOVING: set[Callable[..., Any]] = set()  # the same


def on_ranks[F: Callable[..., Any]](function: F) -> F:
    """Allow a function to be called on all ranks. Its first argument is the rank's `ShardGroup`."""
    _FUNCTIONS[_name_of(function)] = function
    return function


def uses_device[F: Callable[..., Any]](function: F) -> F:
    """Declare that an `on_ranks` function works on `ShardGroup.device`, whatever its arguments."""
    _USING_DEVICE.add(function)
    return function


def moves_values[F: Callable[..., Any]](function: F) -> F:
    """Declare that an `on_ranks` function calls `ShardGroup.move`, and so waits for other ranks."""
    _MOVING.add(function)
    return function


def _name_of(function: Callable[..., Any]) -> str:
    return f"{function.__module__}:{function.__qualname__}"


def _function(name: str) -> Callable[..., Any]:
    if name not in _FUNCTIONS and name.startswith("gossamer."):
        importlib.import_module(name.partition(":")[0])  # only rank 0 has needed it
    return _FUNCTIONS[name]


class Stored(NamedTuple):
    """A result that the ranks keep under `key`, until it is released; `shard` is the first's."""

    key: int
    shard: LocalShard


@dataclass(frozen=True)
class OnFirstRank:
    """An argument that stands for a plain, flat tensor, all of which rank 0 has."""

    values: Tensor


class Handle:
    """An argument that stands for stored values."""

    @property
    def reference(self) -> tuple[int, int, int]:
        """Return the key of the values, and the first and the end of their elements."""
        raise NotImplementedError


class ShardGroup:
    """One rank's end of a site's calls. All ranks create theirs at the same time.

    Args:
        backend: a gloo group of the site's ranks, which nothing else uses.

    Attributes:
        num_calls, num_posts: on rank 0, the commands so far with and without a wait, but for ticks.
        kept: for functions that keep something on a rank between calls; `close` is called on
            values that have it when the group ends.
    """

    def __init__(self, backend: Any) -> None:
        self.rank: int = backend.rank()
        self.size: int = backend.size()
        self.num_calls = 0
        self.num_posts = 0
        self._device = torch.device("cpu")
        self._stream: Any = None
        self.kept: dict[str, Any] = {}
        self._backend = backend
        self._channels: dict[int, Channel] = {}  # from the first command on
        self._has_posted = False  # since the last call
        self._asked: dict[int, list[Any]] = {}  # by key, the results of `ask` since then
        self._shards: dict[int, LocalShard] = {}
        self._keys = itertools.count(1)  # of results; those of `store` are negative
        self._own_keys = itertools.count(-1, -1)
        self._released = deque[int]()  # the garbage collector adds to it, in any thread
        self._tags = itertools.count(_VALUES + 1)
        self._jobs: dict[int, Future[Any]] = {}
        self._beats = Counter[int]()  # of each job
        self._num_served = 0  # commands, on a rank other than the first
        self._lock = threading.RLock()
        self._closing = threading.Event()
        self._is_kept_open = False
        self._is_close_due = False  # `close` was called meanwhile
        self._failure: RunFailed | None = None
        serve = self._serve if self.rank else self._tick
        self._thread = threading.Thread(target=serve, name="gossamer-shards", daemon=True)
        self._thread.start()

    # ------------------------------------------------------------------------------- on every rank

    @property
    def device(self) -> torch.device:
        """Return the device of this rank's new tensors."""
        return self._device

    @device.setter
    def device(self, device: torch.device) -> None:
        self._device = device
        self._stream = new_stream(device)

    def store(self, shard: LocalShard) -> Stored:
        """Keep a shard. All ranks call this in the same order; see `hand_over`."""
        if self._stream is None:  # the vectors may be on the host, and the model's tensors not
            self._stream = new_stream(shard.local.device)
        key = next(self._own_keys)
        self._shards[key] = shard
        return Stored(key, shard)

    def new_channels(self) -> dict[int, Channel]:
        """Return channels beside those of the commands; only within a call, on all ranks."""
        with self._ranks_alive():
            return connect_channels(self._backend, next(self._tags))

    def hand_over(self) -> None:
        """Finish this thread's work on stored shards. All ranks do so and meet before their use."""
        if self._stream is not None:
            finish_queued(self._stream.device)

    def shard(self, reference: Sequence[int]) -> LocalShard:
        """Return this rank's part of a `Handle.reference`; a view."""
        key, start, stop = reference
        placement, local = self._shards[key]
        own = placement.local_range(self.rank, start, stop)
        return LocalShard(placement.within(start, stop), local[own])

    def move(self, source: LocalShard, target: LocalShard) -> None:
        """Copy values to another placement; all ranks do so, in a function that `moves_values`."""
        with self._ranks_alive():
            move_values(self._backend, _VALUES, source, target)

    def broadcast(self, source: LocalShard) -> Tensor:
        """Return the values of an `OnFirstRank` on each rank's host; it is called as `move` is."""
        if self.rank:
            values = torch.empty(source.placement.numel, dtype=source.local.dtype, device="cpu")
        else:
            values = source.local.cpu()
        with self._ranks_alive():
            self._backend.broadcast([values]).wait()
        return values

    def close(self) -> None:
        """Leave the group, and drop all values; later calls raise `RunFailed`.

        After `keep_open` this returns at once, and the group is left later.
        """
        with self._lock if self._is_kept_open else nullcontext():
            self._is_close_due = True
            is_later = self._is_kept_open
        if not is_later:
            self._close()
        elif self.rank:  # no daemon, so that Python's exit waits for rank 0
            threading.Thread(target=self._close_after_first, daemon=False).start()

    def _close_after_first(self) -> None:
        self._thread.join()
        self._close()

    def _close(self) -> None:
        self._closing.set()
        seen = None
        while self._thread.is_alive() and seen != self._num_served:  # or rank 0 is frozen
            seen = self._num_served
            self._thread.join(timeout=_LAST_TICKS * TICK_S)
        for value in self.kept.values():
            getattr(value, "close", lambda: None)()
        self.kept.clear()
        self._shards.clear()

    # ------------------------------------------------------------------------------------ on rank 0

    def call(self, function: Callable[..., Any], *args: Any) -> Any:
        """Run an `on_ranks` function on all ranks, and wait for them.

        Args:
            args: JSON, dtypes, `Placement`s, tensors of a few values, and handles or
                `OnFirstRank`, for each of which the function gets a `LocalShard`.

        Returns:
            `Stored` if the function returns a `LocalShard`; `gossamer.training.sharding.call` makes
            a handle of it. Otherwise the list of the ranks' results, which are JSON or small
            tensors.

        Raises the error of the first rank that has one, and `RunFailed` if a rank has ended or
        has failed in a posted command.
        """
        self.num_calls += 1
        return self._command(_CALL, function, args)

    def post(self, function: Callable[..., Any], *args: Any) -> Stored | None:
        """Run a function as `call` does, without waiting for the other ranks or their results.

        An error on one of them ends the site: the next call raises `RunFailed`, which names it.
        """
        self.num_posts += 1
        result = self._command(_POST, function, args)
        return result if isinstance(result, Stored) else None

    def ask(self, function: Callable[..., Any], *args: Any) -> Callable[[], list[Any]]:
        """Post a function, and return one that waits for the list of the ranks' results.

        They come with the replies to the next call, so any number of them takes one wait.
        """
        self.num_posts += 1
        results: list[Any] = self._command(_ASK, function, args)

        def wait() -> list[Any]:
            if len(results) < self.size:
                self.finish()
            return results

        return wait

    def finish(self) -> None:
        """Wait until all ranks have done the commands that were posted. Raises `RunFailed`."""
        if self._has_posted:
            self.call(_nothing)

    def transfer(self, pairs: Sequence[tuple[Handle | OnFirstRank, Handle | OnFirstRank]]) -> None:
        """Copy each source to its target, which has the same type and any placement."""
        self.post(_move, pairs)

    def _command(self, kind: str, function: Callable[..., Any], args: Sequence[Any]) -> Any:
        plain: list[Tensor] = []

        def encoded(value: object) -> Any:
            if not isinstance(value, OnFirstRank):
                return _encoded(value)
            plain.append(value.values)
            return {"$first": [len(plain) - 1, len(value.values), value.values.dtype]}

        arguments = json.dumps(args, default=encoded)
        with self._lock:
            if function in _MOVING:
                self.finish()
            key = next(self._keys)
            released = [self._released.popleft() for _ in range(len(self._released))]
            line = f'{kind}["{_name_of(function)}",{key},{released},{arguments}]'
            if kind != _CALL:
                self._has_posted = True
            self._send(line)
            try:
                result = self._run(line, plain)
            except BaseException:
                self.release(key)
                if kind == _CALL:  # unread replies would be taken for those of the next call
                    self._replies(key, has_failed=True)
                raise
            if kind == _ASK:
                return self._asked[key]
            replies = self._replies(key, has_failed=False) if kind == _CALL else []
        if isinstance(result, LocalShard):
            return Stored(key, result)
        return [result, *replies]

    def _replies(self, key: int, *, has_failed: bool) -> list[Any]:
        """Return the other ranks' results of a call; raise their first error unless it has one."""
        replies = [self._decoded(line) for line in self._receive()]
        if failures := [reply["failure"] for reply in replies if "failure" in reply]:
            self._failure = RunFailed(failures[0])
            raise self._failure
        for asked, results in self._asked.items():
            results += [reply["asked"][str(asked)][0] for reply in replies]
        self._asked = {}
        self._has_posted = False
        if any(reply["left"] for reply in replies):
            self._failure = _ended("it has left the run")
        errors = [reply["error"] for reply in replies if "error" in reply]
        if errors and not has_failed:
            self.release(key)
            raise _raisable(*errors[0])
        return [reply.get("result") for reply in replies]

    def start(self, function: Callable[..., Any], *args: Any) -> ShardJob:
        """Begin an `on_ranks` function in a new thread of each rank; for arguments see `call`.

        It is for long work of each rank alone, and must not return a `LocalShard`.
        """
        number = next(self._keys)
        self.post(_begin_job, number, _name_of(function), args)
        return ShardJob(self, number)

    def keep_open(self) -> Callable[[], None]:
        """Let all ranks go on obeying after `close`, until the returned function is called."""

        def let_close() -> None:
            with self._lock:
                self._is_kept_open = False
                is_due = self._is_close_due
            if is_due:
                self._close()

        with suppress(RunFailed):  # the next call says so
            self.call(_keep_open)
        return let_close

    def release(self, key: int) -> None:
        """Let the ranks drop stored values, before the next command."""
        self._released.append(key)

    def _tick(self) -> None:
        with suppress(RunFailed):  # whoever calls next is told
            with self._lock, self._ranks_alive():
                self._connected()
            seen = self.num_calls
            while not self._closing.wait(TICK_S):
                if seen == self.num_calls or self._failure is not None:
                    self._command(_CALL, _nothing, ())
                seen = self.num_calls
        with self._lock:
            for channel in self._channels.values():
                with suppress(OSError, RuntimeError):  # that one has ended; the others still wait
                    channel.send(b"")
            self._failure = self._failure or _ended("its rank 0 has left the run")
            self._disconnect()

    # --------------------------------------------------------------------------- on the other ranks

    def _serve(self) -> None:
        use_share_of_cores()
        idle = 0  # ticks in a row since `close`
        tick = f'{_CALL}["{_name_of(_nothing)}"'
        lines = iter(lambda: self._receive()[0], "")
        try:
            with suppress(RunFailed):  # the user's thread notices that in its own group
                for line in lines:
                    self._num_served += 1
                    is_idle_tick = line.startswith(tick) and self._closing.is_set()
                    idle = idle + 1 if is_idle_tick else 0
                    if line.startswith(_CALL):
                        self._answer(line, leaves=idle >= _LAST_TICKS)
                    else:
                        self._obey(line, lines)
        finally:
            self._disconnect()

    def _obey(self, line: str, later: Iterator[str]) -> None:
        """Run a posted command. If it fails, answer all `later` calls with that."""
        with suppress(*_EXPECTED):
            try:
                self._run(line)
            except BaseException as error:  # nobody waits for a post: later calls report it
                name = json.loads(line[1:])[0]
                failure = (
                    f"rank {self.rank} of this site has failed in {name}: {type(error).__name__}: "
                    f"{error}. {_ADVICE}"
                )
                for each in later:
                    if each.startswith(_CALL):
                        self._send(json.dumps({"failure": failure}))
                raise

    def _answer(self, line: str, *, leaves: bool) -> None:
        """Run a call, and reply. After an error that nobody expects, this rank serves no more."""
        reply: dict[str, Any] = {"left": leaves, "asked": self._asked}
        self._asked = {}
        try:
            result = self._run(line)
            reply["result"] = None if isinstance(result, LocalShard) else result
        except _EXPECTED as error:
            reply["error"] = self._described(error)
        except BaseException as error:  # rank 0 waits for a reply in any case
            reply |= {"left": True, "error": self._described(error)}
            raise
        finally:
            self._send(json.dumps(reply, default=_encoded))

    def _described(self, error: BaseException) -> tuple[list[str], str]:
        kinds = [kind.__name__ for kind in type(error).__mro__]
        return kinds, f"{error} (on rank {self.rank} of the site)"

    # -------------------------------------------------------------------------------------- helpers

    def _run(self, line: str, plain: Sequence[Tensor] = ()) -> Any:
        name, key, released, args = self._decoded(line[1:], plain)
        for each in released:
            self._shards.pop(each, None)
        function = _function(name)
        with torch.no_grad(), on_stream(self._stream_for(function, args)):
            result = function(self, *args)
        if isinstance(result, LocalShard):
            private(result.local)
            self._shards[key] = result
        elif line.startswith(_ASK):
            self._asked[key] = [result]
        return result

    def _stream_for(self, function: Callable[..., Any], args: Sequence[Any]) -> Any:
        """Return the stream if a command gets a shard on the device, or `uses_device`."""
        if self._stream is None:
            return None
        makes_shard = function in _USING_DEVICE and self._device.type != "cpu"
        has_shard = any(isinstance(each, Tensor) and not each.is_cpu for each in tree_leaves(args))
        return self._stream if has_shard or makes_shard else None

    def _decoded(self, line: str, plain: Sequence[Tensor] = ()) -> Any:
        def decode(fields: dict[str, Any]) -> Any:
            if "$shard" in fields:
                return self.shard(fields["$shard"])
            if "$first" in fields:
                index, numel, kind = fields["$first"]
                own = torch.empty(0, dtype=kind, device="cpu") if self.rank else plain[index]
                return LocalShard(Placement.of([numel], [0]), own)
            if "$placement" in fields:
                return Placement.of(*fields["$placement"])
            if "$dtype" not in fields:
                return fields
            dtype = getattr(torch, fields["$dtype"])
            if "values" not in fields:
                return dtype
            return torch.tensor(fields["values"], dtype=dtype, device="cpu")

        return json.loads(line, object_hook=decode)

    def _connected(self) -> dict[int, Channel]:
        if not self._channels and self.size > 1:
            self._channels = connect_channels(self._backend, _LINE)
        return self._channels

    def _disconnect(self) -> None:
        for channel in self._channels.values():
            channel.close()
        self._channels = {}
        self._backend = None

    def _send(self, line: str) -> None:
        """Send a line on each of this rank's channels."""
        with self._ranks_alive():
            for channel in self._connected().values():
                channel.send(line.encode())

    def _receive(self) -> list[str]:
        """Return a line from each of this rank's channels."""
        with self._ranks_alive():
            return [channel.receive().decode() for channel in self._connected().values()]

    @contextmanager
    def _ranks_alive(self) -> Iterator[None]:
        """Raise `RunFailed`, now and in all later calls, if another rank has ended."""
        if self._failure is not None:
            raise RunFailed(str(self._failure))
        try:
            yield
        except (OSError, RuntimeError) as error:
            self._failure = _ended(str(error))
            raise self._failure from error


class ShardJob:
    """Work that `ShardGroup.start` has begun on all ranks."""

    def __init__(self, group: ShardGroup, number: int) -> None:
        self._group = group
        self._number = number
        self._beats = 0

    def poll(self) -> list[Any] | None:
        """Return the ranks' results, once; None until all have ended. Raises as `call` does.

        It passes the ranks' heartbeats on, and has none of its own: they would hide a rank's hang.
        """
        with listening(lambda: None):
            are_done, beats = zip(*self._group.call(_job_progress, self._number), strict=True)
        if sum(beats) > self._beats:
            self._beats = sum(beats)
            beat()
        if not all(are_done):
            return None
        results: list[Any] = self._group.call(_job_result, self._number)
        return results

    def result(self) -> list[Any]:
        """Wait until all ranks have ended, and return their results. Raises as `call` does."""
        pause_s = _POLL_S
        while (results := self.poll()) is None:
            self._group._closing.wait(pause_s)
            pause_s = min(2 * pause_s, _POLL_MAX_S)
        return results


@on_ranks
def _nothing(group: ShardGroup) -> None:
    return


@on_ranks
def _keep_open(group: ShardGroup) -> None:
    group._is_kept_open = True


@on_ranks
@moves_values
def _move(group: ShardGroup, pairs: Sequence[tuple[LocalShard, LocalShard]]) -> None:
    for source, target in pairs:
        group.move(source, target)


@on_ranks
def _begin_job(group: ShardGroup, number: int, name: str, args: list[Any]) -> None:
    function = _function(name)
    done = Future[Any]()
    group._jobs[number] = done
    stream = group._stream_for(function, args)

    def run() -> None:
        try:
            with listening(lambda: group._beats.update([number])), on_stream(stream):
                result = function(group, *args)
            done.set_result(result)
        except _EXPECTED as error:
            done.set_exception(error)
        except BaseException as error:  # or the job would be polled for ever
            done.set_exception(error)
            raise

    threading.Thread(target=run, name="gossamer-shard-job", daemon=True).start()


@on_ranks
def _job_progress(group: ShardGroup, number: int) -> tuple[bool, int]:
    return group._jobs[number].done(), group._beats[number]


@on_ranks
def _job_result(group: ShardGroup, number: int) -> Any:
    del group._beats[number]
    return group._jobs.pop(number).result()


def _encoded(value: object) -> Any:
    """Return the JSON of an argument or result that is none itself."""
    if isinstance(value, Handle):
        return {"$shard": value.reference}
    if isinstance(value, Placement):
        return {"$placement": [value.lengths.tolist(), value.ranks.tolist()]}
    if isinstance(value, torch.dtype):
        return {"$dtype": str(value).removeprefix("torch.")}
    if isinstance(value, Tensor):
        return {**_encoded(value.dtype), "values": value.tolist()}
    if isinstance(value, np.generic):
        return value.item()
    raise TypeError(f"{type(value).__name__} cannot be sent to the ranks of a site")


def _raisable(kinds: Sequence[str], text: str) -> Exception:
    """Return another rank's error, as the nearest type of Gossamer or Python."""
    for name in kinds:
        kind = getattr(gossamer.errors, name, None) or getattr(builtins, name, None)
        if isinstance(kind, type) and issubclass(kind, Exception):
            if issubclass(kind, GossamerError):  # some of these make their text of other things
                return kind.__new__(kind, text)
            return kind(text)
    return RunFailed(text)


def _ended(cause: str) -> RunFailed:
    return RunFailed(f"a process of this site has ended: {cause}. {_ADVICE}")
