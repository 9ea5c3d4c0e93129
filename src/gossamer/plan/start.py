"""The commands and the `gm.join` call that start a planned run."""

from __future__ import annotations

import json
import math
import shlex
from dataclasses import dataclass
from typing import Any

from gossamer.cluster.net.addresses import join_address
from gossamer.errors import ConfigError
from gossamer.methods import build_method, find_method
from gossamer.methods.auto_outer import OuterMethod
from gossamer.methods.base import Method
from gossamer.plan.estimate import RunEstimate, planned_settings, with_codec
from gossamer.plan.question import PlannedSite, Question
from gossamer.utils.limits import BATCH_SIZE_MAX
from gossamer.utils.shell import gossamer_command, installed_program, printable
from gossamer.utils.units import format_count

_LOOPBACK = "127.0.0.1"
_UNKNOWN_HOST = "HOST"
_RENDEZVOUS_PORT = 29400  # torchrun's default
_GPUS_OF_A_MACHINE = 8


@dataclass(frozen=True, slots=True)
class Start:
    """The start of a run.

    Args:
        rounds: that it takes.
        call: Python for the user's `train.py`; empty where that needs no change.
        commands: lines for a shell, with comments that say where each is run.
    """

    rounds: int
    call: str
    commands: tuple[str, ...]


def start_alone(question: Question, site: PlannedSite) -> Start:
    """Return the start of the plan's tokens at one site, as a run with one worker."""
    rounds = math.ceil(question.tokens / (question.inner_steps * question.step_tokens))
    settings = {"inner_steps": question.inner_steps}
    hub = _Hub(site.host or _LOOPBACK, str(site), is_local=not site.host)
    return _start(question, [(site, 1.0)], hub, ("local_sgd", settings), rounds)


def start_together(question: Question, found: RunEstimate) -> Start:
    """Return the start of a method at all sites, with the extra tokens for its published loss.

    Raises `ConfigError` for a method that needs a recipe.
    """
    name, question = with_codec(found.method, question)
    factors = found.token_factors(question.num_sites)
    factor = factors.high if factors is not None and factors.high < math.inf else 1.0
    rounds = math.ceil(round(found.num_rounds * factor, 6))
    settings = planned_settings(question, name)
    method = build_method(name, settings)
    hub = _hub(question, method.num_syncers)
    sites = list(zip(question.sites, question.shares(), strict=True))
    if method.moments_are_shared:
        return Start(rounds, "", _one_job(question, hub))
    if method.applies_gradients:
        raise ConfigError(f"--start: {name} does not work with gm.join; start it from a recipe")
    if question.payload_dtype not in ("fp32", "fp64") and method.sends is not None:
        codecs = [key for key in ("codec", "codec_down") if key in type(method).model_fields]
        settings |= dict.fromkeys(codecs, question.payload_dtype)
    if isinstance(method, OuterMethod):
        settings["outer"] = "auto"
    return _start(question, sites, hub, (name, settings), rounds)


@dataclass(frozen=True, slots=True)
class _Hub:
    """The machine of the coordinator and the syncer; `is_local`: the plan names no machine."""

    host: str
    place: str
    is_local: bool

    def host_of(self, site: PlannedSite) -> str:
        return site.host or (_LOOPBACK if self.is_local else _UNKNOWN_HOST)

    def line(self, program: str, *arguments: str) -> str:
        """Return a command; on one machine it is of this installation, and does not block."""
        if not self.is_local:
            return shlex.join([program, *arguments])
        if program == "gossamer":
            return f"{gossamer_command(*arguments)} &"
        return f"{installed_program(program)} {shlex.join(arguments)} &"


def _hub(question: Question, num_syncers: int) -> _Hub:
    """Return the coordinator's machine: that of the plan's relay, as a coordinator relays."""
    is_local = not question.coordinator_host and not any(site.host for site in question.sites)
    network = question.links(num_syncers)
    closed = _closed(question)
    index = next((i for i in range(question.num_sites) if i not in closed), None)
    role = ""
    if network.relayed_pairs() and network.relay is not None:
        index, role = network.relay.worker, ", which also relays"
    site = None if index is None or question.coordinator_host else question.sites[index]
    host = question.coordinator_host if site is None else site.host
    place = "a machine that all sites can dial" if site is None else str(site)
    return _Hub(host or (_LOOPBACK if is_local else _UNKNOWN_HOST), place + role, is_local)


def _closed(question: Question) -> set[int]:
    """Return the sites that accept no connection; a probe names only their pairs."""
    network = question.links()
    return {*(network.outbound_only or ()), *(i for pair in network.relayed_pairs() for i in pair)}


