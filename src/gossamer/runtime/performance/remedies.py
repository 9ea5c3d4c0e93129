"""The settings that remove a bottleneck, computed from what `bottlenecks` has measured."""

import math
from collections.abc import Callable
from typing import NamedTuple

from gossamer.comm.codec import PLAIN, codec_of
from gossamer.comm.slow_links.stragglers import SHARE_MIN
from gossamer.core.units import format_bytes
from gossamer.methods.base import Method
from gossamer.runtime.performance.costs import ModelSize, Setup

EACH_STEP = frozenset({"data_parallel", "ad_psgd", "a2cid2", "dadam", "dsgd", "sgp"})
"""The methods that communicate in every step, whatever their H."""

_WAITING = 0.2  # of the training time, in a run that fits: goodput is above 80 %
_LOAD = 0.45  # of a round, for which a syncer's links are busy in a run that fits
_NOTABLE_BYTES = 10e9  # a run that sends less in all gets no advice on sending less
_CODECS = ("bf16", "int8", "int4")  # the mildest first


class RoundSeconds(NamedTuple):
    """Seconds of a round: training, waiting, waiting behind training, and bytes under way."""

    train_s: float
    blocked_s: float
    hidden_s: float
    transfer_s: float


class Load(NamedTuple):
    """The share of a round that its values need to a syncer, and back, on the slowest paths.

    Args:
        is_even: the learners' rates are alike, as where they share the syncer's link.
    """

    up: float
    down: float
    is_even: bool


def merges_fragments(method: Method) -> bool:
    """Return whether syncers merge parts of the model while the workers train."""
    return hasattr(method, "syncers_divide")


def setup_of(method: Method, size: ModelSize) -> Setup:
    """Return what `runtime.performance.causes` needs to know of a run."""
    return Setup(
        merges_fragments=merges_fragments(method),
        without_waits=_without_waits(method),
        is_mostly_frozen=size.is_mostly_frozen,
    )


def _without_waits(method: Method) -> str:
    """Return the settings that spare the others a slow worker; empty if the method has them."""
    if merges_fragments(method):
        waits = {"waits": False} if getattr(method, "waits", None) else {}  # unset: by the quorum
        return _changes(method, quorum=1, **waits)
    local_steps = getattr(method, "local_steps", None)
    if local_steps == "by_speed":
        return ""
    return "local_steps=by_speed" if local_steps == "equal" else "gasloc:local_steps=by_speed"


def for_slow_link(method: Method, exchange: RoundSeconds) -> str:
    """Return what spares the others one worker's slow link."""
    has_the_setting = getattr(method, "local_steps", None) in ("equal", "by_speed", "by_link")
    prefix = "" if has_the_setting else "gasloc:"
    waiting = exchange.blocked_s / exchange.train_s
    budget = {"round_budget": 1} if waiting < 1 else {}  # the default accepts a short wait
    effect = "do not wait" if SHARE_MIN * waiting <= 1 else "wait less"
    return f"With {prefix}{_changes(method, local_steps='by_time', **budget)} they {effect} for it"


def for_exchanges(method: Method, size: ModelSize, exchange: RoundSeconds) -> str:
    """Return the settings with which workers that wait for exchanges mostly train."""
    total_s = exchange.blocked_s + exchange.hidden_s
    transfer_s = min(total_s, exchange.transfer_s)
    has_blocking_mix = getattr(method, "mix2", "none") != "none"
    overlaps_whole_round = exchange.hidden_s > 0.9 * exchange.train_s
    # Fragments are due after a number of steps that does not grow with H.
    has_due_fragments = hasattr(method, "fragments")
    is_hidden = overlaps_whole_round and not has_blocking_mix and not has_due_fragments
    room_s = exchange.train_s if is_hidden else exchange.train_s * _WAITING
    if method.name in EACH_STEP:
        # An all-reduce sends up to twice as much as an exchange with one peer.
        all_reduce_factor = 1 if method.name == "data_parallel" else 2
        bytes_factor = all_reduce_factor / _share(size, method.codec_in_use)
        steps = _rounded_up(bytes_factor * total_s / (_WAITING * exchange.train_s))
        return _sentence([f"diloco:inner_steps={steps}"])
    if not method.is_built_in:  # how its traffic depends on its settings is unknown
        return f"It fits if it exchanges {_rounded_up(total_s / room_s)} times less often"

    def excess(codec: str, codec_down: str) -> float:
        share = _share(size, codec) / _share(size, method.codec_in_use)
        if method.num_syncers:
            share = max(share, _share(size, codec_down) / _share(size, _codec_down(method)))
        return (total_s - transfer_s * (1 - share)) / room_s

    return _sentence(_choices(method, size, excess))


