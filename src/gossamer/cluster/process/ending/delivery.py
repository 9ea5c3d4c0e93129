"""The delivery of a worker's result files to the coordinator, which may be unable to dial it.

So the worker opens a gRPC stream to the coordinator, and answers its file requests on that stream;
see `coordinator.collector`. `Results` completes the files, and sees their delivery through.
"""

import asyncio
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import aclosing, suppress
from pathlib import Path
from typing import Any

import grpc

from gossamer.cluster.bucket.remote import UrlCopy
from gossamer.cluster.coordinator import collector
from gossamer.cluster.coordinator.collector import ANSWER, FAILURE, HELLO, RELEASE, SiteHello
from gossamer.cluster.model.mirror import FileRequest, ModelFiles
from gossamer.cluster.model.results import read_summary, write_summary
from gossamer.cluster.net.channels import ProcessLink, cancellable
from gossamer.cluster.outcome import is_launched, is_supervised, report_outcome
from gossamer.errors import RunFailed, Undelivered
from gossamer.notices import notify
from gossamer.printing import printable

_LISTINGS_MAX = 4
_LISTING_S = 6 * 3600.0  # after which the files of an export that was killed are closed
_PAUSE_S = 0.5
_QUIET_S = 5.0
_FAREWELL_S = 3.0  # for telling a coordinator, which may be gone, that the model is unchanged


def _report_undelivered(text: str) -> None:
    """Report that the final model has stayed at this site, without ending its program.

    The program's own save is still to come, so it is `gossamer start` that fails afterwards. Under
    `launch --hosts` nothing fails, as the launcher fetches the model from a site. Raises
    `Undelivered` in any other process, which has only its exit code to tell.
    """
    if not is_supervised():
        raise Undelivered(text)
    notify("model_stays_here", text)
    if not is_launched():
        report_outcome("undelivered", text)


class ModelDelivery:
    """Serves the model files in a worker's folder to the coordinator, in the background.

    It runs until `aclose`.
    """

    def __init__(self, root: Path, link: ProcessLink, hello: SiteHello) -> None:
        self._root = root
        self._hello = hello
        self._channel = collector.models_channel(link.coordinator, link.credentials, link.proxy)
        self._listings: dict[str, ModelFiles] = {}
        self._thread = ThreadPoolExecutor(1, "gossamer-delivery")
        self._call: Any = None
        self.is_wanted = True  # until the coordinator says otherwise
        self._writing = asyncio.Lock()
        self._serving = asyncio.create_task(self._serve())

    async def finish(
        self, *, is_copied: bool, may_revise: bool = False, is_revised: bool = False
    ) -> str:
        """Wait until the coordinator has fetched the model, or does not want it.

        Returns why the delivery failed, or "" if it did not. With `is_copied` the model is already
        at the run's URL, so no failure is returned. See `SiteHello` for the other arguments.
        """
        if not self.is_wanted:
            return ""
        url = self._hello.url if is_copied else ""
        news = {"is_ending": True, "url": url, "may_revise": may_revise, "is_revised": is_revised}
        self._hello = self._hello.model_copy(update=news)
        if self._call is not None:
            await self._write(HELLO + self._hello.model_dump_json().encode())
        done, _ = await asyncio.wait([self._serving], timeout=_QUIET_S)
        if not done:
            text = "waiting until all workers have finished and the coordinator has the model"
            notify("delivering_model", text, severity="info")
        failure = await self._serving
        if failure and not url:
            notify("model_not_delivered", collector.not_delivered(failure), severity="error")
        return "" if url else failure

    async def aclose(self) -> None:
        """Close the gRPC stream to the coordinator, and the open model files."""
        self._serving.cancel()
        await asyncio.wait([self._serving])
        await self._channel.close()
        for files in list(self._listings.values()):
            files.close()
        self._thread.shutdown(wait=False)

    async def _write(self, frame: bytes) -> None:
        async with self._writing:
            with suppress(grpc.RpcError, asyncio.InvalidStateError), cancellable():
                await self._call.write(frame)  # the next read tells why it has failed

    async def _serve(self) -> str:
        """Answer the coordinator's file requests, reconnecting as needed, until it is done.

        Returns why the model was not delivered, or "" if there was no failure.
        """
        loop = asyncio.get_running_loop()
        heard_s = time.monotonic()
        while not self._hello.is_ending or time.monotonic() < heard_s + collector.RECONNECT_S:
            self._call = self._channel.stream_stream(f"/{collector.MODELS}/Serve")()
            await self._write(HELLO + self._hello.model_dump_json().encode())
            was_connected = self._channel.get_state() is grpc.ChannelConnectivity.READY
            self.is_wanted |= was_connected  # a restarted coordinator may have other settings
            with suppress(grpc.RpcError), cancellable():
                while frame := await self._call.read():
                    if frame == collector.UNWANTED:
                        self.is_wanted = False
                        if self._hello.is_ending:
                            return ""
                        continue
                    if frame[:1] == RELEASE:
                        return printable(frame[1:].decode(errors="replace"))
                    answer = await loop.run_in_executor(self._thread, self._answer, frame[1:], loop)
                    await self._write(answer)
            code = await self._call.code()
            if code is grpc.StatusCode.UNIMPLEMENTED:  # a coordinator without `gossamer start`
                return ""
            if code is grpc.StatusCode.PERMISSION_DENIED:
                return printable(await self._call.details())
            if was_connected or not self._hello.is_ending:
                heard_s = time.monotonic()
            await asyncio.sleep(_PAUSE_S)
        return "it does not answer"

    def _answer(self, data: bytes, loop: asyncio.AbstractEventLoop) -> bytes:
        listings = self._listings
        try:
            request = FileRequest.model_validate_json(data)
            if request.action == "close":
                listings.pop(request.listing).close()
                return ANSWER
            if request.action == "list" and request.listing not in listings:
                if len(listings) == _LISTINGS_MAX:
                    listings.pop(next(iter(listings))).close()
                files = ModelFiles(self._root)
                listings[request.listing] = files
                loop.call_soon_threadsafe(loop.call_later, _LISTING_S, files.close)
            return ANSWER + listings[request.listing].answer(request)
        except OSError as error:
            return FAILURE + str(error).encode()
        except KeyError, ValueError:
            return FAILURE + b"the worker no longer has this file"