def _start(
    question: Question,
    sites: list[tuple[PlannedSite, float]],
    hub: _Hub,
    named: tuple[str, dict[str, Any]],
    rounds: int,
) -> Start:
    """Return the start of a method, given by name and settings, at sites with their shares."""
    name, settings = named
    method = build_method(name, settings)
    address = join_address(hub.host, question.port)
    written = ",".join(f"{key}={value}" for key, value in settings.items())
    run = ["--method", f"{name}:{written}", "--workers", str(len(sites)), "--rounds", str(rounds)]
    if method.ends_by_tokens:  # or fast sites would finish early, and idle
        run += [
            "--set",
            f"train.tokens={round(rounds * method.inner_steps * question.step_tokens)}",
        ]
    tokens = [question.step_tokens * share for _, share in sites]
    arguments = {"certificates": '"certs"', "folder": '"runs/planned"'}
    if len(set(tokens)) > 1:
        unit = math.ceil(max(tokens) / BATCH_SIZE_MAX)  # only their proportions matter
        sizes = [max(1, round(size / unit)) for size in tokens]
        run += ["--set", f"train.batch_sizes={json.dumps(sizes, separators=(',', ':'))}"]
        arguments["batch_sizes"] = str(sizes)
    if len(sites) > 1:
        closed = _closed(question)
        ports = [
            "None"
            if i in closed
            else json.dumps(join_address(hub.host_of(site), question.port + 1 + i))
            for i, (site, _) in enumerate(sites)
        ]
        arguments["listen"] = f"[{', '.join(ports)}][worker]"
    if question.checkpoint_every != 1:
        arguments["checkpoint_every"] = str(question.checkpoint_every)
    syncers = ["--syncers", "1"] if method.num_syncers else []
    certs = hub.line("gossamer", "certs", "--out", "certs", "--workers", str(len(sites)), *syncers)
    commands = [
        "# once; each machine needs ca.pem and its own certificate and key",
        certs.removesuffix(" &"),
        f"# at {printable(hub.place)}",
        hub.line("gossamer", "coordinator", *run, "--listen", address, "--certs", "certs"),
    ]
    if method.num_syncers:
        own = join_address(hub.host, question.port + 1 + len(sites))
        options = ["--join", address, "--certs", "certs", "--out", "runs/planned"]
        options += ["--listen", own] if question.syncer_inbound else []
        commands.append(hub.line("gossamer", "syncer", *run, *options))
    for index, (site, _) in enumerate(sites):
        commands += _site_lines(hub, site, index, tokens[index])
    return Start(rounds, _call(address, name, settings, method, arguments), tuple(commands))


def _call(
    address: str, name: str, settings: dict[str, Any], method: Method, arguments: dict[str, str]
) -> str:
    """Return the lines for a training program that has a `model` and an `optimizer`."""
    values = {**find_method(name)[1], **settings}
    written = ", ".join(f"{key}={value!r}".replace("'", '"') for key, value in values.items())
    prefix = "gm." if method.is_built_in else ""
    step = "run.step(loss, num_samples=tokens) after each optimizer.step()"
    if method.makes_own_steps:
        step = "run.step(closure) in place of optimizer.step()"
    lines = [
        "import os, torch, gossamer as gm",
        'worker = int(os.environ["SITE"])',
        "run = gm.join(",
        f'    "{address}", worker=worker, site=torch.distributed.group.WORLD,',
        f"    method={prefix}{type(method).__name__}({written}),",
        "    model=model, optimizer=optimizer,",
        *(f"    {key}={value}," for key, value in arguments.items()),
        ").start()",
        f"# until run.over: {step}",
        "# at the end: run.finish()",
    ]
    if values.get("mix2_subset"):
        lines.append("# mix2_subset needs a decoder with a numbered list of layers")
    return "\n".join(lines)


def _machines(site: PlannedSite) -> tuple[int, int]:
    """Return the assumed number of a site's machines, and of the GPUs in each."""
    gpus = max(n for n in range(1, _GPUS_OF_A_MACHINE + 1) if site.num_gpus % n == 0)
    return site.num_gpus // gpus, gpus


def _torchrun(hub: _Hub, machines: int, gpus: int, rendezvous: str) -> str:
    among = ["--nnodes", str(machines), "--rdzv-backend", "c10d", "--rdzv-endpoint", rendezvous]
    options = among if machines > 1 else ["--standalone"]
    return hub.line("torchrun", *options, "--nproc-per-node", str(gpus), "train.py")


def _place(site: PlannedSite, tokens: float) -> str:
    machines = _machines(site)[0]
    each = f", on each of {machines} machines" if machines > 1 else ""
    count = format_count(float(f"{tokens:.3g}"))
    return f"# at {printable(str(site))}{each}; the site takes {count} tokens in a step"


def _site_lines(hub: _Hub, site: PlannedSite, index: int, tokens: float) -> list[str]:
    rendezvous = join_address(hub.host_of(site), _RENDEZVOUS_PORT + index)
    return [_place(site, tokens), f"SITE={index} {_torchrun(hub, *_machines(site), rendezvous)}"]


def _one_job(question: Question, hub: _Hub) -> tuple[str, ...]:
    """Return data parallel training as one job of torchrun, which needs no `gm.join`."""
    machines = sum(_machines(site)[0] for site in question.sites)
    rendezvous = join_address(hub.host_of(question.sites[0]), question.port)
    lines = []
    for site, share in zip(question.sites, question.shares(), strict=True):
        lines.append(_place(site, question.step_tokens * share))
        lines.append(_torchrun(hub, machines, _machines(site)[1], rendezvous))
    return tuple(lines)
