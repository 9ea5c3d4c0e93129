"""The settings of a plan: model, sites, links and training tokens."""

import math
import re
from collections.abc import Collection, Mapping
from fractions import Fraction
from pathlib import Path
from typing import Annotated, Any, Literal, Self

from pydantic import AfterValidator, Field, model_validator

from gossamer.cluster.transport.growth import CONNECTIONS_MAX
from gossamer.core.checks import PLANNED_SITES_MAX
from gossamer.core.process.cores import THREADS_MAX
from gossamer.core.settings import Settings
from gossamer.core.units import Count, Duration, Rate, Size, format_count
from gossamer.decoupled.codec_costs import costs_with
from gossamer.decoupled.costs import MergeCosts, SiteWork
from gossamer.errors import ConfigError, nearest
from gossamer.lab.plan.hardware import GPUS, Gpu, parse_gpus
from gossamer.lab.plan.links import (
    PROBED,
    changed,
    network_of,
    placed,
    relay_of,
    site_rates,
    slowest_link,
    with_first_as_relay,
    with_relay,
    without,
)
from gossamer.lab.plan.model import PlannedModel, lora_count, planned_model
from gossamer.lab.plan.rank_costs import CPU_COPIES_S_PER_PARAMETER
from gossamer.notices import notify_once
from gossamer.runtime.default_syncers import SITES_MIN
from gossamer.runtime.membership.settings import Interval
from gossamer.runtime.performance.epoch_factor import Kind
from gossamer.sim.compute import BYTES_PER_VALUE, DISK_BYTES_PER_S, PayloadDtype, Timing
from gossamer.sim.network.settings import Network, PairLink, RelayLink
from gossamer.training.scaling.step_plan import StepPlan

YEAR_S = 365.0 * 86400.0
CORES_MIN = 0.1
_GPUS_OF_A_MACHINE = 8
_RESTART_BYTES = 12  # that a restart reads for each trained parameter: it and AdamW's two moments
_STEPS_MIN = 1000  # a short run gets smaller batches rather than fewer steps
_HOST = re.compile(r"[A-Za-z0-9_.-]*|[0-9A-Fa-f.]*:[0-9A-Fa-f.]*:[0-9A-Fa-f:.]*")
_UNITLESS_MAX = 1e6  # no GPU has so few bytes or operations per second


def _checked_host(host: str) -> str:
    if not _HOST.fullmatch(host):
        raise ValueError(f"a machine's name or IP address expected, without a port; got {host!r}")
    return host


Host = Annotated[str, AfterValidator(_checked_host)]