class LateDelivery:
    """Keeps the coordinator waiting while a program that has finished may change its model.

    The worker's event loop has ended by then, so this has a thread of its own.
    """

    def __init__(self, root: Path, link: ProcessLink) -> None:
        self._is_revised: Future[bool] = Future()
        self._failure = "the delivery has failed"
        serving = self._serve(root, link)
        self._thread = threading.Thread(
            target=asyncio.run, args=[serving], name="gossamer-late-delivery", daemon=True
        )
        self._thread.start()

    def end(self, is_revised: bool) -> None:
        """Let the coordinator end, with the changed model if there is one.

        Raises `RunFailed` if that has not arrived, unless a launcher can fetch it. The program has
        ended by then.
        """
        self._is_revised.set_result(is_revised)
        self._thread.join()
        if is_revised and self._failure and not is_launched():
            raise RunFailed(collector.not_delivered(self._failure))

    async def _serve(self, root: Path, link: ProcessLink) -> None:
        hello = SiteHello(need_bytes=0, may_revise=True)
        async with aclosing(ModelDelivery(root, link, hello)) as delivery:
            is_revised = await asyncio.wrap_future(self._is_revised)
            with suppress(TimeoutError):
                async with asyncio.timeout(None if is_revised else _FAREWELL_S):
                    self._failure = await delivery.finish(is_copied=False, is_revised=is_revised)


class Results:
    """Reads the final results in a worker's folder, and delivers its model to the coordinator."""

    def __init__(self, root: Path | None = None, copies: UrlCopy | None = None) -> None:
        self._root = root
        self._copies = copies
        self._delivery: ModelDelivery | None = None
        self._link: ProcessLink | None = None
        self.late_delivery: LateDelivery | None = None
        """Set by `deliver` if the coordinator waits for the program's end, which must end it."""

    @property
    def root(self) -> Path | None:
        """The worker's folder, if it has one."""
        return self._root

    def write_summary(self, summary: dict[str, Any]) -> None:
        """Write the summary, which completes the results, and start their upload."""
        if self._root is not None:
            write_summary(self._root, summary)
        if self._copies is not None:
            self._copies.push()

    def serve(self, link: ProcessLink, need_bytes: int) -> None:
        """Start serving the folder's model files to the coordinator, until `deliver` ends that."""
        if self._delivery is None and self._root:
            url = (
                "" if self._copies is None else self._copies.url.replace(f"/{self._root.name}", "")
            )
            hello = SiteHello(need_bytes=need_bytes, url=url)
            self._delivery = ModelDelivery(self._root, link, hello)
            self._link = link

    async def deliver(
        self, summary: dict[str, Any] | None, *, is_drained: bool, may_revise: bool = False
    ) -> None:
        """Wait for the coordinator to fetch this worker's model, and then stop serving its files.

        It waits if the run has finished (`summary`) or the coordinator has stopped the worker
        (`is_drained`), but not after a signal. A final model that has not reached the coordinator
        or the URL is reported by `_report_undelivered`.

        Args:
            may_revise: the worker's program may yet change the final model.
        """
        delivery, self._delivery = self._delivery, None
        is_copied = bool(self._copies and self._copies.is_complete)
        failure = ""
        if delivery is not None:
            comes_again = may_revise and delivery.is_wanted and not is_copied
            async with aclosing(delivery):
                if summary is not None or is_drained:
                    failure = await delivery.finish(is_copied=is_copied, may_revise=comes_again)
            if comes_again and not failure:
                assert self._root is not None and self._link is not None
                self.late_delivery = LateDelivery(self._root, self._link)
        if summary is None or summary.get("failure"):
            return
        if failure or (self._copies is not None and not is_copied):
            place = "the coordinator" if self._copies is None else self._copies.url
            _report_undelivered(
                f"training has finished, but the model has not reached {place}; keep "
                f"{self._root}, from which `gossamer export` writes it"
            )

    def take_late_delivery(self) -> LateDelivery | None:
        """Return, once, the coordinator's wait for the program's end; the caller must end it."""
        delivery = self.late_delivery
        self.late_delivery = None
        return delivery

    def has_succeeded(self, run_id: str | None, rounds: int) -> bool:
        """Return whether this worker has finished that run before, without a failure."""
        summary = {} if self._root is None else read_summary(self._root)
        is_same_end = (summary.get("run_id"), summary.get("rounds_completed")) == (run_id, rounds)
        return is_same_end and not summary.get("failure")
