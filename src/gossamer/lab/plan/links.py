"""The network between sites, from one link, a link for each site, or a matrix of rates."""

import re
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from gossamer.core.checks import prefixed
from gossamer.core.files.text_files import find_file
from gossamer.core.units import parse_latency, parse_rate, units_needed
from gossamer.errors import ConfigError, nearest
from gossamer.recipe.loading import read_network
from gossamer.sim.network.settings import Limit, Network, PairLink, RelayLink, WorkerLink

Matrix = Sequence[Sequence[float]]
"""A number for each (source, destination); the diagonal is ignored."""

PROBED = "probe"
"""In place of a relay: worker 0 of a probe's file, which is no site of the plan."""

_RATES = ("bandwidth", "upload", "download")
_LINK_KEYS = (*_RATES, "latency")


def network_of(given: object, num_sites: int, base: Path = Path()) -> Network:
    """Return the network that `given` stands for.

    Args:
        given: a link ("1Gbit/s", or "upload=50Mbit/s,download=1Gbit/s,latency=40ms"), a list with
            each site's, a matrix of the rates between them, a recipe's [network] table, or a file
            that has one, such as `gossamer probe` writes.
        num_sites: the site count of the plan.
        base: the folder in which a file is looked for.

    Raises `ConfigError`.
    """
    if isinstance(given, Network):
        return given
    if isinstance(given, list | tuple) and len(given) == 1:
        given = given[0]
    if isinstance(given, list | tuple):
        return _of_list(given, num_sites)
    if isinstance(given, str) and not _names_file(given, base):
        return Network(**_link(given))
    table = read_network(given, base)
    if not isinstance(table, dict):
        raise ConfigError(f"network: a rate, a list, a table or a file expected; got {given!r}")
    with units_needed():
        network = Network(**table)
    if len(network.workers) == num_sites + 1 and network.relay == RelayLink(worker=0):
        raise ConfigError(
            f"network: it has {num_sites + 1} sites, and the plan {num_sites}; add a site, or "
            f"--relay {PROBED} if worker 0 only relays"
        )
    network.validate_for(num_sites)
    return network


def _names_file(given: str, base: Path) -> bool:
    """Return whether a text is the name of a file, and not a link."""
    if given.lower().endswith(".toml"):
        return True
    return bool(given) and "=" not in given and find_file(given, base) is not None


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
    links = [_link(link) for link in given]
    workers = [WorkerLink(worker=i, **link) for i, link in enumerate(links)]
    return Network(bandwidth=max(link["bandwidth"] for link in links), workers=tuple(workers))


def _link(given: object, setting: str = "network") -> dict[str, Any]:
    """Return the values of a link: a rate, a table, or a text such as "1Gbit/s,latency=40ms".

    Its `bandwidth` is that of the faster direction, if both have their own.
    """
    table: dict[str, object] = {"bandwidth": given}
    if isinstance(given, Mapping):
        table = dict(given)
    elif isinstance(given, str) and "=" in given:
        # A comma between digits belongs to a number.
        parts = [part.rpartition("=") for part in re.split(r"(?<!\d),|,(?!\d)", given)]
        table = {key.strip().lower() or "bandwidth": value.strip() for key, _, value in parts}
        if len(table) < len(parts):
            raise ConfigError(f"{setting}: {given!r} has two values for one key; give each once")
    values = {}
    for key, value in table.items():
        if key not in _LINK_KEYS:
            raise ConfigError(f"{setting}: a link has no {key!r}; {nearest(key, _LINK_KEYS)}")
        values[key] = _latency(value, setting) if key == "latency" else _rate(value, setting)
    if "bandwidth" not in values:
        if "upload" not in values or "download" not in values:
            raise ConfigError(
                f"{setting}: {given!r} lacks a rate; give one for both directions, or upload and "
                f"download"
            )
        values["bandwidth"] = max(values["upload"], values["download"])
    return values


def _rate(given: object, setting: str = "network") -> float:
    try:
        with units_needed():
            return parse_rate(given)
    except ValueError as error:
        other = "a file that ends in .toml" if setting == "network" else "a site's name or index"
        is_rate = str(given).lstrip()[:1].isdecimal()
        raise ConfigError(f"{setting}: {error}{'' if is_rate else f', or {other}'}") from None


def _latency(given: object, setting: str) -> float:
    if isinstance(given, str) and given.replace(".", "").strip("0").isdecimal():  # ms, or seconds?
        raise ConfigError(f"{setting}: latency {given} needs a unit, such as {given}ms")
    with prefixed(f"{setting}: latency", ValueError), units_needed():
        return parse_latency(given)