class PlannedSite(Settings):
    """A site with GPUs that are connected by fast links: one worker of the run."""

    gpus: str = Field(
        description='number and type of its GPUs; "2xCPU": two processes that train on CPUs',
        examples=["8xH100"],
    )
    name: str = Field("", description="name in the tables; if unset: its GPUs")
    price: float | None = Field(
        None,
        ge=0,
        description="price of one GPU for an hour; if unset: that of the plan",
        examples=[2.5],
    )
    share_of_peak: float = Field(
        0.4,
        gt=0,
        le=1,
        description="MFU: share of its peak performance that a GPU reaches in training",
    )
    flops: Count | None = Field(
        None,
        gt=0,
        description="peak performance of one GPU on dense bf16 matrices, in operations per "
        "second; if unset: from the table of known GPUs",
    )
    memory: Size | None = Field(
        None, gt=0, description="memory of one GPU; if unset: from the table of known GPUs"
    )
    cores: float | None = Field(
        None,
        ge=CORES_MIN,
        description="number of cores of a site that trains on CPUs, which its steps then share "
        "with its syncer and its messages; if unset: those have cores of their own",
    )
    inbound: bool = Field(
        True,
        description="whether it accepts inbound connections; two sites that both accept none "
        "communicate through a relay",
    )
    host: Host = Field(
        "", description="name or address of its first machine, for the commands that start the run"
    )

    @model_validator(mode="after")
    def _is_known(self) -> Self:
        name = self._parts()[1]
        if name not in GPUS and (self.flops is None or self.memory is None):
            raise ValueError(
                f"gpus: {name!r} is not in the table; give its flops and memory, or one that is "
                f"there ({nearest(name.upper(), GPUS)})"
            )
        if self.cores is not None and not self.trains_on_cpu:
            raise ValueError(f"cores: only for a site that trains on CPUs; got {self.gpus}")
        for key, value, unit in (("flops", self.flops, "TFLOPS"), ("memory", self.memory, "GB")):
            if value is not None and value < _UNITLESS_MAX:
                notify_once(
                    "unit_missing",
                    f"{key} = {value:g} is far too little for a GPU; if it lacks its unit, write "
                    f'"{value:g}{unit}"',
                )
        return self

    def _parts(self) -> tuple[int, str]:
        try:
            return parse_gpus(self.gpus)
        except ValueError as error:
            raise ValueError(f"gpus: {error}") from None

    @property
    def num_gpus(self) -> int:
        """Return the number of the site's GPUs."""
        return self._parts()[0]

    @property
    def trains_on_cpu(self) -> bool:
        """Return whether the site has processes on CPUs in place of GPUs."""
        return self._parts()[1].upper() == "CPU"

    @property
    def thread_speed(self) -> float:
        """Return the share of a core that one of its threads can get."""
        return min(1.0, self.cores or 1.0)

    @property
    def machines(self) -> tuple[int, int]:
        """Return the assumed number of the site's machines, and of the GPUs in each."""
        gpus = max(n for n in range(1, _GPUS_OF_A_MACHINE + 1) if self.num_gpus % n == 0)
        return self.num_gpus // gpus, gpus

    @property
    def gpu(self) -> Gpu:
        """Return the performance and the memory of one of the site's GPUs."""
        known = GPUS.get(self._parts()[1], Gpu(0.0, 0.0))
        return Gpu(self.flops or known.flops, self.memory or known.memory)

    @property
    def total_memory(self) -> float:
        """Return the bytes of all the site's GPUs."""
        return self.num_gpus * self.gpu.memory

    @property
    def flops_per_s(self) -> float:
        """Return the operations per second that training gets out of all the site's GPUs."""
        return self.num_gpus * self.gpu.flops * self.share_of_peak

    def __str__(self) -> str:
        return self.name or self.gpus


