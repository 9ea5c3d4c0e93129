"""`gossamer plan`: time, cost and traffic of a run, and the method to choose."""

from __future__ import annotations

from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from gossamer.cli import launch
from gossamer.cli.help import PROGRAM
from gossamer.cli.options import (
    AttachOption,
    JsonOption,
    RunRoundsOption,
    SetOption,
    check_ending,
    complete_from,
    method_names,
    print_json,
    print_picture,
)
from gossamer.cli.plan.network import network_lines, network_shares
from gossamer.cli.processes import require_cluster_extra
from gossamer.core.checks import prefixed
from gossamer.core.shell import print_note
from gossamer.core.units import WITH_UNITS
from gossamer.errors import ConfigError
from gossamer.lab.experiments.pool import cores_to_fork_on, run_cells

if TYPE_CHECKING:
    from gossamer.cli.plan.network import Shares
    from gossamer.lab.plan.decision import Decision, DroppedSite, Result
    from gossamer.lab.plan.estimate import RunEstimate
    from gossamer.lab.plan.fewer_sites import FewerSites
    from gossamer.lab.plan.question import Question
    from gossamer.lab.plan.start import Start
    from gossamer.report.drawing.sweep_plot import Sweep

# The command's parameters, by their names in Python.
_OF_SHORT_PLAN = ("steps", "step_time", "divided_step_time", "hosts", "gpus", "cores")
_OF_BOTH_PLANS = ("parameters", "lora", "fine_tuning", "links", "disk", "json")
_ONLY_OF_LAUNCH = (
    *("attach", "tunnel", "coordinator", "listen", "host_folder", "activate", "setup"),
    *("data", "env", "rate", "rounds"),
)
_OF_LAUNCH = ("hosts", "gpus", *_ONLY_OF_LAUNCH, "changes")
_OF_MEASURING_PLAN = (*_OF_LAUNCH, "fine_tuning", "disk", "json")
_SHORT_EXAMPLE = "--parameters 8B --steps 300 --step-time 4s --hosts gpu1,gpu2 --link 1Gbit/s"

