"""The coordinator's access to the sites' models: for `gossamer export`, and at the end of a run.

Each worker holds a stream open (`cluster.process.ending.delivery`), so no site has to be dialled.
On it the coordinator sends `FileRequest`s, its own or those of an export, and gets the answers in
order. A frame begins with a byte for its kind. A worker that is about to end waits for `RELEASE`.

The first site's program may change its weights after its loop. That site therefore opens another
stream once it is released, and the coordinator stays until it has ended that one in the same way.
"""

import asyncio
import json
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import grpc

from gossamer.cluster.coordinator.gate import certified_peer
from gossamer.cluster.coordinator.restarts import Restart
from gossamer.cluster.model.best_copy import BestMirror, lacks_best
from gossamer.cluster.model.mirror import FileRequest, SiteMirror, lack_of_room
from gossamer.cluster.model.results import adopt_revised
from gossamer.cluster.model.selection import Selection, Which
from gossamer.cluster.net.addresses import bulk_address
from gossamer.cluster.net.certs import COORDINATOR, Credentials
from gossamer.cluster.net.channels import common_name_of, open_channel
from gossamer.cluster.outcome import is_launched
from gossamer.core.files.checkpoint_folders import remove, written_atomically
from gossamer.core.files.run_files import (
    BEST,
    DELIVERED,
    DELIVERED_RECIPE,
    PROGRAM_MODEL,
    REVISED,
    worker_name,
)
from gossamer.errors import CheckpointError, ConfigError
from gossamer.notices import notify
from gossamer.printing import printable
from gossamer.runtime.membership.protocol import MAX_MESSAGE_BYTES
from gossamer.runtime.membership.records import LEFT_IN_ORDER
from gossamer.runtime.membership.spec import KEEPALIVE_S, EventRefused
from gossamer.runtime.membership.state_machine import Membership
from gossamer.runtime.message_base import Counter, Message, Text

MODELS = "gossamer.Models"
HELLO = b"h"
REQUEST = b"q"
ANSWER = b"a"
FAILURE = b"f"
RELEASE = b"r"
UNWANTED = b"u"  # the final model stays at the sites, which need no release
RECONNECT_S = 30.0  # for which either end waits for the other
_LIST_S = 60.0
_ANSWER_S = 3600.0  # a site reads a whole checkpoint before it describes it
_POLL_S = 0.05
_QUIET_S = 5.0


class SiteHello(Message):
    """A worker's state, sent at each connection and when it is about to end.

    Args:
        need_bytes: the size of all workers' final models that differ.
        url: the run's URL, unless the worker's last copy to it has failed.
        may_revise: its program goes on, and may yet change the final model.
        is_revised: its program has done that.
    """

    need_bytes: Counter
    url: Text = ""
    is_ending: bool = False
    may_revise: bool = False
    is_revised: bool = False


@dataclass
class _SiteStream:
    hello: SiteHello
    frames: asyncio.Queue[bytes] = field(default_factory=asyncio.Queue)
    answers: deque[asyncio.Future[bytes]] = field(default_factory=deque)


def models_channel(
    address: str, credentials: Credentials | None, proxy: str | None
) -> grpc.aio.Channel:
    """Return a separate channel to the coordinator, so that no report waits behind a model."""
    sizes: dict[str, Any] = {"largest_bytes": MAX_MESSAGE_BYTES, "carries_payload": True}
    address = bulk_address(address)
    return open_channel(address, COORDINATOR, credentials, KEEPALIVE_S, proxy=proxy, **sizes)


