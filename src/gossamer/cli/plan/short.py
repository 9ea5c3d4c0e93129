"""The input and the answer of the short form of `gossamer plan`."""

import math
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any

import typer

from gossamer.cli.options import print_json
from gossamer.cli.plan.answer import fewer_sites_line
from gossamer.core.checks import PLANNED_SITES_MAX, prefixed
from gossamer.core.shell import printable
from gossamer.core.units import (
    format_bytes,
    format_count,
    format_duration,
    format_durations,
    format_factors,
    parse_count,
    parse_duration,
    units_needed,
)
from gossamer.errors import ConfigError
from gossamer.lab.plan.by_steps import SameLoss, ShortPlan, question_by_steps, short_plan
from gossamer.lab.plan.data_parallel import PowerSgd
from gossamer.lab.plan.evidence import is_long
from gossamer.lab.plan.network_costs import causes_in
from gossamer.lab.plan.question import Question
from gossamer.launch.ssh.host_list import Host, parse_hosts
from gossamer.runtime.performance.epoch_factor import why_unknown

_TORCHFT = "torchft's DiLoCo, if tuned, may be faster than Gossamer on steady, equal hosts."
_NO_LATENCY = (
    "These links have no latency, which favours DDP. Add yours, as in 1Gbit/s,latency=20ms."
)


def answer_shortly(
    values: Mapping[str, Any],
    *,
    steps: int,
    step_time: str,
    divided_step_time: str | None,
    hosts: str,
    gpus: int | None,
    cores: float | None,
    json: bool,
) -> None:
    """Print the short plan for the model and links in `values`. Raises `ConfigError`."""
    step_s = _parse_step_time("--step-time", step_time)
    if hosts.isdecimal():
        check_count(int(hosts))
        hosts = f"gpu[1-{int(hosts)}]"
    parsed = parse_hosts(hosts)
    check_count(len(parsed))
    if gpus and cores:
        raise ConfigError("--cores is for hosts that train on CPUs; leave out --gpus or --cores")
    gpus = gpus or _common_slots(parsed)
    names = [host.name for host in parsed]
    divided_s = None
    if divided_step_time is not None:
        divided_s = _parse_divided_step_time(divided_step_time, step_s, len(names))
    question = question_by_steps(
        values,
        steps=steps,
        step_s=step_s,
        hosts=names,
        gpus=gpus,
        divided_step_s=divided_s,
        cores=cores,
    )
    plan = short_plan(question)
    command = _launch_command(hosts, gpus)
    if json:
        print_json({**as_json(plan), "hosts": names, "command": command})
        return
    for line in [*_lines(question, plan), f"    {command}"]:
        typer.echo(printable(line))


def _parse_step_time(option: str, text: str) -> float:
    """Return the seconds of "4s", or of a progress bar's "4.00s/it" or "2.50it/s"."""
    duration = text.removesuffix("/it")
    is_rate = text.endswith("it/s")
    with prefixed(option, ValueError), units_needed():
        value = parse_count(text.removesuffix("it/s")) if is_rate else parse_duration(duration)
    if value <= 0:
        raise ConfigError(f"{option}: a time above 0 expected, such as 4s; got {text!r}")
    return 1 / value if is_rate else value


def _parse_divided_step_time(text: str, step_s: float, num_hosts: int) -> float:
    seconds = _parse_step_time("--divided-step-time", text)
    if math.isclose(seconds, step_s / num_hosts):  # decimal fractions do not divide exactly
        return step_s / num_hosts
    if not step_s / num_hosts <= seconds < step_s:
        raise ConfigError(
            f"--divided-step-time: a step on 1/{num_hosts} of the batch takes from "
            f"{step_s / num_hosts:g} s to just under --step-time, {step_s:g} s; got {text!r}"
        )
    return seconds


def _common_slots(hosts: Sequence[Host]) -> int:
    counts = {host.slots or 1 for host in hosts}
    if len(counts) > 1:
        raise ConfigError(
            f"--hosts: the short plan is for equal hosts, and these have {min(counts)} to "
            f"{max(counts)} GPUs; give --gpus, or plan with --tokens and a --site for each"
        )
    return counts.pop()


def check_count(count: int) -> None:
    """Raise `ConfigError` unless so many hosts can be planned."""
    if not 2 <= count <= PLANNED_SITES_MAX:
        raise ConfigError(
            f"--hosts: 2 to {PLANNED_SITES_MAX} hosts can be planned, as in gpu1,gpu2; got {count}"
        )


def _launch_command(hosts: str, gpus: int) -> str:
    program = "python"
    if gpus > 1:
        program = f"torchrun --standalone --nproc-per-node {gpus}"
    options = f"--hosts {shlex.quote(hosts)} --tunnel --attach"
    return f"gossamer launch {options} -- {program} train.py"


def _lines(question: Question, plan: ShortPlan) -> list[str]:
    run = plan.run
    gpus = question.sites[0].num_gpus
    each = "1 GPU" if gpus == 1 else f"{gpus} GPUs"
    if cores := question.sites[0].cores:
        each = "1 core" if cores == 1 else f"{cores:g} cores"
    lines = [
        f"One machine takes {format_duration(plan.alone_s)}. {question.num_sites} hosts with "
        f"{each} each take {format_duration(run.time_s)}, usually to a higher loss.",
        *needs_lines(question, plan),
        "To reach one machine's loss:",
        *comparison_lines(question, plan),
    ]
    if "distance" not in causes_in(question):
        lines.append(_NO_LATENCY)
    lines.append(
        f"On other hosts, add at least {format_duration(plan.start_s)} for the start, and "
        f"{format_duration(plan.download_s)} to fetch the model over their links together."
    )
    return [*lines, _evidence_line(question, plan), _start_line(question, plan)]


