"""The commands and the `gm.join` call that start a planned run."""

import json
import math
import shlex
from dataclasses import dataclass, replace
from typing import Any

from gossamer.cluster.net.addresses import join_address
from gossamer.core.checks import BATCH_SIZE_MAX
from gossamer.core.shell import gossamer_command, installed_program, printable
from gossamer.core.units import format_count
from gossamer.errors import ConfigError
from gossamer.lab.plan.estimate import (
    RunEstimate,
    as_run,
    planned_method,
    planned_settings,
    settled,
)
from gossamer.lab.plan.question import PlannedSite, Question
from gossamer.methods import RECOMMENDED, build_method
from gossamer.methods.auto_outer import OuterMethod
from gossamer.methods.base import Method
from gossamer.runtime.default_syncers import default_syncers
from gossamer.training.scaling.step_plan import StepPlan

_LOOPBACK = "127.0.0.1"
_UNKNOWN_HOST = "HOST"
_RENDEZVOUS_PORT = 29400  # torchrun's default
_FOLDER = "planned"


@dataclass(frozen=True, slots=True)
class Start:
    """The start of a run.

    Args:
        rounds: the number of rounds that it takes.
        call: Python for the user's `train.py`; empty where that needs no change.
        commands: lines for a shell, with comments that say where each is run.
    """

    rounds: int
    call: str
    commands: tuple[str, ...]


def start_alone(question: Question, site: PlannedSite) -> Start:
    """Return the start of the plan's tokens at one site, as a run with one worker."""
    settings = {"inner_steps": question.inner_steps}
    hub = _Hub(site.host or _LOOPBACK, str(site), is_local=not site.host, site=0)
    plan = StepPlan(steps=question.step_plan().steps)
    return _start(question, [(site, 1.0)], hub, ("local_sgd", settings), plan)


def start_together(question: Question, found: RunEstimate) -> Start:
    """Return the start of a method at all sites, with the extra tokens for its higher loss.

    Raises `ConfigError` for a method that needs a recipe.
    """
    name, question = settled(found.method, found.applied_to(question))
    settings = planned_settings(question, name)
    method = planned_method(question, name)
    steps = math.ceil(round(found.num_rounds * method.inner_steps * _token_factor(found), 6))
    hub = _hub(question, method.num_syncers)
    sites = list(zip(question.sites, question.shares(), strict=True))
    if method.moments_are_shared:
        return Start(math.ceil(steps / method.inner_steps), "", _one_job(question, hub))
    if method.applies_gradients:
        raise ConfigError(f"--start: {name} does not work with gm.join; start it from a recipe")
    if isinstance(method, OuterMethod) and method.outer != "auto":
        settings["outer"] = "auto"
    return _start(
        question, sites, hub, (name, settings), replace(question.step_plan(), steps=steps)
    )


def _token_factor(found: RunEstimate) -> float:
    """Return the factor on the tokens for data parallel's loss; 1 if no known factor reaches it."""
    factors = found.token_factors
    if factors is None or factors.high == math.inf:
        return 1.0
    return factors.high


@dataclass(frozen=True, slots=True)
class _Hub:
    """The machine of the coordinator and the syncer; `is_local`: the plan names no machine."""

    host: str
    place: str
    is_local: bool
    site: int | None  # whose machine it is

    def host_of(self, site: PlannedSite) -> str:
        return site.host or _default_host(is_local=self.is_local)

    def line(self, program: str, *arguments: str) -> str:
        """Return a command; on one machine it is of this installation, and does not block."""
        if not self.is_local:
            return shlex.join([program, *arguments])
        if program == "gossamer":
            return f"{gossamer_command(*arguments)} &"
        return f"{installed_program(program)} {shlex.join(arguments)} &"

    def start(self, file: str, *arguments: str) -> str:
        """Return the command that starts a site file, which on one machine is not copied."""
        path = f"{_FOLDER}/{file}" if self.is_local else file
        return self.line("gossamer", "start", path, *arguments)


def _hub(question: Question, num_syncers: int) -> _Hub:
    """Return the coordinator's machine: that of the plan's relay, as a coordinator relays."""
    is_local = not question.coordinator_host and not any(site.host for site in question.sites)
    network = question.links(num_syncers)
    index = question.coordinator_site(num_syncers)
    if index is None:
        host = question.coordinator_host
        place = "a machine that all sites can dial"
    else:
        host = question.sites[index].host
        place = str(question.sites[index])
    if network.relayed_pairs():
        place += ", which also relays"
    return _Hub(host or _default_host(is_local=is_local), place, is_local, index)


def _default_host(*, is_local: bool) -> str:
    return _LOOPBACK if is_local else _UNKNOWN_HOST