class Question(Settings):
    """All that a plan depends on."""

    parameters: Any = Field(
        description="the model: its number of parameters, a Hugging Face config.json, or a table "
        "with its shape",
        examples=["7B"],
    )
    lora: int | None = Field(
        None, ge=1, description="rank of LoRA adapters on all matrices of the blocks"
    )
    trainable: Count | None = Field(
        None, ge=1, description="number of parameters that are trained, if the others are frozen"
    )
    fine_tuning: bool | None = Field(
        None,
        description="whether the model is pretrained, and so needs fewer extra tokens; if unset: "
        "true with `lora`, and else the estimates cover both",
    )
    frozen_dtype: PayloadDtype = Field(
        "bf16", description='number format of frozen parameters; "int4" for QLoRA'
    )
    tokens: Count = Field(
        gt=0, description="number of training tokens, over all sites", examples=["140B"]
    )
    sites: tuple[PlannedSite, ...] = Field(
        min_length=2, max_length=PLANNED_SITES_MAX, description="the sites, two or more"
    )
    network: Network = Field(
        description="the links: one for all, a list with that of each site, a matrix of rates, a "
        "[network] table as in a recipe, or a file with one"
    )
    syncer_inbound: bool = Field(
        True,
        description="whether the syncer, in methods that have one, accepts inbound connections",
    )
    spread_syncers: bool = Field(
        False,
        description="whether decoupled_diloco has a syncer at each site, for a part of the model; "
        "if unset: with three or more open sites, unless the other choice is clearly faster",
    )
    syncer_cores: int = Field(
        THREADS_MAX,
        ge=1,
        description=f"number of CPU cores of a syncer, which uses at most {THREADS_MAX}",
    )
    plain_bf16: bool = Field(
        False,
        description="whether merges through a syncer are timed for bf16 weights without fp32 "
        "master weights, which need further copies",
    )
    sequence_length: int = Field(2048, ge=1, description="number of tokens in a sequence")
    inner_steps: int = Field(
        100, ge=1, le=100_000, description="H, number of inner steps in a round; if unset: searched"
    )
    step_tokens: Count = Field(
        2e6, ge=1, description="global batch size: tokens in one inner step of all sites together"
    )
    all_sites: bool = Field(
        False,
        description="use all sites, even if the run is faster without one that has a slow link",
    )
    batches: Literal["by_speed", "equal"] = Field(
        "by_speed",
        description='how the global batch is split among the sites: "by_speed", so that every site '
        'takes equally long, or "equal", where the slowest site determines the time',
    )
    step_time: Duration | None = Field(
        None,
        gt=0,
        description="time of an inner step at the fastest site, on its share of `step_tokens`; if "
        "unset: computed from its GPUs",
    )
    step_overhead: Duration = Field(
        0.0,
        ge=0,
        description="time that each inner step takes in addition, whatever its batch, such as the "
        "optimizer's",
    )
    payload_dtype: PayloadDtype = Field(
        "bf16", description="number format of the data that is sent; if unset: searched"
    )
    price: float | None = Field(
        None,
        ge=0,
        description="price of one GPU for an hour, at sites that have none of their own; if "
        "unset: costs are not computed",
    )
    fee: float | None = Field(None, ge=0, description="price of one GB that leaves a site")
    checkpoint_every: Interval | None = Field(
        None, description="rounds or time between checkpoints; 0: none; if unset: by their cost"
    )
    disk_rate: Rate = Field(
        DISK_BYTES_PER_S, gt=0, description="rate at which each machine's disk reads or writes"
    )
    failures: float = Field(0.0, ge=0, description="number of failures of one GPU in a year")
    failure_time: Duration = Field(
        600.0,
        ge=0,
        description="time that a site loses in a failure, including the work that it has to "
        "repeat; reading its state from its disk is added",
    )
    extra_loss: float | None = Field(
        None,
        ge=0,
        description="largest estimated loss of a method that may be recommended, as a share above "
        "that of data parallel training; if unset: any that more tokens make up for",
    )
    coordinator_host: Host = Field(
        "",
        description="name or address of the coordinator's machine, for the commands that start the "
        "run; if unset: the relay's site, or the open site with the fastest link",
    )
    port: int = Field(
        7700,
        ge=1,
        le=65535 - PLANNED_SITES_MAX - 1,
        description="the coordinator's port in these commands; sites and syncer take the next ones",
    )

    @property
    def num_sites(self) -> int:
        """Return M, the number of sites."""
        return len(self.sites)

    def model(self) -> PlannedModel:
        """Return the planned model."""
        planned: PlannedModel = self.parameters
        return planned

    @property
    def num_trained(self) -> float:
        """Return the number of parameters that are trained, and so sent and saved."""
        if self.lora is not None:
            return lora_count(self.model().shape, self.lora)
        return self.trainable or self.model().num_parameters

    @property
    def is_partly_frozen(self) -> bool:
        """Return whether only adapters, or a part of the model, are trained."""
        return self.num_trained < self.model().num_parameters

    @property
    def kind(self) -> Kind | None:
        """Return whether the run fine-tunes or trains from scratch; None if that is not given."""
        if self.fine_tuning is None:
            return "fine-tuning" if self.lora else None
        return "fine-tuning" if self.fine_tuning else "from scratch"

    @property
    def frozen_bytes(self) -> float:
        """Return the size of the parameters that are not trained."""
        frozen: float = self.model().num_parameters
        if not self.lora:  # adapters are no part of the model
            frozen -= self.num_trained
        return frozen * BYTES_PER_VALUE[self.frozen_dtype]

    @property
    def has_codec(self) -> bool:
        """Return whether the values are encoded before they are sent."""
        return self.payload_dtype not in ("fp32", "fp64")

    @property
    def payload_bytes(self) -> float:
        """Return the size of the trained parameters as they are sent."""
        return self.num_trained * BYTES_PER_VALUE[self.payload_dtype]

    @property
    def flops_per_token(self) -> float:
        """Return the operations of both passes: 6 for a parameter, and 4 for a frozen one."""
        model = self.model()
        return (4 + 2 * self.num_trained / model.num_parameters) * model.num_active

    @property
    def num_steps(self) -> float:
        """Return the steps in which data parallel training takes the tokens."""
        return self.tokens / self.step_tokens

    def step_plan(self) -> StepPlan:
        """Return the run's steps and batch: its sites divide the batch, and keep the steps."""
        largest_batch = self.step_tokens * max(self.shares())
        return StepPlan(
            sites=self.num_sites,
            steps=math.ceil(self.num_steps),
            global_batch=round(self.step_tokens),
            program_batch=round(largest_batch * self.num_sites),
            batch_divisor=Fraction(self.num_sites),
        )

    def closed_sites(self) -> set[int]:
        """Return the sites that accept no connection; a probe names only their pairs."""
        network = self.links()
        relayed = (i for pair in network.relayed_pairs() for i in pair)
        return {*(network.outbound_only or ()), *relayed}

    @property
    def spreads_by_default(self) -> bool:
        """Return whether a run on these sites has a syncer at each, unless told otherwise."""
        return self.num_sites >= SITES_MIN and not self.closed_sites()

    def coordinator_site(self, num_syncers: int) -> int | None:
        """Return the relay's site, or the open one with the fastest link; None: another machine."""
        if self.coordinator_host:
            hosts = [site.host for site in self.sites]
            if self.coordinator_host not in hosts:
                return None
            return hosts.index(self.coordinator_host)
        network = self.links(num_syncers)
        if network.relayed_pairs() and network.relay is not None:
            return network.relay.worker
        opened = sorted(set(range(self.num_sites)) - self.closed_sites())
        return max(opened, key=site_rates(network, self.num_sites).__getitem__, default=None)

    def syncer_site(self) -> int | None:
        """Return the site whose link the syncer shares; None: it has its own."""
        return self.coordinator_site(1) if self.syncer_inbound else None

    def links(self, num_syncers: int = 0) -> Network:
        """Return the network to simulate: with the sites' firewalls, and with TCP's limits.

        Raises `ConfigError` where the relay stands at a site that accepts no connection.
        """
        network = self.network
        closed = {i for i, site in enumerate(self.sites) if not site.inbound}
        closed.update(network.outbound_only or ())
        pairs = list(network.pairs)
        if not self.syncer_inbound:
            syncers = range(self.num_sites, self.num_sites + num_syncers)
            # A probe does not name the sites that accept no connection, but their pairs.
            probed = {i for link in pairs if link.relayed for i in (link.source, link.destination)}
            pairs += [
                PairLink(source=site, destination=syncer, relayed=True)
                for site in sorted(probed)
                for syncer in syncers
            ]
            closed.update(syncers)
        relay = network.relay or RelayLink()
        if relay.worker is not None and relay.worker in closed:
            raise ConfigError(
                f"relay: {self.sites[relay.worker]} accepts no connection, but a relay has to; "
                f"choose another site, or give the relay's own link, such as --relay 1Gbit/s"
            )
        between = [link for link in pairs if {link.source, link.destination} <= closed]
        ranks = min(site.num_gpus for site in self.sites)  # each fetches its own share
        values = {
            "pairs": pairs,
            "outbound_only": sorted(closed),
            "relay": placed(relay, between),
            "connections": network.connections or ranks * CONNECTIONS_MAX,
        }
        return changed(network, values)

    def changed(self, values: Mapping[str, object]) -> Question:
        """Return the question with other values. GPUs stay as fast as a given `step_time` says."""
        given = {name: getattr(self, name) for name in self.model_fields_set}
        other = Question(**{**given, **values})
        if self.step_time is None or "step_time" in values:
            return other
        step_time = self.step_time * other._computed_step_time() / self._computed_step_time()
        return other.model_copy(update={"step_time": step_time})

    def without_slowest_link(self) -> tuple[PlannedSite, Question] | None:
        """Return the site with the slowest link, and the question for the others.

        None where it has to stay: no link is slower than the others, there are only two sites,
        the relay stands there, or `all_sites` is set.
        """
        site = slowest_link(self.network, self.num_sites)
        if site is None or self.num_sites < 3 or self.all_sites:
            return None
        if self.network.relay is not None and self.network.relay.worker == site:
            return None
        return self.sites[site], self.without_sites([site])

    def without_sites(self, indices: Collection[int]) -> Question:
        """Return the question for the other sites, among which is the relay's."""
        network = self.network
        for index in sorted(indices, reverse=True):
            network = without(network, index)
        others = [site for index, site in enumerate(self.sites) if index not in indices]
        return self.changed({"sites": others, "network": network})

    def shares(self) -> list[float]:
        """Return the share of each site in the tokens of an inner step."""
        if self.batches == "equal":
            return [1 / self.num_sites] * self.num_sites
        speeds = [site.flops_per_s for site in self.sites]
        return [speed / sum(speeds) for speed in speeds]

    def step_times(self) -> list[float]:
        """Return the seconds of an inner step at each site."""
        fastest = self.step_time or self._computed_step_time()
        speeds = self._step_speeds()
        return [fastest * max(speeds) / speed + self.step_overhead for speed in speeds]

    def _step_speeds(self) -> list[float]:
        """Return the speeds that equal shares of the tokens would need for these step times."""
        speeds = [site.flops_per_s for site in self.sites]
        if self.batches == "by_speed":  # all take as long as with their mean speed
            speeds = [sum(speeds) / self.num_sites] * self.num_sites
        return speeds

    def _computed_step_time(self) -> float:
        """Return the seconds of an inner step at the fastest site, from its GPUs."""
        work = self.flops_per_token * self.step_tokens
        return work / self.num_sites / max(self._step_speeds())

    def merge_costs(self) -> MergeCosts:
        """Return the CPU time for each value of a merge through a syncer."""
        return costs_with(self.payload_dtype, self.num_trained)

    def site_work(self, site: PlannedSite) -> SiteWork:
        """Return the facts that decide the cost of such a merge at a site."""
        return SiteWork(
            model_values=self.num_trained,
            ranks=site.num_gpus,
            is_on_cpu=site.trains_on_cpu,
            plain_bf16=self.plain_bf16,
        )

    def merge_pause_s(self, site: PlannedSite, num_fragments: int) -> float:
        """Return the seconds that such a merge takes from a site's training, as its loop sees."""
        seconds = self.site_work(site).pause_s(self.num_trained, num_fragments, self.merge_costs())
        if site.cores is not None:
            copies_s = CPU_COPIES_S_PER_PARAMETER * self.num_trained / site.num_gpus
            seconds += copies_s / site.thread_speed
        return seconds

    def timing(self) -> Timing:
        """Return the simulator's settings for the sites."""
        times = self.step_times()
        return Timing(
            parameters=self.num_trained,
            payload_dtype=self.payload_dtype,
            ranks=min(site.num_gpus for site in self.sites),
            syncer_cores=self.syncer_cores,
            trains_on_cpu=any(site.trains_on_cpu for site in self.sites),
            plain_bf16=self.plain_bf16,
            disk_rate=min(map(self.disk_rate_of, self.sites)),
            step_time=min(times),
            speeds=tuple(min(times) / time for time in times),
        )

    def hourly_price(self, site: PlannedSite) -> float | None:
        """Return the price of a site for an hour; None where it has none."""
        price = self.price if site.price is None else site.price
        return None if price is None else price * site.num_gpus

    def disk_rate_of(self, site: PlannedSite) -> float:
        """Return the bytes per second of all a site's disks, as each rank has its own ranges."""
        num_machines, _ = site.machines
        return num_machines * self.disk_rate

    def restart_read_s(self, site: PlannedSite) -> float:
        """Return the seconds in which a site that restarts reads its state."""
        return _RESTART_BYTES * self.num_trained / self.disk_rate_of(site)

    def time_lost(self, site: PlannedSite) -> float:
        """Return the seconds that failures cost a site in each second."""
        failures_per_s = self.failures * site.num_gpus / YEAR_S
        return failures_per_s * (self.failure_time + self.restart_read_s(site))


