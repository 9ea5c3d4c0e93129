"""The network between sites, from one rate, a rate for each site, or a matrix of rates."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

from gossamer.errors import ConfigError
from gossamer.recipe.loading import read_network
from gossamer.sim.network.settings import Limit, Network, PairLink, RelayLink, WorkerLink
from gossamer.utils.units import parse_rate, units_needed

Matrix = Sequence[Sequence[float]]
"""A number for each (source, destination); the diagonal is ignored."""


def network_of(given: object, num_sites: int, base: Path = Path()) -> Network:
    """Return the network that `given` stands for.

    Args:
        given: a rate ("1Gbit/s"), a list with each site's, a matrix of the rates between them, a
            recipe's [network] table, or a file that has one, such as `gossamer probe` writes.
        num_sites: of the plan.
        base: the folder in which a file is looked for.

    Raises `ConfigError`.
    """
    if isinstance(given, list | tuple) and len(given) == 1:
        given = given[0]
    if isinstance(given, list | tuple):
        return _of_list(given, num_sites)
    if isinstance(given, str) and not given.endswith(".toml"):
        return Network(bandwidth=_rate(given))
    table = read_network(given, base)
    if not isinstance(table, dict):
        raise ConfigError(f"network: a rate, a list, a table or a file expected; got {given!r}")
    with units_needed():
        network = Network(**table)
    network.validate_for(num_sites)
    return network


def _of_list(given: Sequence[Any], num_sites: int) -> Network:
    if len(given) != num_sites:
        raise ConfigError(
            f"network: one rate for all or one for each of the {num_sites} sites expected; got "
            f"{len(given)}"
        )
    if all(isinstance(row, list | tuple) for row in given):
        if any(len(row) != num_sites for row in given):
            raise ConfigError(f"network: a matrix of {num_sites} x {num_sites} rates expected")
        rates = [
            [0.0 if i == j else _rate(rate) for j, rate in enumerate(row)]
            for i, row in enumerate(given)
        ]
        return network_of_pairs(rates)
    rates_of_sites = [_rate(rate) for rate in given]
    workers = [WorkerLink(worker=i, bandwidth=rate) for i, rate in enumerate(rates_of_sites)]
    return Network(bandwidth=max(rates_of_sites), workers=tuple(workers))


def _rate(given: object) -> float:
    try:
        with units_needed():
            return parse_rate(given)
    except ValueError as error:
        raise ConfigError(f"network: {error}, or a file that ends in .toml") from None


def network_of_pairs(
    rates: Matrix,
    latencies: Matrix | None = None,
    *,
    startups: Matrix | None = None,
    limits: Sequence[Sequence[Limit | None]] | None = None,
    relayed: Collection[tuple[int, int]] = (),
    relay: int = 0,
) -> Network:
    """Return the network in which each pair, when it has the links for itself, has these values.

    A site sends and receives as fast as it does with its best partner, whatever the number of
    partners; so much can be known from pairs. The relay's site has also carried both directions of
    each relayed pair at once.

    Args:
        rates: bytes per second from row to column, while data flow in both directions.
        latencies: seconds one way; None: none.
        startups: seconds; see `PairLink.startup`.
        limits: what limits each rate.
        relayed: the (source, destination) pairs that pass the relay.
        relay: the site at which it stands.
    """
    sites = range(len(rates))
    upload = [max(rates[i][j] for j in sites if j != i) for i in sites]
    download = [max(rates[i][j] for i in sites if j != i) for j in sites]
    for i, j in relayed:
        carried = rates[i][j] + (rates[j][i] if (j, i) in relayed else 0.0)
        upload[relay] = max(upload[relay], carried)
        download[relay] = max(download[relay], carried)

    def path(i: int, j: int) -> PairLink:
        known = {"latency": latencies, "startup": startups, "limit": limits}
        values: dict[str, Any] = {key: rows[i][j] for key, rows in known.items() if rows}
        if (i, j) in relayed:
            values["relayed"] = True
        return PairLink(source=i, destination=j, bandwidth=rates[i][j], both_ways=False, **values)

    return Network(
        bandwidth=max(upload),
        workers=tuple(WorkerLink(worker=i, upload=upload[i], download=download[i]) for i in sites),
        pairs=tuple(path(i, j) for i in sites for j in sites if i != j),
        relay=RelayLink(worker=relay) if relayed else None,
    )


def slowest_link(network: Network, num_sites: int) -> int | None:
    """Return the site whose link is slower than all others; None where there is no such site."""
    rates = [network.bandwidth] * num_sites
    for link in network.workers:
        given = [rate for rate in (link.upload, link.download, link.bandwidth) if rate is not None]
        rates[link.worker] = min(given, default=network.bandwidth)
    slowest = min(rates)
    return rates.index(slowest) if rates.count(slowest) == 1 else None


def without(network: Network, site: int) -> Network:
    """Return the network of the other sites, which are numbered anew."""
    values = network.model_dump(exclude_unset=True)
    for name, keys in (("workers", ("worker",)), ("pairs", ("source", "destination"))):
        values[name] = [
            {**link, **{key: link[key] - (link[key] > site) for key in keys}}
            for link in values.get(name, ())
            if all(link[key] != site for key in keys)
        ]
    return Network(**values)


def scaled(network: Network, factor: float) -> Network:
    """Return the same network with all rates multiplied."""

    def faster(values: dict[str, Any]) -> dict[str, Any]:
        rates = {key: values[key] for key in ("bandwidth", "upload", "download") if values.get(key)}
        return {**values, **{key: rate * factor for key, rate in rates.items()}}

    values = faster({"bandwidth": network.bandwidth, **network.model_dump(exclude_unset=True)})
    for name in ("workers", "pairs"):
        values[name] = [faster(link) for link in values.get(name, ())]
    return Network(**values)