def _start(
    question: Question,
    sites: list[tuple[PlannedSite, float]],
    hub: _Hub,
    named: tuple[str, dict[str, Any]],
    plan: StepPlan,
) -> Start:
    """Return the start of a method, given by name and settings, at sites with their shares."""
    name, settings = named
    method = as_run(build_method(name, settings), plan)
    address = join_address(hub.host, question.port)
    run = [*_method_option(name, settings), "--workers", str(len(sites))]
    unasked = build_method(name, _without_syncers(settings))
    is_spread_unasked = default_syncers(unasked, len(sites)) > 0 and not hub.is_local
    # Without the flag, the coordinator's machine runs the first site's syncer.
    has_flag = method.spreads_syncers and not (is_spread_unasked and hub.site == 0)
    if has_flag:
        run.append("--spread-syncers")
    elif is_spread_unasked and not method.spreads_syncers:
        run += ["--set", "method.syncers=1"]
    if plan.batch_divisor > 1:  # "auto" would divide only the accumulation of an own loop
        run += ["--set", "train.global_batch=keep"]
    if question.checkpoint_every is not None:
        run += ["--set", f"cluster.checkpoint_every={question.checkpoint_every}"]
    tokens = [question.step_tokens * share for _, share in sites]
    if len(set(tokens)) > 1:
        unit = math.ceil(max(tokens) / BATCH_SIZE_MAX)  # only their proportions matter
        sizes = [max(1, round(size / unit)) for size in tokens]
        run += ["--set", f"train.batch_sizes={json.dumps(sizes, separators=(',', ':'))}"]
    prepare = hub.line("gossamer", "prepare", *run, "--coordinator", address, "--out", _FOLDER)
    has_open_syncer = method.num_syncers and question.syncer_inbound and not has_flag
    first_site_port = question.port + 1
    first_syncer_port = first_site_port + len(sites)
    syncer = ["--syncer-port", str(first_syncer_port)] if has_open_syncer else []
    commands = [
        f"# once; then copy each machine's file from {_FOLDER}/ to it",
        prepare.removesuffix(" &"),
        f"# the coordinator, at {printable(hub.place)}",
        hub.start("coordinator.json", *syncer),
    ]
    for index, (site, _) in enumerate(sites):
        is_open = len(sites) > 1 and index not in question.closed_sites()
        listen = []
        if is_open and not hub.is_local:
            listen += ["--listen", join_address(site.host or "0.0.0.0", first_site_port + index)]
            if method.spreads_syncers and (has_flag or index > 0):  # sites may share a host
                listen += ["--syncer-port", str(first_syncer_port + 2 * index)]
        commands += _site_lines(hub, site, index, tokens[index], listen)
    assert plan.steps is not None
    return Start(math.ceil(plan.steps / method.inner_steps), _call(method, plan), tuple(commands))


def _without_syncers(settings: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in settings.items() if not key.startswith("syncers")}


def _method_option(name: str, settings: dict[str, Any]) -> list[str]:
    """Return `--method` with the settings but those of syncers; nothing for the plain default."""
    written = ",".join(f"{k}={v}" for k, v in _without_syncers(settings).items())
    if written:
        return ["--method", f"{name}:{written}"]
    if name == RECOMMENDED:
        return []
    return ["--method", name]


def _call(method: Method, plan: StepPlan) -> str:
    """Return the lines for a training program that has a `loader` and a `train_step`."""
    more = ""
    if not method.is_built_in:  # no code comes from the coordinator
        values = method.model_dump(exclude_unset=True).items()
        arguments = ", ".join(f"{k}={v!r}" for k, v in values)
        more = f", method={type(method).__name__}({arguments})"
    step = "run.step(train_step(batch))  # your step, which returns its loss"
    if method.makes_own_steps:
        step = "run.step(closure)  # in place of optimizer.step(closure)"
    lines = [
        "import gossamer as gm",
        f"run = gm.join(model=model, optimizer=optimizer{more})",
        "loader, scheduler = run.prepare(loader, scheduler)",
        f"# Choose epochs for {plan.steps:,} steps at each site, or use run.steps({plan.steps:_}).",
        "for epoch in run.epochs(1):",
        "    for batch in loader:",
        f"        {step}",
    ]
    if plan.batch_divisor > 1:
        lines += [
            f"# The run divides your batch by {plan.batch_divisor}, which should leave the tokens "
            f"named below.",
            "# If you accumulate k batches, set k = run.accumulation(k) before run.prepare.",
        ]
    if getattr(method, "mix2_subset", None):
        lines.append("# mix2_subset needs a decoder with a numbered list of layers")
    return "\n".join(lines)


def _torchrun(machines: int, gpus: int, rendezvous: str) -> list[str]:
    among = ["--nnodes", str(machines), "--rdzv-backend", "c10d", "--rdzv-endpoint", rendezvous]
    options = among if machines > 1 else ["--standalone"]
    return ["torchrun", *options, "--nproc-per-node", str(gpus), "train.py"]


def _place(site: PlannedSite, tokens: float, where: str = "on each of") -> str:
    machines = site.machines[0]
    each = f", {where} {machines} machines" if machines > 1 else ""
    count = format_count(float(f"{tokens:.3g}"))
    return f"# at {printable(str(site))}{each}; the site takes about {count} tokens in a step"


def _site_lines(
    hub: _Hub, site: PlannedSite, index: int, tokens: float, options: list[str]
) -> list[str]:
    rendezvous = join_address(hub.host_of(site), _RENDEZVOUS_PORT + index)
    machines, gpus = site.machines
    words = _torchrun(machines, gpus, rendezvous)
    if machines > 1:
        words.insert(0, "srun")
    command = hub.start(f"site-{index}.json", *options, "--", *words)
    return [_place(site, tokens, "in a Slurm job of"), command]


def _one_job(question: Question, hub: _Hub) -> tuple[str, ...]:
    """Return data parallel training as one job of torchrun, which needs no `gm.join`."""
    machines = sum(site.machines[0] for site in question.sites)
    rendezvous = join_address(hub.host_of(question.sites[0]), question.port)
    lines = []
    for site, share in zip(question.sites, question.shares(), strict=True):
        lines.append(_place(site, question.step_tokens * share))
        lines.append(hub.line(*_torchrun(machines, site.machines[1], rendezvous)))
    return tuple(lines)
