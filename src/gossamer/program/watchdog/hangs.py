"""Tells a hung rank from a slow one, and from the ranks that only wait for it.

Each rank samples the stack of its training loop. Equal samples show that the loop has not moved.
Background threads exchange heartbeats with these samples between rank 0 and each other rank, so the
ranks monitor each other even while their loops are blocked.
"""

import json
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from typing import NamedTuple

from gossamer.runtime.membership.settings import FIRST_STEP_S
from gossamer.training.sharding.channels import Channel

RUNS, IN_COLLECTIVE, WAITS_FOR_SITE = range(3)  # the likeliest cause of a hang comes first

_SITE = "gossamer.program.ranks.process_group"
_COLLECTIVES = ("torch.distributed", "torch.nn.parallel", "torch.autograd")
BEAT_S = 0.25
_BEATS_MAX = 32  # heartbeats of rank 0 per `BEAT_S`; a site with more ranks beats less often
_PAUSE_MAX_S = 2.0
_POLL_S = 0.01


class StackSample(NamedTuple):
    """A sample of a training loop's stack. Two samples are equal if the loop has not moved.

    Args:
        activity: `RUNS`, `IN_COLLECTIVE` (or in a backward pass) or `WAITS_FOR_SITE`.
        line: the innermost source line outside PyTorch and Python's library, as FILE:NUMBER.
        digest: a hash of the whole stack and the step count.
    """

    activity: int = RUNS
    line: str = ""
    digest: int = 0


def position_of(thread: int, steps: int) -> StackSample:
    """Sample the stack of the thread with this ID, whose training loop has done `steps` steps."""
    try:
        stack = _stack_of(thread)
    except AttributeError:  # a frame has ended while it was read, so the loop has moved
        return StackSample(digest=time.monotonic_ns())
    modules = [module for module, _ in stack]
    if _SITE in modules:  # keepalives change the stack there, although the loop is not moving
        return StackSample(WAITS_FOR_SITE, digest=steps)
    lines = [line for _, line in stack]
    for depth, module in enumerate(modules):
        package = module.partition(".")[0]
        if package != "torch" and package not in sys.stdlib_module_names:
            waits = any(inner.startswith(_COLLECTIVES) for inner in modules[:depth])
            return StackSample(
                IN_COLLECTIVE if waits else RUNS, lines[depth], hash((steps, *lines))
            )
    return StackSample(digest=steps)


def _stack_of(thread: int) -> list[tuple[str, str]]:
    """Return the module and the source line of each of a thread's frames, the innermost first."""
    innermost = sys._current_frames().get(thread)
    if innermost is None:
        return []
    return [
        (str(frame.f_globals.get("__name__")), f"{frame.f_code.co_filename}:{number}")
        for frame, number in traceback.walk_stack(innermost)
    ]


def name_hung(positions: Mapping[int, StackSample]) -> str:
    """Return a message that names the ranks most likely to hang, with their source lines.

    Ranks are grouped by stack sample. Those that run are suspected before those that wait, and then
    the smallest group.
    """
    groups: dict[tuple[int, str], list[int]] = {}
    for rank, position in sorted(positions.items()):
        groups.setdefault((position.activity, position.line), []).append(rank)
    least = min((activity, len(ranks)) for (activity, _), ranks in groups.items())
    suspects = [
        f"{hanging(ranks)} at {line}"
        for (activity, line), ranks in groups.items()
        if (activity, len(ranks)) == least
    ]
    return ", or ".join(suspects[:3])


def hanging(ranks: Sequence[int]) -> str:
    """Return a phrase such as "rank 3 of this site hangs", for error messages."""
    names = ", ".join(map(str, ranks[:8])) + " and more" * (len(ranks) > 8)
    return f"ranks {names} of this site hang" if ranks[1:] else f"rank {names} of this site hangs"


