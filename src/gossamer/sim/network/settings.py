"""The settings of the simulated network: a recipe's [network] table."""

from collections import Counter
from collections.abc import Container
from itertools import permutations
from typing import Annotated, Any, Literal, Self

from pydantic import Field, NonNegativeInt, model_validator

from gossamer.core.settings import Scope, Settings
from gossamer.core.units import Duration, Latency, Rate
from gossamer.errors import ConfigError
from gossamer.runtime.membership.spec import KEEPALIVE_S

_BANDWIDTH_MIN = 0.125  # bytes per second; below, shares of it would be rounded to nothing
BANDWIDTH_MAX = 1e12  # keeps rates within 64 bits


def _rate_field(description: str) -> float | None:
    value: float | None = Field(
        default=None, ge=_BANDWIDTH_MIN, le=BANDWIDTH_MAX, description=description
    )
    return value


class WorkerLink(Settings):
    """One worker's link, where it differs from the rest."""

    worker: int = Field(ge=0, description="index of the worker")
    bandwidth: Rate | None = _rate_field("rate in each direction; if unset: `network.bandwidth`")
    upload: Rate | None = _rate_field("rate at which the worker sends; if unset: its `bandwidth`")
    download: Rate | None = _rate_field(
        "rate at which the worker receives; if unset: its `bandwidth`"
    )
    latency: Latency | None = Field(
        default=None,
        ge=0,
        description="one-way latency; between two workers the larger one applies; if unset: "
        "`network.latency`",
    )


Limit = Literal["rate", "window", "loss"]
"""What keeps a path from carrying more: the link itself, TCP's windows, or lost packets."""


class PairLink(Settings):
    """The path between two workers, where it differs from their links."""

    source: int = Field(ge=0, description="index of the sending worker", examples=[0])
    destination: int = Field(ge=0, description="index of the receiving worker", examples=[1])
    bandwidth: Rate | None = _rate_field(
        "rate of this path; the links of both workers limit it, too; if unset: no other limit"
    )
    latency: Latency | None = Field(
        default=None,
        ge=0,
        description="one-way latency of this path; if unset: that of the workers' links",
    )
    both_ways: bool = Field(default=True, description="also applies from destination to source")
    startup: Duration | None = Field(
        default=None,
        ge=0,
        description="time that a large transfer after a pause takes beyond its latency and its "
        "size divided by the rate: mostly TCP's slow start; if unset: none",
    )
    limit: Limit | None = Field(
        default=None,
        description='what `gossamer probe` found to limit `bandwidth`: the "rate" of the link, '
        'or TCP\'s "window" or "loss", which a faster link does not change',
    )
    relayed: bool | None = Field(
        default=None,
        description="the path leads through `network.relay`, and its other values are those of "
        "both legs together; if unset: it does if both workers are in `network.outbound_only`, "
        "and then the values of this direct path do not apply",
    )

    @property
    def is_limited_by_tcp(self) -> bool:
        """Return whether its rate is that of its connections, on a link that could carry more."""
        return self.limit in ("window", "loss")

    def directions(self) -> list[tuple[int, int]]:
        """The (source, destination) pairs that it applies to."""
        there = (self.source, self.destination)
        return [there, there[::-1]] if self.both_ways else [there]


class RelayLink(Settings):
    """The relay between workers of which neither can dial the other."""

    worker: int | None = Field(
        default=None,
        ge=0,
        description="index of the worker whose site hosts it, and whose link it shares; if "
        "unset: it has a link of its own",
    )
    bandwidth: Rate | None = _rate_field("rate in each direction; if unset: `network.bandwidth`")
    upload: Rate | None = _rate_field("rate at which the relay sends; if unset: its `bandwidth`")
    download: Rate | None = _rate_field(
        "rate at which the relay receives; if unset: its `bandwidth`"
    )
    latency: Latency | None = Field(
        default=None,
        ge=0,
        description="one-way latency; between it and a worker the larger one applies; if unset: "
        "`network.latency`",
    )

    @model_validator(mode="after")
    def _check(self) -> Self:
        own = [key for key, value in self if key != "worker" and value is not None]
        if self.worker is not None and own:
            raise ValueError(
                f"{own[0]}: a relay at the site of worker {self.worker} has that worker's link; "
                f"leave out one of worker and {own[0]}"
            )
        return self


FailureUnit = Literal["worker", "step", "transfer", "collective"]


