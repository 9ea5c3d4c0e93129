"""`gossamer plan --hosts ... -- PROGRAM`: a trial on the hosts, and the answer from its figures."""

import sys
from collections.abc import Mapping, Sequence
from contextlib import redirect_stdout
from typing import Any

import typer

from gossamer.cli.options import print_json
from gossamer.cli.plan.short import as_json, check_count, comparison_lines, needs_lines
from gossamer.cluster.net.link_options import known_rate
from gossamer.core.shell import gossamer_command, print_note, printable
from gossamer.core.units import (
    Range,
    format_count,
    format_duration,
    format_durations,
    format_megabits,
)
from gossamer.errors import ConfigError
from gossamer.lab.plan.by_steps import ShortPlan, question_by_steps
from gossamer.lab.plan.links import site_rates
from gossamer.lab.plan.measured import (
    Choice,
    choice_of,
    measured_plan,
    measured_question,
    network_around_first,
)
from gossamer.lab.plan.model import PARAMETERS_MIN
from gossamer.lab.plan.question import Question
from gossamer.launch.ssh import trial
from gossamer.launch.ssh.connection.node import Node
from gossamer.launch.ssh.options import record_of
from gossamer.launch.ssh.record import HostsRecord
from gossamer.runtime.performance.alone import Trial

_OF_FIRST_HOST = ("coordinator", "listen")


def answer_by_trial(
    values: Mapping[str, Any], options: dict[str, Any], program: Sequence[str], *, json: bool
) -> None:
    """Measure a program on its hosts, and print the plan. Raises `ConfigError` or `RunFailed`.

    Args:
        values: what the user has said of the question.
        options: those given for `gossamer launch`, by their names in Python.
    """
    record = _checked_record(values, options, program)
    print_note(f"connecting to {', '.join(record.hosts_with_files)}")
    with redirect_stdout(sys.stderr), trial.supplied(record, options) as nodes:
        print_note("measuring the links, host after host; slow ones can take minutes")
        first_host = trial.measure_links(nodes)
        print_note("measuring the program's first steps, which are then discarded")
        figures, starting_s = trial.measure_steps(nodes)
    sites = {site.label: site for site in nodes[1:]}
    network = network_around_first(
        first_host.outbound,
        first_host.inbound,
        is_relayed=figures.is_relayed,
        rate=known_rate(record.rate),
    )
    gpus = nodes[1].gpu_request()["count"] or 1
    question = measured_question(
        {**values, "network": network}, figures, list(sites), gpus=gpus, cores=first_host.cores
    )
    plan = measured_plan(question, figures, starting_s)
    choice = choice_of(question, plan, figures)
    command = launch_command(options, record, [sites[name] for name in choice.hosts], program)
    if json:
        content = {**as_json(plan), "hosts": list(sites), "command": command}
        advice = {**choice._asdict(), "alone": choice.alone._asdict(), "pays": choice.pays}
        measured = figures.model_dump(exclude={"alone"}) | first_host.model_dump()
        print_json({**content, "choice": advice, "measured": measured})
        return
    for line in [*answer_lines(question, plan, figures, choice), f"    {command}"]:
        typer.echo(printable(line))


def _checked_record(
    values: Mapping[str, Any], options: dict[str, Any], program: Sequence[str]
) -> HostsRecord:
    """Return the trial's record. All that can be refused is, before any host is touched."""
    hosts = options.get("hosts")
    if hosts is None or hosts.isdecimal():
        raise ConfigError("a program is measured on its hosts; name them, as in --hosts gpu1,gpu2")
    record = record_of({**options, "words": tuple(program)}, None)
    check_count(len(record.hosts))
    example = {"parameters": PARAMETERS_MIN, "network": "1Gbit/s", **values}
    question_by_steps(example, steps=1, step_s=1, hosts=["a", "b"], gpus=1)
    return record


def launch_command(
    options: dict[str, Any], record: HostsRecord, sites: Sequence[Node], program: Sequence[str]
) -> str:
    """Return the launch with the user's options, on these of the record's sites."""
    if len(sites) < len(record.hosts):
        hosts = [record.hosts[site.index or 0] for site in sites]
        names = (f"{name} slots={slots}" if slots else name for name, slots in hosts)
        dropped = () if hosts[0].name == record.first_host else _OF_FIRST_HOST
        options = {name: value for name, value in options.items() if name not in dropped}
        options["hosts"] = ",".join(names)
    words = []
    for name, value in options.items():
        option = "--set" if name == "changes" else f"--{name.replace('_', '-')}"
        for each in value if isinstance(value, list | tuple) else [value]:
            words += [option] if each is True else [option, str(each)]
    return gossamer_command("launch", *words, "--", *program)


def answer_lines(question: Question, plan: ShortPlan, figures: Trial, choice: Choice) -> list[str]:
    """Return the measurements, the times, and the advice that leads to the launch command."""
    epochs = f" ({figures.epochs:.3g} epochs)" if figures.epochs else ""
    lines = [
        f"Measured: {format_count(figures.parameters)} trained parameters, {figures.steps:,} "
        f"steps{epochs}, and {format_duration(plan.start_s)} to the first step."
    ]
    rates = site_rates(question.network, question.num_sites)
    for site, step_s, rate in zip(question.sites, figures.step_times_s, rates, strict=True):
        lines.append(f"  {site}: {format_duration(step_s)} a step, {format_megabits(rate)} Mbit/s")
    lines.append(
        f"With your epochs, the {question.num_sites} hosts take {format_duration(plan.total_s)} "
        f"from the command to the model, usually to a higher loss than one machine."
    )
    if figures.parameters >= PARAMETERS_MIN:  # a smaller model is planned as a larger one
        lines += needs_lines(question, plan)
    if plan.same_loss and figures.alone.is_known:
        lines.append("To reach one machine's loss, without the start and the download:")
        lines += comparison_lines(question, plan)
    return [*lines, *_advice_lines(figures, choice)]


def _advice_lines(figures: Trial, choice: Choice) -> list[str]:
    alone = choice.alone
    hosts = f"{len(choice.hosts)} hosts"
    times = f"{hosts} take {format_duration(choice.total_s)}"
    if choice.factor:
        times += " to one machine's loss"
    if alone.least_s:
        ends = Range(alone.least_s, alone.most_s)
        one = format_duration(alone.estimate_s) if alone.is_known else format_durations(ends)
        times += f", and the fastest alone takes {one}"
    if choice.pays is False:
        remark = f" Note that {figures.why_no_factor}." if figures.why_no_factor else ""
        return [
            f"It does not pay: {times}.{remark}",
            "Train on one machine. To use the hosts anyway:",
        ]
    if choice.pays:
        verdict = f"It pays: {times}, so they are {alone.gain(choice.total_s)}."
    else:
        reason = figures.why_no_factor or "our measured runs give no factor for your epochs"
        if alone.pays(choice.total_s) is None:
            reason = alone.why_unknown or reason
        verdict = f"Whether it pays is unknown, as {reason}: {times}."
    if choice.factor is None:
        return [verdict, f"To use the {hosts}:"]
    length = f"{figures.steps * choice.factor:,.0f} steps in place of {figures.steps:,}"
    if figures.epochs:
        length = f"{figures.epochs * choice.factor:.3g} epochs in place of {figures.epochs:.3g}"
    return [verdict, f"Give your program {length}, and run:"]