class Heartbeat(NamedTuple):
    """The status message that rank 0 and each other rank of a site exchange periodically.

    Args:
        signal: the number of a signal that the sender has received, or 0.
        position: a stack sample of the sender's training loop.
        allowed_s: from rank 0: how long it may be silent from now on.
        end: from rank 0: all ranks must exit now, with this code (negative for a signal) and
            message.
        is_unsaved: from rank 0: the site has completed rounds that are not on disk.
        is_interrupted: the sender has deferred a Ctrl-C until those rounds are saved.
    """

    signal: int = 0
    position: StackSample = StackSample()
    allowed_s: float = FIRST_STEP_S
    end: tuple[int, str] | None = None
    is_unsaved: bool = False
    is_interrupted: bool = False


class Heartbeats:
    """Exchanges heartbeats in background threads: rank 0 sends, and each other rank answers.

    Args:
        on_end: called with the exit code and message when rank 0 tells all ranks to exit.
        is_unsaved: gives that field of rank 0's heartbeats, at the moment when each is sent.

    Attributes:
        sent: the heartbeat that this rank sends.
        heard, silent_s: by rank, its newest heartbeat, and the seconds since then; see `count`.
        left, dead: the ranks that have closed their connection cleanly, and those that have not.
    """

    def __init__(
        self,
        channels: Mapping[int, Channel],
        on_end: Callable[[int, str], object],
        is_unsaved: Callable[[], bool] = bool,
    ) -> None:
        self._is_unsaved = is_unsaved
        self._num_heard = dict.fromkeys(channels, 0)
        self._on_end = on_end
        self.sent = Heartbeat()
        self.heard = dict.fromkeys(channels, Heartbeat())
        self.silent_s = dict.fromkeys(channels, 0.0)
        self.left: list[int] = []
        self.dead: list[int] = []
        self._closing = threading.Event()
        self._threads = [
            threading.Thread(target=self._exchange, args=peer, name="gossamer-beats", daemon=True)
            for peer in channels.items()
        ]
        for thread in self._threads:
            thread.start()

    def count(self, passed_s: float) -> None:
        """Add `passed_s` to the time for which each other rank has been silent.

        No clock is read, as time in which the whole site was suspended must not count.
        """
        for rank in self.silent_s:
            self.silent_s[rank] += passed_s

    def await_news(self, timeout_s: float) -> bool:
        """Wait for a heartbeat that rank 0 sends after this call; return whether one has come.

        It takes no lock, so a signal handler may call it.
        """
        # The next heartbeat may be under way already. The one after it follows this rank's answer.
        wanted = self._num_heard[0] + 2
        until_s = time.monotonic() + timeout_s
        while self._num_heard[0] < wanted:
            if self.left or self.dead or time.monotonic() > until_s:
                return False
            time.sleep(_POLL_S)
        return True

    def close(self, timeout_s: float | None = None) -> None:
        """Send a last heartbeat and join the threads, as a thread in gloo aborts Python's exit."""
        self._closing.set()
        for thread in self._threads:
            thread.join(timeout_s and timeout_s / len(self._threads))

    def _exchange(self, rank: int, channel: Channel) -> None:
        is_leader = rank != 0
        pause_s = min(BEAT_S * max(1, len(self.heard) / _BEATS_MAX), _PAUSE_MAX_S)
        with closing(channel):
            try:
                if is_leader or self._hear(rank, channel):
                    while self._tell(channel) and self._hear(rank, channel):
                        self._closing.wait(pause_s if is_leader else 0.0)
                self.left.append(rank)
            except OSError, RuntimeError:
                self.dead.append(rank)

    def _tell(self, channel: Channel) -> bool:
        """Send this rank's heartbeat; return False if it is the last one."""
        stays = not self._closing.is_set()
        beat = self.sent._replace(is_unsaved=self._is_unsaved())
        channel.send(json.dumps([stays, *beat]).encode())
        return stays

    def _hear(self, rank: int, channel: Channel) -> bool:
        """Receive a rank's heartbeat; return False if it is that rank's last one."""
        stays, number, position, *rest = json.loads(channel.receive())
        self.heard[rank] = Heartbeat(number, StackSample(*position), *rest)
        self.silent_s[rank] = 0.0
        self._num_heard[rank] += 1
        if end := self.heard[rank].end:
            self._on_end(*end)
        return bool(stays)
