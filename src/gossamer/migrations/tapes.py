"""The event tapes of earlier releases: their processes' rules, and their order of events."""

from collections.abc import Iterable, Iterator, Mapping
from itertools import takewhile
from typing import Any

COMPUTE = ("compute",)  # an event in version 1 only
_AHEAD = ("ahead",)
MOVED_VIEWS = (_AHEAD, ("present",))
_WORK = ("compute", "train", "gradient", "gradients")
# Phases of an all-reduce.
_CONTRIBUTION = 0
_VOTE = 2

# A tape names the rules that its release knew. These are the values before that.
_UNTIL_0_2_0: dict[str, Any] = {
    "estimates_tokens": False,
    "answers_between_steps": False,
    "takes_means_early": False,
    "norms_by_blocks": False,
    "compares_buffers": False,
}
_UNTIL_0_3_0: dict[str, Any] = {
    "bounds_predictions": False,
    "overlaps_slow_links": False,
    "pairs_in_one_phase": False,
    "long_plain_segments": False,
}
_UNTIL_0_4_0: dict[str, Any] = {
    "works_beside_steps": False,
    "encodes_differences": False,
    "keeps_survivors_together": False,
    "merges_by_blocks": False,
    "syncers_catch_up": False,
    "restores_any_merge": False,
    "keeps_missed_steps": False,
}
_UNTIL_0_5_0: dict[str, Any] = {
    "trains_in_turns": False,
    "ends_with_merge": False,
    "trains_on_cpu": False,
}
_UNTIL_0_6_0: dict[str, Any] = {
    "drops_stale_steps": False,
    "averages_after_pause": False,
    "awaits_earlier_merges": True,
    "paces_pulls": False,
    "ranks": 1,
    "size_scale": 1.0,
}
_UNTIL_0_7_0: dict[str, Any] = {
    "awaits_busy_links": False,
}
_UNTIL_0_8_0: dict[str, Any] = {
    "estimates_whole_batch": False,
    "plain_bf16": False,
}
_UNTIL_0_9_0: dict[str, Any] = {
    "logs_updates": False,
}
_UNTIL_0_10_0: dict[str, Any] = {
    "eases_catch_up": False,
}


def rules_of(part: Mapping[str, Any]) -> dict[str, Any]:
    """Return all fields of `gossamer.comm.rules.Rules`, from a tape's line about a part."""
    before = _UNTIL_0_2_0 | _UNTIL_0_3_0 | _UNTIL_0_4_0 | _UNTIL_0_5_0 | _UNTIL_0_6_0
    before |= _UNTIL_0_7_0 | _UNTIL_0_8_0 | _UNTIL_0_9_0 | _UNTIL_0_10_0
    return {name: part.get(name, former) for name, former in before.items()}


def formerly_rounded(method: Any) -> dict[str, Any]:
    """Return the tensors that a gossip method's joiner also got with fewer bits, up to 0.4.0."""
    is_gossip = method.sends and method.sends.points and not method.sends.averages
    return {"parameters": "bf16", "state.*": "bf16"} if method.compresses and is_gossip else {}


def with_views_moved[E: tuple[Any, ...]](events: Iterable[E]) -> Iterator[E]:
    """Yield a version 1 tape's events, with `MOVED_VIEWS` before the computations that led to them.

    Today's averages ask for these views after fewer computations. "ahead" was asked once before
    each segment's contributions, so it holds from those of the segment before.
    """
    held: list[E] = []
    for event in events:
        key = event[0]
        if key in MOVED_VIEWS:
            held.insert(0 if key == _AHEAD else _start_of_computations(held), event)
        else:
            held.append(event)
        if key in (("boundary",), _AHEAD) or _is_received(key, _CONTRIBUTION):
            yield from held
            held = []
    yield from held


def _start_of_computations[E: tuple[Any, ...]](events: list[E]) -> int:
    """Return the index at which the computations at the end of `events` begin.

    After a vote they are the all-reduce's, even if another task's training has ended among them.
    """
    keys = [event[0] for event in reversed(events)]
    count = len(list(takewhile(lambda key: key[0] in _WORK, keys)))
    if count == len(keys) or not _is_received(keys[count], _VOTE):
        count = len(list(takewhile(lambda key: key == COMPUTE, keys)))
    return len(events) - count


def _is_received(key: tuple[Any, ...], phase: int) -> bool:
    return bool(key[0] == "recv" and key[-1].phase == phase)