class ModelCollector:
    """The service `MODELS`.

    Args:
        run: the coordinator's folder.
        recipe: the tables that build the model; a site's might name code. None for programs.
        collects: see `cluster.deliver_model`.
    """

    def __init__(self, run: Path, recipe: Mapping[str, Any] | None, *, collects: bool) -> None:
        self._folder = run / DELIVERED
        self._recipe = recipe and dict(recipe)
        self._collects = collects
        self._sites: dict[int, _SiteStream] = {}
        self._seen: set[int] = set()  # workers that are waited for if their stream breaks
        self._has_served = False
        self._collecting: asyncio.Task[bytes] | None = None
        self._revisers: set[int] = set()  # workers that may yet change the final model
        self._revising: asyncio.Task[bytes] | None = None
        self._fetching: SiteMirror | None = None
        self.failure = ""  # of the delivery

    def progress(self) -> str:
        """Return a line on the file that is being delivered; empty if there is none."""
        if self._fetching is None:
            return ""
        transfers = self._fetching.fetcher.transfers.under_way
        return "; ".join(f"the coordinator {transfer.line()}" for transfer in transfers)

    def handlers(
        self, membership: Callable[[], Membership], admit: Callable[[Any], None], restart: Restart
    ) -> grpc.GenericRpcHandler:
        """Return the handlers; `admit` raises `EventRefused` for a revoked caller."""
        self._membership = membership
        self._admit = admit
        self._restart = restart
        handlers: dict[str, Any] = {
            "Serve": grpc.stream_stream_rpc_method_handler(self._serve),
            "Fetch": grpc.unary_unary_rpc_method_handler(self._fetch),
        }
        return grpc.method_handlers_generic_handler(MODELS, handlers)

    async def _fetch(self, data: bytes, context: Any) -> bytes:
        """Pass an export's request on; answer an empty one with the workers and the recipe."""
        if common_name_of(context) != COORDINATOR:
            text = "only the coordinator's certificate can fetch the model"
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, text)
        if not data:
            return ANSWER + json.dumps([sorted(self._sites), self._recipe]).encode()
        try:
            return ANSWER + await self._ask(FileRequest.model_validate_json(data))
        except (CheckpointError, ValueError) as error:
            return FAILURE + str(error).encode()

    async def _ask(self, request: FileRequest) -> bytes:
        """Return a worker's answer; ask again if its stream breaks. Raises `CheckpointError`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_LIST_S if request.action == "list" else _ANSWER_S):
                while await self._is_connected(request.worker):
                    site = self._sites[request.worker]
                    answer = asyncio.get_running_loop().create_future()
                    site.answers.append(answer)
                    site.frames.put_nowait(REQUEST + request.model_dump_json().encode())
                    if frame := await answer:
                        return content_of(frame)
        raise CheckpointError(f"worker {request.worker} does not answer")

    async def _is_connected(self, worker: int) -> bool:
        """Return whether a worker has a stream, after a wait if that has only just broken."""
        for _ in range(round(RECONNECT_S / _POLL_S)):
            if worker in self._sites or worker not in self._seen:
                return worker in self._sites
            await asyncio.sleep(_POLL_S)
        self._seen.discard(worker)
        return False

    async def _serve(self, frames: Any, context: Any) -> None:
        async def write() -> None:
            while True:
                await context.write(await site.frames.get())

        # Else the first write sends them, and gRPC fails if the site hangs up during that.
        await context.send_initial_metadata(())
        site = _SiteStream(SiteHello(need_bytes=0))
        worker = None
        writing = asyncio.create_task(write())
        try:
            async for frame in frames:
                self._admit(context)
                if frame[:1] == HELLO:
                    worker = certified_peer(context, None, self._membership().plan)
                    site.hello = SiteHello.model_validate_json(frame[1:])
                    self._greet(worker, site)
                else:
                    answer = site.answers.popleft()
                    if not answer.done():
                        answer.set_result(frame)
        except (EventRefused, ValueError, IndexError) as error:
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, str(error)[:500])
        finally:
            if not writing.cancel() and not writing.cancelled():
                writing.exception()  # of the broken stream
            if worker is not None and self._sites.get(worker) is site:
                del self._sites[worker]
            for answer in site.answers:
                if not answer.done():
                    answer.set_result(b"")

    def _greet(self, worker: int, site: _SiteStream) -> None:
        if not self._has_served:
            self._has_served = True
            self._announce(site.hello)
        self._seen.add(worker)
        self._sites[worker] = site
        if not self._collects:
            site.frames.put_nowait(UNWANTED)
        if site.hello.may_revise:
            self._revisers.add(worker)
        elif not site.hello.is_revised:
            self._revisers.discard(worker)
        if not site.hello.is_ending:
            return
        if worker not in self._holders():
            self._revisers.discard(worker)
            self._seen.discard(worker)
            is_unheard = any(r.worker == worker and r.alive for r in self._membership().seats)
            reason = b"it has missed this worker's end" if is_unheard else b""
            site.frames.put_nowait(RELEASE + reason)
            return

        def release(collected: asyncio.Task[bytes]) -> None:
            if not collected.cancelled():
                site.frames.put_nowait(RELEASE + collected.result())

        if site.hello.is_revised and self._revising is None:
            self._revising = asyncio.create_task(self._collect_revised(worker))
        collecting = self._revising or self.collect()
        collecting.add_done_callback(release)

    def _announce(self, hello: SiteHello) -> None:
        """Say where the final model will be."""
        where = f"be in {printable(hello.url) or self._folder}"
        if not hello.url and not self._collects:
            where = "stay at the sites, as cluster.deliver_model is off"
        elif not hello.url:
            lack = lack_of_room(self._folder.parent, hello.need_bytes)
            if lack:
                text = f"the final model will stay at the sites unless you make room: it {lack}"
                notify("no_room_for_model", text)
                return
        notify("model_destination", f"the final model will {where}", severity="detail")

    def _holders(self) -> list[int]:
        """Return the workers whose models are wanted: finished ones, and those of a stop."""
        run = self._membership()
        if not self._collects or self._restart.peers:
            return []
        holders = []
        for own in run.seats:
            has_finished = own.role == "worker" and own.phase == "finished"
            was_stopped = (
                run.is_stopping and own.cause in LEFT_IN_ORDER and own.worker in self._sites
            )
            if (has_finished or was_stopped) and not own.came_late:
                holders.append(own.worker)
        return holders

    def collect(self) -> asyncio.Task[bytes]:
        """Return the one task that fetches the model when all have left, and returns any error."""
        if self._collecting is None:
            self._collecting = asyncio.create_task(self._collect())
        return self._collecting

    async def finish(self) -> None:
        """Wait until the model is fetched, and no site's program can change it any more."""
        await self.collect()
        text = "waiting until the first site's program ends, as it may change the model"
        tell = partial(notify, "waits_for_program", text, severity="info")
        telling = asyncio.get_running_loop().call_later(_QUIET_S, tell)
        try:
            while (
                self._revisers
                and not self.failure
                and await self._is_connected(min(self._revisers))
            ):
                await asyncio.sleep(_POLL_S)
        finally:
            telling.cancel()

    async def _collect_revised(self, worker: int) -> bytes:
        """Fetch the model that a program has changed after its loop, and return any error."""
        await self.collect()
        staging = self._folder.with_name(f".{DELIVERED}.{REVISED}")
        name = worker_name(worker)
        try:
            if not (await self._mirror(staging, [worker])).is_revised:
                raise CheckpointError("its changed model has not arrived")
            revised = staging / name / PROGRAM_MODEL
            await asyncio.to_thread(adopt_revised, self._folder / name, revised)
        except (CheckpointError, ConfigError, OSError) as error:
            self.failure = not_delivered(error)
            notify("model_not_delivered", self.failure, severity="error")
            return str(error).encode()
        finally:
            remove(staging)
            self._revisers.discard(worker)
        text = f"the weights that worker {worker}'s program has set after its loop"
        notify("model_delivered", f"{self._folder} now has {text}", severity="info")
        return b""

    async def _collect(self) -> bytes:
        while any(own.alive and own.role == "worker" for own in self._membership().seats):
            await asyncio.sleep(_POLL_S)
        holders = self._holders()
        if self._sites:  # after a restart of the coordinator the others may be about to connect
            self._seen.update(holders)
        hellos = await asyncio.gather(*map(self._last_hello, holders))
        urls = {worker: own.url for worker, own in zip(holders, hellos, strict=True) if own}
        has_ended = self._membership().phase == "ended"
        places = set(urls.values())
        common_url = min(places) if len(places) == 1 else ""
        try:
            if common_url:
                notify(
                    "model_delivered", f"the model is in {printable(common_url)}", severity="info"
                )
            elif urls:
                await self._store(holders if has_ended else list(urls), is_final=has_ended)
            elif holders and has_ended and self._has_served:
                raise CheckpointError("no site that has finished answers")
        except (CheckpointError, ConfigError, OSError) as error:
            if has_ended or not isinstance(error, ConfigError):  # else stopped before a checkpoint
                self.failure = not_delivered(error)
                notify("model_not_delivered", self.failure, severity="error")
                return str(error).encode()
        return b""

    async def _last_hello(self, worker: int) -> SiteHello | None:
        """Wait until a worker has written and uploaded everything; None if it is gone."""
        while await self._is_connected(worker):
            hello = self._sites[worker].hello
            if hello.is_ending:
                return hello
            await asyncio.sleep(_POLL_S)
        return None

    async def _store(self, workers: list[int], *, is_final: bool) -> None:
        for left_over in self._folder.parent.glob(f".{DELIVERED}.*.partial"):
            remove(left_over)
        selection = await self._mirror(self._folder, workers)
        lines = "; ".join([selection.used_line(), *selection.left_out_lines()])
        notify("model_delivered", f"{self._folder} has the model of {lines}", severity="info")
        if is_final and not selection.is_final:
            raise CheckpointError("only a checkpoint has arrived")
        run = self._membership()
        others = list[Which]()
        verdict = run.checkpoints.verdict
        best = verdict.best if verdict else None
        is_within_reach = is_launched() and not is_final  # see `launch.ssh.fetching.models`
        if best and not is_within_reach and lacks_best(selection, best):
            others.append(BEST)
        if is_final and run.lost_data:  # which names this round
            others.append(max(run.seats[worker].saving.whole_round for worker in workers))
        for which in [own for own in others if own]:
            try:
                await self._mirror(self._folder / str(which), workers, which)
            except (CheckpointError, ConfigError, OSError) as error:
                name = "the best round" if which == BEST else f"round {which}"
                notify("model_not_fetched", f"{name} stays at the sites: {error}")

    async def _mirror(self, target: Path, workers: list[int], which: Which = None) -> Selection:
        mirror = BestMirror if which == BEST else SiteMirror
        with written_atomically(target) as folder:
            self._fetching = mirror(folder, self._ask, workers)
            self._fetching.nearby = self._folder.parent
            selection = await self._fetching.fetch(which)
            (folder / DELIVERED_RECIPE).write_text(json.dumps(self._recipe), "utf-8")
        paths = {w: target / path.relative_to(folder) for w, path in selection.paths.items()}
        return replace(selection, paths=paths)


def content_of(frame: bytes) -> bytes:
    """Return the content of an answer. Raises `CheckpointError` for a failure."""
    if frame[:1] != ANSWER:
        raise CheckpointError(printable(frame[1:500].decode(errors="replace")))
    return frame[1:]


def not_delivered(reason: object) -> str:
    """Return the line that both ends print if a run's model has stayed at the sites."""
    remedy = "keep the sites' folders, and write it there with `gossamer export FOLDER`"
    if is_launched():
        remedy = "the launcher fetches it from the sites"
    return f"the model was not delivered to the coordinator ({reason}); {remedy}"
