"""The lines of `gossamer plan` on distance, on what limits a pair, and on the relay."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from gossamer.core.units import format_duration, write_rate
from gossamer.lab.experiments.pool import cores_to_fork_on, run_cells

if TYPE_CHECKING:
    from gossamer.lab.plan.estimate import RunEstimate
    from gossamer.lab.plan.network_costs import Cause
    from gossamer.lab.plan.question import Question

    Shares = Mapping[Cause, Mapping[str, float]]

_NOTICEABLE = 0.02  # of a run's time
_COMMON_LOSS = 0.01  # of the packets; a line that loses more is broken
_NAMED_MAX = 4  # methods or pairs in a line


def network_shares(question: Question, estimates: list[RunEstimate]) -> Shares:
    """Return the share of each method's time that distance and the relay cost, if there are any."""
    from gossamer.lab.plan.network_costs import causes_in, share_of

    shares: dict[Cause, dict[str, float]] = {}
    for cause in causes_in(question):
        cells = [(question, found, cause) for found in estimates]
        results = run_cells(share_of, cells, jobs=cores_to_fork_on(), label=cause)
        shares[cause] = dict(zip((found.method for found in estimates), results, strict=True))
    return shares


def network_lines(question: Question, shown: str, shares: Shares) -> list[str]:
    """Return what there is to say about the network, with the method `shown` first."""
    lines = []
    if max(shares.get("distance", {}).values(), default=0.0) >= _NOTICEABLE:
        lines.append(
            f"Distance costs {_costs(shares['distance'], shown)}: round trips, TCP's slow start "
            f"after each pause, and its windows."
        )
    lines += _limit_lines(question) + _loss_lines(question)
    if "relay" in shares:
        pairs = _pairs(question, question.links(num_syncers=1).relayed_pairs())
        lines.append(
            f"Relayed through {_relay(question)}: {pairs}. That costs "
            f"{_costs(shares['relay'], shown)}."
        )
    elif question.network.relay is not None or question.links(num_syncers=1).outbound_only:
        lines.append("Nothing is relayed: in each pair, one site accepts connections.")
    return lines


def _costs(shares: Mapping[str, float], shown: str) -> str:
    """Return the share of the method that is shown, and those of the fastest others that suffer."""
    others = [name for name, share in shares.items() if name != shown and share >= _NOTICEABLE]
    named = _few([f"{shares[name]:.0%} with {name}" for name in others], ", ")
    return f"{shares[shown]:.0%} of the time with {shown}" + (f" ({named})" if others else "")


def _limit_lines(question: Question) -> list[str]:
    lines = []
    for limit, words in (("window", "TCP's windows"), ("loss", "lost packets")):
        links = [link for link in question.network.pairs if link.limit == limit]
        if links:
            pairs = _pairs(question, (pair for link in links for pair in link.directions()))
            lines.append(f"Limited by {words}, so that a faster link would not help: {pairs}.")
    return lines


def _loss_lines(question: Question) -> list[str]:
    from gossamer.lab.plan.network_costs import largest_loss_risk

    risk = largest_loss_risk(question)
    if risk is None or risk.tolerated_loss >= _COMMON_LOSS:
        return []
    packets = float(f"{1 / risk.tolerated_loss:.1g}")
    return [
        f"Lost packets are not counted: over the round trip of {format_duration(risk.round_trip_s)}"
        f" between {_pairs(question, [(risk.source, risk.destination)])}, more than about 1 in "
        f"{packets:,.0f} would lower the rate. `gossamer probe` measures that."
    ]


def _relay(question: Question) -> str:
    network = question.links(num_syncers=1)
    relay = network.relay
    assert relay is not None
    if relay.worker is not None:
        return site_name(question, relay.worker)
    upload = relay.upload or relay.bandwidth or network.upload or network.bandwidth
    download = relay.download or relay.bandwidth or network.download or network.bandwidth
    rate = float(f"{8 * min(upload, download):.3g}") / 8  # read in bits
    return f"a machine of its own with {write_rate(rate)}"


def _pairs(question: Question, pairs: Iterable[tuple[int, int]]) -> str:
    unordered = sorted({(min(pair), max(pair)) for pair in pairs})
    return _few(
        [f"{site_name(question, i)} and {site_name(question, j)}" for i, j in unordered], "; "
    )


def site_name(question: Question, index: int) -> str:
    """Return a site's name, or its index where others have the same."""
    if index >= question.num_sites:
        return "the syncer"
    names = [str(site) for site in question.sites]
    return names[index] if names.count(names[index]) == 1 else f"site {index}"


def _few(parts: list[str], separator: str) -> str:
    more = [f"{len(parts) - _NAMED_MAX} more"] if len(parts) > _NAMED_MAX else []
    return separator.join(parts[:_NAMED_MAX] + more)