def syncers_in_use(method: Method, num_workers: int) -> int:
    """Return the number of syncers without the spare ones, which wait for added sites."""
    return min(method.num_syncers, num_workers) if method.moves_fragments else method.num_syncers


def cycle_bytes(method: Method, size: ModelSize, num_workers: int) -> tuple[float, float, float]:
    """Return a round's bytes on one path: learner to syncer, back, and between two syncers."""
    syncers = syncers_in_use(method, num_workers)
    up = size.num_bytes * _share(size, method.codec_in_use)
    down = size.num_bytes * _share(size, _codec_down(method))
    if _is_across(method):
        return size.num_bytes, down, up * (num_workers / syncers + 1) / syncers
    return up / syncers, down / syncers, 0.0


def traffic_line(
    method: Method,
    size: ModelSize,
    num_workers: int,
    num_rounds: float,
    interval: float,
    *,
    start_bytes: float = 0,
    merge_size: float = 1,
) -> str:
    """Return what a run sends if it merges every `interval` steps, and how it can send less.

    Args:
        start_bytes: what the syncers have fetched from the sites before the first merge.
        merge_size: the bytes of a merge, as a share of a dense one's.
    """
    syncers = syncers_in_use(method, num_workers)
    dense_merges = merge_size * num_rounds * method.inner_steps / interval
    up, down, across = (dense_merges * part for part in cycle_bytes(method, size, num_workers))
    up += start_bytes / num_workers / syncers
    if _is_across(method):
        sent = f"each site's syncer about {format_bytes((syncers - 1) * across)}"
    elif method.spreads_syncers:
        own = (syncers - 1) * up + (num_workers - 1) * down
        sent = f"each site about {format_bytes(own)}, its syncer included"
        if num_workers > syncers:
            sent += f" ({format_bytes(syncers * up)} without one)"
    else:
        which = "each syncer" if syncers > 1 else "the syncer"
        sent = (
            f"each site about {format_bytes(syncers * up)}, and {which} "
            f"{format_bytes(num_workers * down)}"
        )
    line = (
        f"the run merges about every {interval:.0f} steps. Expected to send in total, as updates: "
        f"{sent}"
    )
    total_bytes = num_workers * syncers * (up + down)
    if total_bytes >= _NOTABLE_BYTES:
        # A limit on the bandwidth keeps the codec and the outer step; a fixed interval would not.
        line += ". To send less, which can raise the loss, limit the sites with --rate"
    return line


def has_fixed_overlap(method: Method) -> bool:
    """Return whether `due_steps` is written out."""
    return isinstance(getattr(method, "due_steps", None), int)