def build_question(
    values: Mapping[str, Any], base: Path = Path(), options: Collection[str] = ()
) -> Question:
    """Return the question of a `plan.toml` or a command line.

    Args:
        values: by key; `relay` is a site's name or index, a link, or `PROBED`.
        base: the folder of `plan.toml`, in which files are looked for that it names.
        options: keys that the command line gave; their files are in the working directory.

    Raises `ConfigError`.
    """
    given = dict(values)
    if "codec" in given:  # a recipe's word for it
        given["payload_dtype"] = given.pop("codec")
    for key, example in (("parameters", "7B"), ("tokens", "140B"), ("network", "1Gbit/s")):
        if key not in given:
            option = "link" if key == "network" else key
            raise ConfigError(f"{key} is missing; give --{option} {example}, or a --file with it")
    sites = given.get("sites") or []
    if not isinstance(sites, list) or len(sites) < 2:
        raise ConfigError("two or more sites are needed, such as --site 8xH100 --site 8xA100")
    folders = {key: Path() if key in options else base for key in ("network", "parameters")}
    relay = given.pop("relay", None)
    if relay == PROBED:
        network = network_of(given["network"], len(sites) + 1, folders["network"])
        if len(network.workers) == len(sites):
            raise ConfigError(
                f"relay: with {PROBED!r} the probe needs a worker more than the plan's "
                f"{len(sites)} sites; if its worker 0 trains too, leave relay out"
            )
        given["network"] = with_first_as_relay(network)
    else:
        given["network"] = network_of(given["network"], len(sites), folders["network"])
    given["parameters"] = planned_model(given["parameters"], folders["parameters"])
    question = Question(**given)
    if relay not in (None, PROBED):
        found = relay_of(relay, [str(site) for site in question.sites])
        question = question.model_copy(update={"network": with_relay(question.network, found)})
    question.links()  # refuses an impossible relay once, and not for each method
    _check_frozen(question)
    return with_batch(question)