class Network(Settings):
    """The simulated links: bandwidth, latency, and the probability of a failure."""

    bandwidth: Annotated[Rate, Scope.PLAYED] = Field(
        default=12.5e6,
        validate_default=False,
        ge=_BANDWIDTH_MIN,
        le=BANDWIDTH_MAX,
        description="bandwidth of each worker's link, in each direction",
    )
    upload: Rate | None = _rate_field("rate at which each worker sends; if unset: `bandwidth`")
    download: Rate | None = _rate_field("rate at which each worker receives; if unset: `bandwidth`")
    latency: Annotated[Latency, Scope.PLAYED] = Field(
        default=0.0, ge=0, description="one-way latency between two workers"
    )
    workers: tuple[WorkerLink, ...] = Field(
        default=(), description="links of single workers that differ from the rest"
    )
    pairs: tuple[PairLink, ...] = Field(
        default=(), description="paths between two workers with a bandwidth or latency of their own"
    )
    outbound_only: tuple[NonNegativeInt, ...] | None = Field(
        default=None,
        description="indices of the workers and syncers that accept no inbound connections; "
        "traffic between two of them goes through the relay",
        examples=[[1, 2]],
    )
    relay: RelayLink | None = Field(
        default=None,
        description="where the relay runs; if unset: on a machine of its own, with a link like "
        "a worker's",
    )
    connections: int | None = Field(
        default=None,
        ge=1,
        description="largest number of TCP connections between two workers; with it, latency also "
        "costs slow start, and their windows limit the rate; if unset: a transfer "
        "has its full rate at once",
    )
    failure_probability: Annotated[float, Scope.FAULT] = Field(
        default=0.0, ge=0, lt=1, description="probability that a `failure_unit` fails"
    )
    failure_unit: Annotated[FailureUnit, Scope.FAULT] = Field(
        default="worker",
        description='what fails together: "worker": the link of one worker for a whole '
        'collective; "step": a step of a collective; "transfer": a single transfer; '
        '"collective": a whole collective',
    )
    corruption_probability: Annotated[float, Scope.FAULT] = Field(
        default=0.0,
        ge=0,
        lt=1,
        description="probability that the data of a transfer arrives damaged",
    )
    deadline: Annotated[Duration | None, Scope.PROGRAMS | Scope.REAL] = Field(
        default=None,
        gt=0,
        description="timeout after which an awaited message counts as lost, unless the transfers "
        "of its average still make progress; an all-reduce that needs all workers waits for "
        "stragglers; if unset: 2 minutes between real processes, and in a simulation computed from "
        "the network, the model and the step time",
    )
    keepalive: Annotated[Duration, Scope.PROGRAMS | Scope.REAL] = Field(
        default=KEEPALIVE_S,
        gt=0,
        description="time after which a transfer without progress has failed, and a connection "
        "to the coordinator without an answer is lost; real connections get twice as long, and "
        "transfers up to four times while their peer answers; on a real link with a long queue it "
        "grows by itself",
    )

    @model_validator(mode="after")
    def _check(self) -> Self:
        workers = [link.worker for link in self.workers]
        for worker in workers:
            if workers.count(worker) > 1:
                raise ValueError(f"workers: worker {worker} is given more than once")
        pairs = Counter(pair for link in self.pairs for pair in link.directions())
        for (source, destination), count in pairs.items():
            if source == destination:
                raise ValueError(f"pairs: worker {source} has no link to itself")
            if count > 1:
                raise ValueError(
                    f"pairs: the path {source} -> {destination} is given more than once "
                    f"(both_ways covers both directions)"
                )
        host = self.relay.worker if self.relay is not None else None
        if host in (self.outbound_only or ()):
            raise ValueError(
                f"relay.worker: worker {host} is in outbound_only, but a relay has to accept "
                f"connections; choose another site"
            )
        for link in self.pairs:
            if link.relayed and host in (link.source, link.destination):
                raise ValueError(
                    f"pairs: the path {link.source} -> {link.destination} cannot be relayed, as "
                    f"the relay stands at one of its ends; leave out relayed, or move the relay"
                )
        return self

    def relayed_pairs(self) -> list[tuple[int, int]]:
        """Return the (source, destination) pairs whose transfers pass the relay, sorted."""
        pairs = set(permutations(set(self.outbound_only or ()), 2))
        for link in self.pairs:
            if link.relayed:
                pairs.update(link.directions())
            elif link.relayed is not None:
                pairs.difference_update(link.directions())
        return sorted(pairs)

    def identity(self) -> dict[str, Any]:
        """Return the settings as JSON, for the hash of a trace and the header of a checkpoint.

        Both contain the settings of the first release even where they are not given, and later
        ones only where they are.
        """

        def without_unused(values: dict[str, Any], *later: str) -> dict[str, Any]:
            return {k: v for k, v in values.items() if v is not None or k not in later}

        values = without_unused(
            self.model_dump(mode="json"), "outbound_only", "relay", "connections"
        )
        pairs = [without_unused(link, "startup", "limit", "relayed") for link in values["pairs"]]
        return {**values, "pairs": pairs}

    def validate_for(self, num_workers: int, hosted: Container[int] = ()) -> None:
        """Raise `ConfigError` where an override names an absent peer, or one without a link."""
        named = [("workers", link.worker) for link in self.workers]
        for link in self.pairs:
            named += [("pairs", link.source), ("pairs", link.destination)]
        named += [("outbound_only", worker) for worker in self.outbound_only or ()]
        if self.relay is not None and self.relay.worker is not None:
            named.append(("relay", self.relay.worker))
        for section, worker in named:
            if worker in hosted:
                raise ConfigError(
                    f"network.{section}: {worker} is a syncer that shares its site's link; name "
                    f"that site's worker"
                )
            if worker >= num_workers:
                raise ConfigError(
                    f"network.{section}: worker {worker} is not in this run, which has "
                    f"{num_workers} workers (0 to {num_workers - 1})"
                )