def relay_of(given: object, names: Sequence[str]) -> RelayLink:
    """Return the relay that `given` stands for: a site's name or index, or a link of its own.

    Args:
        names: the names of the sites.

    Raises `ConfigError`.
    """
    if isinstance(given, str) and names.count(given) > 1:
        raise ConfigError(f"relay: several sites are called {given}; give the index of one, from 0")
    if isinstance(given, str) and given in names:
        return RelayLink(worker=names.index(given))
    if not str(given).isdecimal():
        return RelayLink(**_link(given, "relay"))
    if (index := int(str(given))) >= len(names):
        raise ConfigError(f"relay: there is no site {index}; the sites are 0 to {len(names) - 1}")
    return RelayLink(worker=index)


def with_first_as_relay(network: Network) -> Network:
    """Return a probe's network in which worker 0 only relays, and the others are the sites."""
    own = [link.model_dump(exclude={"worker"}) for link in network.workers if link.worker == 0]
    if not own or network.relay not in (None, RelayLink(worker=0)):
        raise ConfigError(
            f"relay: {PROBED!r} is worker 0 of a file that `gossamer probe` wrote; give that file "
            f"with --link, or another relay"
        )
    return changed(without(changed(network, {"relay": None}), 0), {"relay": own[0]})


def with_relay(network: Network, relay: RelayLink) -> Network:
    """Return the network with another relay; what was measured through the old one is dropped."""
    if relay == network.relay:
        return network
    measured = [link for link in network.pairs if link.relayed]
    bare = {"source", "destination", "both_ways", "relayed"}
    pairs = [link.model_dump(include=bare) if link.relayed else link for link in network.pairs]
    return changed(network, {"relay": placed(relay, measured), "pairs": pairs})


def placed(relay: RelayLink, pairs: Sequence[PairLink]) -> RelayLink:
    """Return a relay that, unless its place is known, stands halfway on the longest of paths."""
    latencies = [link.latency for link in pairs if link.latency]
    if relay.worker is not None or relay.latency is not None or not latencies:
        return relay
    return RelayLink(**{**relay.model_dump(exclude_unset=True), "latency": max(latencies) / 2})


def changed(network: Network, values: Mapping[str, object]) -> Network:
    """Return the network with other values. Raises `ConfigError`."""
    given = {name: getattr(network, name) for name in network.model_fields_set}
    return Network(**{**given, **values})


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
    partners; so much can be known from pairs. The relay's site has also carried each relayed pair.

    Args:
        rates: bytes per second from row to column.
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
        upload[relay] = max(upload[relay], rates[i][j])
        download[relay] = max(download[relay], rates[i][j])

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


def site_rates(network: Network, num_sites: int) -> list[float]:
    """Return the rate of each site's link, in its slower direction."""
    rates = [network.bandwidth] * num_sites
    for link in network.workers:
        given = [rate for rate in (link.upload, link.download, link.bandwidth) if rate is not None]
        rates[link.worker] = min(given, default=network.bandwidth)
    return rates


def slowest_link(network: Network, num_sites: int) -> int | None:
    """Return the site whose link is slower than all others; None where there is no such site."""
    rates = site_rates(network, num_sites)
    slowest = min(rates)
    return rates.index(slowest) if rates.count(slowest) == 1 else None


def without(network: Network, site: int) -> Network:
    """Return the network of the other sites, which are numbered anew; it is not the relay's."""
    values = network.model_dump(exclude_unset=True)
    if network.outbound_only is not None:
        values["outbound_only"] = [i - (i > site) for i in network.outbound_only if i != site]
    if network.relay is not None and (host := network.relay.worker) is not None:
        values["relay"] = RelayLink(worker=host - (host > site))
    for name, keys in (("workers", ("worker",)), ("pairs", ("source", "destination"))):
        values[name] = [
            {**link, **{key: link[key] - (link[key] > site) for key in keys}}
            for link in values.get(name, ())
            if all(link[key] != site for key in keys)
        ]
    return Network(**values)


def scaled(network: Network, factor: float) -> Network:
    """Return the same network with all rates multiplied, but for those that TCP limits."""

    def faster(values: dict[str, Any]) -> dict[str, Any]:
        rates = {key: values[key] for key in _RATES if values.get(key)}
        return {**values, **{key: rate * factor for key, rate in rates.items()}}

    values = faster({"bandwidth": network.bandwidth, **network.model_dump(exclude_unset=True)})
    values["workers"] = [faster(link) for link in values.get("workers", ())]
    values["pairs"] = [
        link if link.is_limited_by_tcp else faster(link.model_dump(exclude_unset=True))
        for link in network.pairs
    ]
    if network.relay is not None:
        values["relay"] = faster(values["relay"])
    return Network(**values)