ParametersOption = Annotated[
    str | None,
    typer.Option(
        metavar="P",
        help="Size of the model, such as 7B, or 30B-A3B with the active parameters of a mixture "
        "of experts; or a Hugging Face config.json.",
    ),
]
StepsOption = Annotated[
    int | None,
    typer.Option(
        metavar="N", min=1, max=10**9, help="Optimizer steps of your program on one machine."
    ),
]
StepTimeOption = Annotated[
    str | None,
    typer.Option(
        metavar="TIME",
        help="Time of such a step with its accumulation, such as 4s, 4.00s/it or 2.50it/s.",
    ),
]
DividedStepTimeOption = Annotated[
    str | None,
    typer.Option(
        metavar="TIME",
        help="Time of a step on one host's part of the batch; default: --step-time divided by "
        "the number of hosts, which is too hopeful for a small batch.",
    ),
]
HostsOption = Annotated[
    str | None,
    typer.Option(
        metavar="A,B|N", help="The hosts as for `gossamer launch`; with --steps also their number."
    ),
]
GpusOption = Annotated[
    int | None,
    typer.Option(
        metavar="N",
        min=1,
        max=10**6,
        help="With --hosts: GPUs of each host; default: a hostfile's slots, or 1.",
    ),
]
CoresOption = Annotated[
    float | None,
    typer.Option(
        metavar="N",
        min=0.1,
        max=10**6,
        help="With --steps: cores of each host, such as 4 or 0.5, if it trains on its CPU.",
    ),
]
KindOption = Annotated[
    bool | None,
    typer.Option(
        "--fine-tuning/--from-scratch", help="Whether the model is pretrained; default: plan both."
    ),
]
PriceOption = Annotated[float | None, typer.Option(help="Price of one GPU for an hour.")]
FeeOption = Annotated[float | None, typer.Option(help="Price of one GB that leaves a site.")]
FailuresOption = Annotated[
    float | None, typer.Option(help="Number of failures of one GPU in a year.")
]
SiteOption = Annotated[
    list[str] | None,
    typer.Option(
        "--site",
        metavar="GPUS[:KEY=VALUE,...]",
        help="Number and type of a site's GPUs, such as 8xH100 or "
        "8xA100:name=Oslo,price=1.8; with inbound=false it accepts no inbound connections, and "
        "host= is its address in the commands. Give two or more sites.",
    ),
]
LinkOption = Annotated[
    list[str] | None,
    typer.Option(
        "--link",
        metavar="LINK|FILE",
        help="The link of all sites, such as 1Gbit/s, 1Gbit/s,latency=75ms (one way) or "
        "upload=50Mbit/s,download=1Gbit/s; or one --link for each site; or a file of "
        "`gossamer probe`.",
    ),
]
DiskOption = Annotated[
    str | None,
    typer.Option(
        metavar="RATE", help="Speed of each machine's disk, such as 250MB/s; default: 1GB/s."
    ),
]
RelayOption = Annotated[
    str | None,
    typer.Option(
        metavar="SITE|LINK|probe",
        help="The relay between sites with inbound=false: the name or index of the site that hosts "
        "it, its own link as in --link, or `probe` if worker 0 of the probe's file only relays. "
        "Default: as in that file, or a link like the fastest site's.",
    ),
]
TokensOption = Annotated[
    str | None, typer.Option(metavar="N", help="Number of training tokens, such as 140B.")
]
LoraOption = Annotated[
    int | None, typer.Option(metavar="RANK", help="Train only LoRA adapters of this rank.")
]
InnerStepsOption = Annotated[
    int | None,
    typer.Option(
        metavar="H", help="Number of inner steps in a round; default: the best for each method."
    ),
]
PlannedOption = Annotated[
    list[str] | None,
    typer.Option(
        "--method",
        metavar="NAME",
        help="A method or preset to choose from, or NAME:codec=int4 to fix its codec. Repeatable.",
        autocompletion=complete_from(method_names),
    ),
]
AllOption = Annotated[
    bool, typer.Option("--all", help="Show all methods, with their traffic and memory.")
]
StartOption = Annotated[
    str | None,
    typer.Option(
        metavar="NAME",
        help="End with the commands that start this method, in place of the recommended run.",
        autocompletion=complete_from(method_names),
    ),
]
SvgOption = Annotated[
    Path | None, typer.Option(metavar="FILE", help="File for the plot of --sweep (.svg).")
]
SweepOption = Annotated[
    str | None,
    typer.Option(
        metavar="KEY=LOW..HIGH",
        help="Show the utilisation for several values of a setting, such as "
        "network.bandwidth=50Mbit/s..10Gbit/s.",
    ),
]
FileOption = Annotated[
    Path | None,
    typer.Option(
        "--file", metavar="TOML", help="File with the settings of the plan; options override them."
    ),
]