def comparison_lines(question: Question, plan: ShortPlan) -> list[str]:
    """Return the epochs and times to one machine's loss, and those of the rivals."""
    lines = []
    for same in plan.same_loss:
        lines.append(f"  {same.kind}: {_same_loss_text(plan, same)}")
        if same.fewer:
            lines.append(f"    {fewer_sites_line(same.fewer, question.num_sites)}")
        if same.power_sgd:
            lines.append(f"    {_power_sgd_line(same.power_sgd)}")
    lines.append(f"  plain DDP: the same epochs, {_ddp_text(plan)}")
    if question.lora and plan.ddp_s < plan.alone_s:  # as where it has won the race
        lines.append(f"  {_TORCHFT}")
    return lines


def needs_lines(question: Question, plan: ShortPlan) -> list[str]:
    """Return a host's traffic, memory and disk."""
    return [_needs_line(question, plan), _disk_line(plan)]


def _needs_line(question: Question, plan: ShortPlan) -> str:
    run = plan.run
    assert run.syncer is not None
    memory = run.rank_host_memory[0] * question.sites[0].num_gpus + run.syncer.memory
    return (
        f"For {format_count(question.num_trained)} trained parameters a host sends about "
        f"{format_bytes(run.num_bytes)} in these steps, and needs up to "
        f"{format_bytes(memory)} more RAM."
    )


def _disk_line(plan: ShortPlan) -> str:
    needs = plan.run.site_disk
    return (
        f"Beside your Trainer's checkpoints it uses up to {format_bytes(needs.disk)} of disk, and "
        f"needs at least {format_bytes(needs.least_disk)}."
    )


def _same_loss_text(plan: ShortPlan, same: SameLoss) -> str:
    if same.factors is None or same.times_s is None:
        assert plan.run.merge_pattern is not None
        return f"unknown, as {why_unknown(plan.run.merge_pattern)}"
    if same.factors.high == math.inf:
        return "perhaps no number of epochs is enough"
    speed_up = plan.alone_s / same.times_s.middle
    return (
        f"{format_factors(same.factors)} times the epochs, {format_durations(same.times_s)} "
        f"(about {speed_up:.1f} times one machine's speed)"
    )


def _power_sgd_line(rival: PowerSgd) -> str:
    return (
        f"DDP with PowerSGD of rank {rival.rank} may be faster, unless hosts fail or differ in "
        f"speed: {rival.factor:.1f} times the epochs, {format_duration(rival.time_s)}."
    )


def _ddp_text(plan: ShortPlan) -> str:
    times_s = [same.times_s.middle if same.times_s else plan.run.time_s for same in plan.same_loss]
    text = format_duration(plan.ddp_s)
    if plan.ddp_s <= min(plan.alone_s, *times_s):
        text += "; prefer it to Gossamer, unless hosts may fail or differ in speed"
    return text


def _evidence_line(question: Question, plan: ShortPlan) -> str:
    if not any(same.factors for same in plan.same_loss):
        return _break_even_line(plan)
    source = "simulated runs of tiny models"
    if is_long(question.num_steps):
        source = "published pretraining runs"
    return f"The factors are rough: they come from {source}."


def _break_even_line(plan: ShortPlan) -> str:
    run = plan.run
    rival_s, rival = min((plan.alone_s, "one machine"), (plan.ddp_s, "plain DDP"))
    break_even = (rival_s - run.ending_s) / (run.time_s - run.ending_s)
    if break_even <= 1:
        return f"Gossamer is no faster than {rival}, even without more epochs."
    return f"Gossamer is faster than {rival} if it needs under {break_even:.2f} times the epochs."


def _start_line(question: Question, plan: ShortPlan) -> str:
    by_kind = {
        same.kind: f"{same.factors.middle:.1f}"
        for same in plan.same_loss
        if same.factors and same.factors.high < math.inf
    }
    factors = [f"{factor} ({kind})" for kind, factor in by_kind.items()]
    if len(by_kind) == len(plan.same_loss) and len(set(by_kind.values())) == 1:
        factors = list(set(by_kind.values()))
    lengthen = f"multiply your epochs by {' or '.join(factors)}, and " if factors else ""
    return f"To use these {question.num_sites} hosts, {lengthen}run your Trainer:"


def as_json(plan: ShortPlan) -> dict[str, Any]:
    """Return the plan's figures."""
    pattern = plan.run.merge_pattern
    return {
        "schema_version": 1,
        "alone_s": plan.alone_s,
        "ddp_s": plan.ddp_s,
        "time_s": plan.run.time_s,
        "disk_bytes": plan.run.site_disk.disk,
        "least_disk_bytes": plan.run.site_disk.least_disk,
        "start_s": plan.start_s,
        "download_s": plan.download_s,
        "total_s": plan.total_s,
        "merge_pattern": pattern and asdict(pattern),
        "same_loss": [
            {
                **same._asdict(),
                "fewer": same.fewer and same.fewer._asdict(),
                "power_sgd": same.power_sgd and same.power_sgd._asdict(),
            }
            for same in plan.same_loss
        ],
    }