def for_merges(method: Method, size: ModelSize, load: Load, num_workers: int) -> str:
    """Return the settings with which the links to and from syncers are at most half busy."""

    def excess(codec: str, codec_down: str) -> float:
        up = load.up * _share(size, codec) / _share(size, method.codec_in_use)
        down = load.down * _share(size, codec_down) / _share(size, _codec_down(method))
        return max(up, down) / _LOAD

    is_fixed = has_fixed_overlap(method)
    first = "Leave due_steps out, so that the overlap follows the links" if is_fixed else ""
    if is_fixed and max(load.up, load.down) <= 0.5:
        return first
    choices = _choices(method, size, excess)
    is_at_sites = _is_across(method) or method.spreads_syncers
    has_crowded_syncers = load.is_even and num_workers > 2 * method.num_syncers
    if has_crowded_syncers and not is_at_sites:
        # A syncer's link has carried M / S models; a site's would carry 2 (M - 1) / M.
        share = 2 * (num_workers - 1) * method.num_syncers / num_workers**2
        spread = [f"syncers={num_workers},syncers_at=sites"]
        if share * excess(method.codec_in_use, _codec_down(method)) > 1:
            spread += _choices(method, size, lambda up, down: share * excess(up, down))[:1]
        choices.insert(
            0,
            f"{','.join(spread)} (a new run with --spread-syncers, if the "
            f"sites' links are as fast as the syncer's)",
        )
    return ". ".join(filter(None, (first, _sentence(choices))))


def _choices(method: Method, size: ModelSize, excess: Callable[[str, str], float]) -> list[str]:
    """Return the mildest codec that fits, or the strongest with a larger H; and a larger H alone.

    Args:
        excess: returns the factor by which H has to grow with a `codec` and a `codec_down`.
    """

    def steps(factor: float) -> str:
        # Fragments may have to be spread evenly over a round.
        unit = 1
        if not merges_fragments(method):
            unit = getattr(method, "fragments", None) or 1
        given = method.with_batch_divisor(1).inner_steps  # a run multiplies the setting itself
        count = math.ceil(_rounded_up(given * factor) / unit) * unit
        # `inner_steps` alone would end frequent merges, and with them the codec of fewest bits.
        if method.num_syncers and getattr(method, "merge_every", None) == "auto":
            return f"inner_steps={count},merge_every=auto"
        return f"inner_steps={count}"

    def smaller(present: str, other: str) -> str:
        return other if _share(size, other) < _share(size, present) else present

    present = {"codec": method.codec_in_use, "codec_down": _codec_down(method)}
    has_down = hasattr(method, "codec_down") and not _is_across(method)
    codecs = () if method.sends is None else _CODECS
    encoded = []
    for codec in codecs:
        if method.model_copy(update={"codec": codec}).codec_risk():
            continue
        new = {**present, "codec": smaller(method.codec_in_use, codec)}
        if has_down:
            new["codec_down"] = smaller(present["codec_down"], codec)
        factor = excess(*new.values())
        if factor < 0.9 * excess(*present.values()):
            changed = [f"{key}={value}" for key, value in new.items() if value != present[key]]
            if factor > 1:
                changed.append(steps(factor))
            encoded.append((max(1.0, factor), ",".join(changed)))
    best = sorted(encoded, key=lambda choice: choice[0])[:1]
    return [*(written for _, written in best), steps(excess(*present.values()))]


def _changes(method: Method, **wanted: object) -> str:
    """Return those of the settings that the method does not have yet, as KEY=VALUE,..."""
    new = (f"{key}={value}" for key, value in wanted.items() if getattr(method, key, None) != value)
    return ",".join(new).lower()


def _sentence(choices: list[str]) -> str:
    return "Settings that fit: " + "; or ".join(choices)


def _share(size: ModelSize, codec: str) -> float:
    """Return the bytes of an encoded model as a share of the plain one's."""
    if codec == PLAIN:
        return 1.0
    return codec_of(codec).num_bytes(size.numel) / size.num_bytes


def _codec_down(method: Method) -> str:
    return PLAIN if method.sends is None else method.sends.codec_down


def _is_across(method: Method) -> bool:
    return method.sends is not None and method.sends.across


def _rounded_up(number: float) -> int:
    """Return the next whole number with two significant digits."""
    unit: int = 10 ** max(0, len(str(math.ceil(number))) - 2)
    return math.ceil(number / unit) * unit