def plan(
    context: typer.Context,
    *,
    parameters: ParametersOption = None,
    lora: LoraOption = None,
    fine_tuning: KindOption = None,
    steps: StepsOption = None,
    step_time: StepTimeOption = None,
    divided_step_time: DividedStepTimeOption = None,
    hosts: HostsOption = None,
    gpus: GpusOption = None,
    cores: CoresOption = None,
    links: LinkOption = None,
    disk: DiskOption = None,
    sites: SiteOption = None,
    relay: RelayOption = None,
    tokens: TokensOption = None,
    price: PriceOption = None,
    fee: FeeOption = None,
    failures: FailuresOption = None,
    inner_steps: InnerStepsOption = None,
    methods: PlannedOption = None,
    show_all: AllOption = False,
    start: StartOption = None,
    sweep: SweepOption = None,
    svg: SvgOption = None,
    file: FileOption = None,
    attach: AttachOption = False,
    tunnel: Annotated[bool, launch.TUNNEL] = False,
    coordinator: Annotated[str | None, launch.COORDINATOR] = None,
    listen: Annotated[int | None, launch.LISTEN] = None,
    host_folder: Annotated[str | None, launch.HOST_FOLDER] = None,
    activate: Annotated[str | None, launch.ACTIVATE] = None,
    setup: Annotated[str | None, launch.SETUP] = None,
    data: Annotated[list[str] | None, launch.DATA] = None,
    env: Annotated[list[str] | None, launch.ENV] = None,
    rate: Annotated[str | None, launch.RATE] = None,
    rounds: RunRoundsOption = None,
    changes: SetOption = None,
    json: JsonOption = False,
) -> None:
    """Estimate how much sooner several sites reach one machine's loss.

    With `-- PROGRAM` and the options of `launch --hosts`, it sets the hosts up and measures their
    links and first steps. With --steps it needs no host. Both answer with the time, your epochs
    and the launch command. With --tokens and --site, it compares all methods and their costs.

    Examples:

        gossamer plan --hosts gpu1,gpu2,gpu3,gpu4 --attach -- python train.py

        gossamer plan --parameters 1B --steps 1000 --step-time 4s --hosts gpu1,gpu2 --link 1Gbit/s

        gossamer plan --parameters 7B --site 8xH100 --site 8xA100 --link 1Gbit/s --tokens 140B

        gossamer plan --file plan.toml --sweep network.bandwidth=50Mbit/s..10Gbit/s
    """
    options = _given_options(context)
    if context.invoked_subcommand is not None:
        _refuse_options_before(context.invoked_subcommand, options)
        return
    given = _set_values(parameters=parameters, lora=lora, fine_tuning=fine_tuning, network=links)
    given |= _set_values(disk_rate=disk)
    if program := context.meta[PROGRAM]:
        _measure(given, options, context.params, program)
        return
    if _asks_for_short_plan(options):
        from gossamer.cli.plan.short import answer_shortly

        answer_shortly(given, json=json, **{name: context.params[name] for name in _OF_SHORT_PLAN})
        return
    given |= _set_values(sites=[_site(text) for text in sites or []] or None, relay=relay)
    given |= _set_values(tokens=tokens, inner_steps=inner_steps)
    given |= _set_values(price=price, fee=fee, failures=failures)
    check_ending("--svg", svg, ".svg")
    question = _question(given, file, changes or [])
    _check_methods(question, methods or [], start)
    if sweep is not None:
        if show_all or start:
            raise ConfigError("--all and --start would be ignored by --sweep; leave them out")
        _sweep(question, sweep, methods, svg, json=json)
        return
    if svg is not None:
        raise ConfigError("--svg is the picture of a --sweep; give one")
    _answer(question, methods, start, show_all=show_all, json=json)


def _refuse_options_before(subcommand: str, options: dict[str, str]) -> None:
    if options.keys() - {"json", "svg"}:
        raise ConfigError(f"options before {subcommand!r} would be ignored; put them after it")


def _set_values(**values: object) -> dict[str, Any]:
    return {key: value for key, value in values.items() if value is not None}


def _given_options(context: typer.Context) -> dict[str, str]:
    """Return the options on the command line, by their names in Python."""
    return {
        option.name: option.opts[0]
        for option in context.command.params
        if option.name and context.params[option.name] not in (option.default, (), [])
    }


def _measure(
    given: dict[str, Any], options: dict[str, str], values: dict[str, Any], program: tuple[str, ...]
) -> None:
    for name, option in options.items():
        if name not in _OF_MEASURING_PLAN:
            raise ConfigError(
                f"{option} does not go with a program, which is measured; leave out either"
            )
    require_cluster_extra("cluster")
    from gossamer.cli.plan.measured import answer_by_trial

    of_launch = {name: values[name] for name in _OF_LAUNCH if name in options}
    answer_by_trial(given, of_launch, program, json=values["json"])


