"""Tells a hung rank from a slow one, and from the ranks that only wait for it.

Each rank samples the stack of its training loop. Equal samples show that the loop has not moved.
"""

import sys
import time
import traceback
from collections.abc import Mapping, Sequence
from typing import NamedTuple

RUNS, IN_COLLECTIVE, WAITS_FOR_SITE = range(3)  # the likeliest cause of a hang comes first

_SITE = "gossamer.program.ranks.process_group"
_COLLECTIVES = ("torch.distributed", "torch.nn.parallel", "torch.autograd")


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