def _check_frozen(question: Question) -> None:
    if question.lora and question.trainable:
        raise ConfigError("lora and trainable both say how much is trained; give one of them")
    most = question.model().num_parameters
    if question.num_trained > most:
        key = "lora" if question.lora else "trainable"
        raise ConfigError(
            f"{key}: {format_count(question.num_trained)} "
            f"trained parameters are more than the model's {format_count(most)}; lower it"
        )
    if "frozen_dtype" in question.model_fields_set and not question.is_partly_frozen:
        raise ConfigError("frozen_dtype: nothing is frozen; add --lora 16, or --set trainable=1B")


def with_batch(question: Question) -> Question:
    """Return the question with a global batch that gives each GPU at least one sequence.

    Raises `ConfigError` where the given settings allow none, or not even one round.
    """
    given = question.model_fields_set
    length = question.sequence_length
    shares = zip(question.sites, question.shares(), strict=True)
    fewest_sequences = max(site.num_gpus / share for site, share in shares)
    least = math.ceil(round(length * fewest_sequences, 3))
    if "step_tokens" not in given:
        usual = question.step_tokens
        if question.step_time is None:  # a measured step had the default batch
            usual = min(usual, question.tokens // _STEPS_MIN)
        question = question.changed({"step_tokens": max(least, usual)})
    elif question.step_tokens < least:
        problem = (
            f"step_tokens: {format_count(question.step_tokens)} give a GPU less than one sequence "
            f"of {length} tokens; raise it to {least}, or lower sequence_length"
        )
        if "sequence_length" in given:
            raise ConfigError(problem)
        notify_once("batch_too_small", problem)
    steps = question.inner_steps if "inner_steps" in given else 1
    if steps > question.num_steps:
        raise ConfigError(
            f"tokens: {format_count(question.tokens)} are less than one round with H = {steps}, "
            f"which takes {format_count(steps * question.step_tokens)}; lower inner_steps or "
            f"step_tokens"
        )
    return question