def _asks_for_short_plan(options: dict[str, str]) -> bool:
    """Return whether the options are the short plan's. Raises `ConfigError` if they are amiss."""
    if of_launch := [option for name, option in options.items() if name in _ONLY_OF_LAUNCH]:
        raise ConfigError(
            f"{of_launch[0]} is for a plan that measures; end the line with `--` and your "
            f"program, such as `-- python train.py`"
        )
    short = [option for name, option in options.items() if name in _OF_SHORT_PLAN]
    detailed = [
        option for name, option in options.items() if name not in _OF_SHORT_PLAN + _OF_BOTH_PLANS
    ]
    if short and detailed:
        raise ConfigError(
            f"{short[0]} is for the short plan, and {detailed[0]} for the detailed one; give "
            f"either --steps, --step-time and --hosts, or --tokens and --site"
        )
    if detailed:
        return False
    for needed in _SHORT_EXAMPLE.split()[::2]:
        if needed not in options.values():
            raise ConfigError(f"{needed} is missing; a plan needs, for example, {_SHORT_EXAMPLE}")
    return True


def _site(text: str) -> dict[str, str]:
    """Return the table that "8xH100:price=2.5,name=Oslo" stands for."""
    gpus, _, rest = text.partition(":")
    table = {"gpus": gpus}
    for part in rest.split(",") if rest else []:
        key, equals, value = part.partition("=")
        if not equals:
            raise ConfigError(f"--site {text!r}: KEY=VALUE expected after the colon; got {part!r}")
        table[key.strip()] = value.strip()
    return table


def _check_methods(question: Question, names: list[str], start: str | None) -> None:
    """Raise `ConfigError` for a method that does not exist: it would only be left out."""
    from gossamer.lab.plan.estimate import settled

    given = [("--method", name) for name in names] + ([("--start", start)] if start else [])
    for option, name in given:
        with prefixed(option):
            settled(name, question)


def _question(given: dict[str, Any], file: Path | None, changes: list[str]) -> Question:
    from gossamer.lab.plan.question import build_question
    from gossamer.recipe.overrides import apply_overrides

    values = {}
    if file is not None:
        from gossamer.recipe.loading import read_toml

        if not file.is_file():
            raise ConfigError(
                f"--file: no file {str(file)!r}; give a TOML file with parameters, tokens, network "
                f"and sites"
            )
        values = read_toml(file)
    base = file.parent if file is not None else Path()
    values = {**values, **given}
    of_network = [text for text in changes if text.lstrip().startswith("network.")]
    if of_network and not isinstance(values.get("network", {}), dict):
        # A rate, a list or a file has no keys to set, but the network that it stands for has.
        values = apply_overrides(values, [text for text in changes if text not in of_network])
        network = build_question(values, base, given.keys()).network
        values["network"] = network.model_dump(exclude_unset=True, context=WITH_UNITS)
        values.pop("relay", None)  # it is the network's now
        changes = of_network
    return build_question(apply_overrides(values, changes), base, given.keys())


# -------------------------------------------------------------------------------------- the answer


