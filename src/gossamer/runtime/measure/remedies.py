"""The table of what holds runs back and what helps, for warnings and for the verdict."""

from collections.abc import Callable
from typing import Literal, NamedTuple

from gossamer.runtime.measure.costs import Setup

Kind = Literal[
    "undivided_batch",
    "fixed_step_time",
    "repeated_work",
    "shared_cores",
    "slow_site",
    "slow_link",
    "weight_transfers",
    "later_transfers",
    "busy_syncer",
    "busy_worker",
    "absence",
    "lost_host",
    "waiting",
]


class Facts(NamedTuple):
    """The facts about a cause that decide which remedies apply.

    Args:
        can_divide: see `Workload`.
        awaited_speed: of a slow site that the others wait for, as a share of theirs.
        shortfall: the factor by which the links are too slow for dense merges.
        cores: the most that a syncer can use.
        fitting: a sentence with the settings that `runtime.remedies` has computed for the links.
    """

    setup: Setup
    can_divide: bool = False
    awaited_speed: float | None = None
    shortfall: float | None = None
    cores: int = 1
    fitting: str = ""


class _Remedy(NamedTuple):
    text: str  # with fields of `Facts`
    applies: Callable[[Facts], object] = lambda _: True


_FEWER_PARAMETERS = _Remedy(
    "train fewer parameters, as with LoRA", lambda facts: not facts.setup.is_mostly_frozen
)
_REMEDIES: dict[Kind, tuple[_Remedy, ...]] = {
    "undivided_batch": (
        _Remedy("set train.global_batch=keep", lambda facts: facts.can_divide),
        _Remedy("shorten the program's loop", lambda facts: not facts.can_divide),
    ),
    "fixed_step_time": (_Remedy("give the program a larger batch"), _Remedy("use fewer sites")),
    "repeated_work": (_Remedy("evaluate and save less often"),),
    "shared_cores": (_Remedy("give each site more cores of its own"),),
    "slow_site": (
        _Remedy(
            "set {setup.without_waits}",
            lambda facts: facts.awaited_speed and facts.setup.without_waits,
        ),
        _Remedy(
            "give it {awaited_speed:.2g} times its batch (train.batch_sizes)",
            lambda facts: facts.awaited_speed,
        ),
        _Remedy(
            "use the preset `recommended`",
            lambda facts: facts.awaited_speed and not facts.setup.merges_fragments,
        ),
        _Remedy("replace it by a faster machine"),
    ),
    "slow_link": (
        _Remedy("use faster links", lambda facts: not facts.shortfall),
        _Remedy(
            "for dense merges use links about {shortfall:.0f} times as fast",
            lambda facts: facts.shortfall,
        ),
        _Remedy(
            "use the preset `recommended`, which trains while it sends",
            lambda facts: not facts.setup.merges_fragments,
        ),
        _FEWER_PARAMETERS,
    ),
    "weight_transfers": (
        _Remedy("give all sites the same seed if their first weights differ"),
        _Remedy("use faster links"),
        _FEWER_PARAMETERS,
    ),
    "later_transfers": (_Remedy("use faster links"), _FEWER_PARAMETERS),
    "busy_syncer": (
        _Remedy("give it up to {cores} free cores"),
        _Remedy("share the merging among more sites (with two: a new run with --spread-syncers)"),
    ),
    "busy_worker": (
        _Remedy("leave its ranks free cores, as with fewer workers in its loaders"),
        _Remedy("leave its GPUs room to merge there (cluster.state_on)"),
    ),
    "absence": (),
    "lost_host": (_Remedy("put the most reliable host first in --hosts"),),
    "waiting": (),
}


def remedy_for(kind: Kind, facts: Facts) -> str:
    """Return the remedies for a cause that the run does not use yet, as a sentence; or ""."""
    applying = [remedy for remedy in _REMEDIES[kind] if remedy.applies(facts)]
    choices = ", or ".join(remedy.text.format_map(facts._asdict()) for remedy in applying)
    sentence = choices[:1].upper() + choices[1:]
    return ". ".join(filter(None, (sentence, facts.fitting)))