def _answer(
    question: Question, methods: list[str] | None, start: str | None, *, show_all: bool, json: bool
) -> None:
    from gossamer.cli.plan import answer
    from gossamer.lab.plan.decision import (
        SEARCHED,
        best_for,
        choose_sites,
        decide,
        preset_estimate,
        searched,
    )
    from gossamer.lab.plan.estimate import RunEstimate, all_methods, bottlenecks
    from gossamer.methods import RECOMMENDED
    from gossamer.report.tables import stdout_console

    fixed = SEARCHED & question.model_fields_set  # the preset has other values: it is only shown
    wanted = methods or [name for name in all_methods() if name != RECOMMENDED or not fixed]
    names = list(dict.fromkeys([*wanted, *([start] if start else [])]))
    jobs = cores_to_fork_on()

    def bests_of(questions: list[Question]) -> list[RunEstimate | None]:
        return run_cells(partial(best_for, names), questions, jobs=jobs, label="alternatives")

    question, left_out = choose_sites(question, bests_of)
    results = run_cells(searched, [(question, name) for name in names], jobs=jobs, label="methods")
    present = dict(zip(names, results, strict=True))
    refused = {name: result for name, result in present.items() if isinstance(result, str)}
    estimates = [result for result in present.values() if isinstance(result, RunEstimate)]
    _report_refused(refused, are_all=not estimates)
    estimates.sort(key=lambda e: e.time_s)
    decision = decide(question, estimates, bests_of)
    shares = network_shares(question, estimates)
    started = _started(question, decision, present[start] if start else None)
    chosen = {start or (decision.best or estimates[0]).method, *(methods or ())}
    # A searched H waits only as long as is worth its lower loss, and needs no advice.
    is_advised = "inner_steps" in fixed or question.batches == "equal"
    advice = {
        e.method: bottlenecks(e.applied_to(question), e.method) if is_advised else []
        for e in estimates
        if e.method in chosen
    }
    preset = preset_estimate(question)
    fewer = _fewer_sites(question, present.get(RECOMMENDED))
    if json:
        content = _as_json(
            question, estimates, refused, decision, left_out, shares=shares, preset=preset
        )
        content["fewer_sites"] = fewer and fewer._asdict()
        print_json({**content, "advice": advice, "start": asdict(started[1]) if started else None})
        return
    print_note(answer.assumptions(question, has_distance="distance" in shares))
    console = stdout_console()
    lines = answer.recommendation_lines(question, decision)
    if fewer and not (decision.stays_alone and len(fewer.sites) == 1):
        lines.append(f"With the preset, {answer.fewer_sites_line(fewer, question.num_sites)}")
    for line in [*lines, ""]:
        console.print(line, soft_wrap=True)
    for table in answer.tables(question, decision, estimates, preset, show_all=show_all):
        console.print(table)
        console.print()
    lines = answer.detail_lines(question, decision, left_out, estimates)
    lines += [f"With {name}, {line}." for name, own in advice.items() for line in own]
    lines += network_lines(question, (decision.best or estimates[0]).method, shares)
    shown = next((e for e in estimates if e.method == start), decision.best or estimates[0])
    lines += ["", *answer.needs_lines(question, shown)]
    for line in [*lines, *(["", *answer.start_lines(*started)] if started else [])]:
        console.print(line, soft_wrap=True)


def _fewer_sites(question: Question, preset: Result | None) -> FewerSites | None:
    """Return the sites that may do as well as all, if the preset is among the planned methods."""
    from gossamer.lab.plan.fewer_sites import Subset, fewer_sites, subsets_of

    if preset is None or isinstance(preset, str):
        return None
    return fewer_sites(Subset(question, preset), subsets_of(question), question.kind)


def _started(
    question: Question, decision: Decision, asked: Result | None
) -> tuple[str, Start] | None:
    """Return the title and the commands of the run of `--start`, or else the recommended one."""
    from gossamer.cli.plan.answer import title_of
    from gossamer.lab.plan.start import start_alone, start_together

    if isinstance(asked, str):
        raise ConfigError(f"--start: {asked}")
    if asked is None and decision.stays_alone:
        site = next(found.site for found in decision.sites if found.fits)
        return f"{site} alone", start_alone(question, site)
    found = asked or decision.best
    return None if found is None else (title_of(found.method), start_together(question, found))


def _report_refused(refused: dict[str, str], *, are_all: bool) -> None:
    """Print which methods are left out, and why. Raises `ConfigError` where none is left."""
    if are_all:
        raise ConfigError("; ".join(f"{name}: {why}" for name, why in refused.items()))
    for name, why in refused.items():
        print_note(f"left out: {name} ({why})")


def _as_json(
    question: Question,
    estimates: list[RunEstimate],
    refused: dict[str, str],
    decision: Decision,
    left_out: list[DroppedSite],
    *,
    shares: Shares,
    preset: RunEstimate,
) -> dict[str, Any]:
    def row(found: RunEstimate) -> dict[str, Any]:
        published = found.published.as_json() if found.published is not None else None
        return {
            **asdict(found),
            "published": published,
            "syncer_host_memory": found.syncer and found.syncer.memory,
            "token_factors": found.token_factors,
            "equal_loss_times_s": found.equal_loss_times_s,
            "equal_loss_costs": found.equal_loss_costs,
            "distance_share": shares.get("distance", {}).get(found.method, 0.0),
            "relay_share": shares.get("relay", {}).get(found.method, 0.0),
        }

    return {
        "schema_version": 1,
        "parameters": question.model().num_parameters,
        "active_parameters": question.model().num_active,
        "trained_parameters": question.num_trained,
        "tokens": question.tokens,
        "step_tokens": question.step_tokens,
        "sites": [str(site) for site in question.sites],
        "shares": question.shares(),
        "step_times_s": question.step_times(),
        "relayed": question.links(num_syncers=1).relayed_pairs(),
        "recommended": decision.best.method if decision.best is not None else None,
        "stays_alone": decision.stays_alone,
        "changes": [asdict(change) for change in decision.changes],
        "sites_left_out": [{**asdict(found), "site": str(found.site)} for found in left_out],
        "alone": [{**asdict(found), "site": str(found.site)} for found in decision.sites],
        "rows": [row(found) for found in estimates],
        "preset": row(preset),
        "left_out": refused,
    }


# --------------------------------------------------------------------------------------- the sweep


def _sweep(
    question: Question, text: str, methods: list[str] | None, svg: Path | None, *, json: bool
) -> None:
    from gossamer.lab.plan.evidence import METHODS_WITH_LOSSES
    from gossamer.lab.plan.sweep import parse_sweep
    from gossamer.report.drawing.sweep_plot import Sweep, sweep_as_svg, sweep_in_terminal
    from gossamer.report.run_folder import write_file
    from gossamer.report.tables import stdout_console

    key, values, labels = parse_sweep(text)
    found = _utilizations(question, key, values, list(methods or METHODS_WITH_LOSSES))
    sweep = Sweep(key, values, labels, found)
    if svg is not None:
        write_file(svg, sweep_as_svg(sweep))
        print_note(f"written: {svg}")
    if json:
        print_json({"schema_version": 1, "key": key, "values": values, "utilization": found})
        return
    console = stdout_console()
    console.print(_sweep_table(sweep))
    if svg is None:
        print_picture(partial(sweep_in_terminal, sweep), console)


def _utilizations(
    question: Question, key: str, values: list[float], methods: list[str]
) -> dict[str, list[float]]:
    """Return each method's utilisation at each value, and say which method does not suit."""
    from gossamer.lab.plan.estimate import estimate_or_reason
    from gossamer.lab.plan.sweep import with_value

    names = list(dict.fromkeys(methods))
    questions = [with_value(question, key, value) for value in values]
    cells = [(changed, name) for name in names for changed in questions]
    results = run_cells(estimate_or_reason, cells, jobs=cores_to_fork_on(), label="sweep")
    rows = [results[i : i + len(values)] for i in range(0, len(results), len(values))]
    found = dict[str, list[float]]()
    refused = dict[str, str]()
    for name, row in zip(names, rows, strict=True):
        if reasons := [result for result in row if isinstance(result, str)]:
            refused[name] = reasons[0]
        else:
            found[name] = [result.utilization for result in row if not isinstance(result, str)]
    _report_refused(refused, are_all=not found)
    return found


def _sweep_table(sweep: Sweep) -> Any:
    from rich import box
    from rich.table import Table

    table = Table(
        title=f"utilisation against {sweep.key}",
        title_justify="left",
        title_style="italic",
        box=box.SIMPLE_HEAD,
        show_edge=False,
    )
    table.add_column("method", no_wrap=True)
    for label in sweep.labels:
        table.add_column(label, justify="right")
    for method, shares in sweep.utilization.items():
        table.add_row(method, *(f"{share:.1%}" for share in shares))
    return table
