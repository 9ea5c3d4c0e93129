"""`gossamer plan`: time, cost and traffic of a run, and the method to choose."""

from __future__ import annotations

import math
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from gossamer.commands.options import (
    JsonOption,
    SetOption,
    check_ending,
    complete_from,
    method_names,
    print_json,
)
from gossamer.commands.plan_network import network_lines, network_shares
from gossamer.errors import ConfigError
from gossamer.experiments.pool import cores_to_fork_on, run_cells
from gossamer.utils.shell import print_note

if TYPE_CHECKING:
    from rich.console import Console

    from gossamer.commands.plan_network import Shares
    from gossamer.plan.decision import Asked, Change, Decision, DroppedSite, Result
    from gossamer.plan.estimate import Alone, RunEstimate
    from gossamer.plan.question import Question
    from gossamer.report.sweep_plot import Sweep


ParametersOption = Annotated[
    str | None,
    typer.Option(
        metavar="P",
        help="Size of the model, such as 7B, or 30B-A3B with the active parameters of a mixture "
        "of experts; or a Hugging Face config.json.",
    ),
]
SiteOption = Annotated[
    list[str] | None,
    typer.Option(
        "--site",
        metavar="GPUS[:KEY=VALUE,...]",
        help="Number and type of a site's GPUs, such as 8xH100 or "
        "8xA100:name=Oslo,price=1.8; with inbound=false it accepts no connection. Give two or "
        "more sites.",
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
RelayOption = Annotated[
    str | None,
    typer.Option(
        metavar="SITE|LINK|probe",
        help="The relay between sites with inbound=false: the name or index of the site at which "
        "it stands, its own link as in --link, or `probe` if worker 0 of the probe's file only "
        "relays. Default: as in that file, or a link like the fastest site's.",
    ),
]
TokensOption = Annotated[
    str | None, typer.Option(metavar="N", help="Number of training tokens, such as 140B.")
]
StepsOption = Annotated[
    int | None, typer.Option(metavar="H", help="Number of inner steps in a round; default: 100.")
]
PlannedOption = Annotated[
    list[str] | None,
    typer.Option(
        "--method",
        metavar="NAME",
        help="A method or preset, which is planned with its default settings. Repeatable.",
        autocompletion=complete_from(method_names),
    ),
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
        "--file", metavar="TOML", help="File with the settings of the plan; options replace them."
    ),
]


def plan(
    context: typer.Context,
    *,
    parameters: ParametersOption = None,
    sites: SiteOption = None,
    links: LinkOption = None,
    relay: RelayOption = None,
    tokens: TokensOption = None,
    price: Annotated[float | None, typer.Option(help="Price of one GPU for an hour.")] = None,
    failures: Annotated[
        float | None, typer.Option(help="Number of failures of one GPU in a year.")
    ] = None,
    inner_steps: StepsOption = None,
    methods: PlannedOption = None,
    sweep: SweepOption = None,
    svg: Annotated[
        Path | None, typer.Option(metavar="FILE", help="File for the picture of --sweep (.svg).")
    ] = None,
    file: FileOption = None,
    changes: SetOption = None,
    json: JsonOption = False,
) -> None:
    """Compare the time, cost and traffic of all methods for a run over several sites.

    Nothing is trained: a few rounds of each method are simulated. The output begins with a
    recommendation and its reason. It also shows what each site would need alone, and at which link
    rates or inner steps another method is better.

    Examples:

        gossamer plan --parameters 7B --site 8xH100 --site 8xA100 --link 1Gbit/s --tokens 140B

        gossamer plan --file plan.toml --sweep network.bandwidth=50Mbit/s..10Gbit/s
    """
    given = {
        "parameters": parameters,
        "sites": [_site(text) for text in sites or []] or None,
        "network": links,
        "relay": relay,
        "tokens": tokens,
        "price": price,
        "failures": failures,
        "inner_steps": inner_steps,
    }
    given = {key: value for key, value in given.items() if value is not None}
    if context.invoked_subcommand is not None:
        if given or file or sweep or methods or changes:
            raise ConfigError(
                f"options before {context.invoked_subcommand!r} would be ignored; put them after it"
            )
        return
    check_ending("--svg", svg, ".svg")
    question = _question(given, file, changes or [])
    _check_methods(methods or [])
    if sweep is not None:
        _sweep(question, sweep, methods, svg, json=json)
        return
    if svg is not None:
        raise ConfigError("--svg is the picture of a --sweep; give one")
    _answer(question, methods, json=json)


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


def _check_methods(names: list[str]) -> None:
    """Raise `ConfigError` for a method that does not exist: it would only be left out."""
    from gossamer.methods import find_method

    for name in names:
        try:
            find_method(name)
        except ConfigError as error:
            raise ConfigError(f"--method: {error}") from None


def _question(given: dict[str, Any], file: Path | None, changes: list[str]) -> Question:
    from gossamer.plan.question import build_question
    from gossamer.recipe.overrides import apply_overrides
    from gossamer.utils.units import WITH_UNITS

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


def _answer(question: Question, methods: list[str] | None, *, json: bool) -> None:
    from gossamer.plan.decision import choose_sites, decide, factors_to_estimate
    from gossamer.plan.estimate import RunEstimate, all_methods, estimate_or_reason
    from gossamer.report.tables import stdout_console

    names = list(dict.fromkeys(methods or reversed(all_methods())))  # the slowest first
    known: dict[tuple[int, str, float], Result] = {}

    def results_of(cells: list[Asked], label: str = "sites") -> list[Result]:
        keys = [(cell[0].num_sites, *cell[1:]) for cell in cells]
        new = {key: cell for key, cell in zip(keys, cells, strict=True) if key not in known}
        results = run_cells(
            estimate_or_reason, list(new.values()), jobs=cores_to_fork_on(), label=label
        )
        known.update(zip(new, results, strict=True))
        return [known[key] for key in keys]

    question, left_out = choose_sites(question, names, results_of)
    cells = [
        (question, name, factor) for name in names for factor in factors_to_estimate(question, name)
    ]
    found = dict(zip((cell[1:] for cell in cells), results_of(cells, "methods"), strict=True))
    present = {name: result for (name, factor), result in found.items() if factor == 1}
    refused = {name: result for name, result in present.items() if isinstance(result, str)}
    estimates = [result for result in present.values() if isinstance(result, RunEstimate)]
    _report_refused(refused, are_all=not estimates)
    estimates.sort(key=lambda e: e.time_s)
    decision = decide(question, estimates, lambda asked: found[asked[1:]])
    shares = network_shares(question, estimates)
    if json:
        print_json(_as_json(question, estimates, refused, decision, left_out, shares=shares))
        return
    console = stdout_console()
    lines = _recommendation_lines(question, decision, left_out, estimates)
    lines += network_lines(question, (decision.best or estimates[0]).method, shares)
    for line in [*lines, ""]:
        console.print(line, soft_wrap=True)
    console.print(_table(question, estimates))
    print_note(_assumptions(question, has_distance="distance" in shares))


def _report_refused(refused: dict[str, str], *, are_all: bool) -> None:
    """Print which methods are left out, and why. Raises `ConfigError` where none is left."""
    if are_all:
        raise ConfigError("; ".join(f"{name}: {why}" for name, why in refused.items()))
    for name, why in refused.items():
        print_note(f"left out: {name} ({why})")


def _recommendation_lines(
    question: Question,
    decision: Decision,
    left_out: list[DroppedSite],
    estimates: list[RunEstimate],
) -> list[str]:
    """Return the recommendation with its reasons and alternatives, as lines."""
    from gossamer.plan.decision import faster_without_loss
    from gossamer.utils.units import format_bytes, format_count, format_duration

    best = decision.best
    first = decision.sites[0]
    lines = []
    if decision.stays_alone:
        first = next(site for site in decision.sites if site.fits)
        lines.append(f"Recommended: train at {first.site} alone: {_costs(first)}.")
        lines.append(
            f"Why: over the {question.num_sites} sites, {best.method} takes "
            f"{format_duration(best.time_s)}, and no method with an accepted published loss is "
            f"faster."
            if best is not None
            else f"Why: no method for the {question.num_sites} sites suits, for its loss or memory."
        )
    elif best is not None:
        steps = f" with H = {best.inner_steps}" if best.inner_steps > 1 else ""
        lines.append(f"Recommended: {best.method}{steps}: {_costs(best)}, {_busy(best)}.")
        known = best.published if best.method != "data_parallel" else None
        loss = f": {known}" if known is not None else ""
        lines.append(
            f"Why: the shortest run among methods whose published loss is at most "
            f"{question.extra_loss:.0%} above data parallel's{loss}."
        )
    elif small := [str(site.site) for site in decision.sites if not site.fits]:
        lines.append(
            f"No method can be recommended: a replica takes {format_bytes(first.memory)} without "
            f"activations, more than the GPUs of {', '.join(small)} have. Plan with more of them."
        )
    else:
        lines.append(
            f"No method can be recommended: none that fits has a published loss at most "
            f"{question.extra_loss:.0%} above data parallel's. Lower inner_steps."
        )
    if faster := faster_without_loss(question, decision, estimates):
        times = "; ".join(f"{e.method} {format_duration(e.time_s)}" for e in faster)
        lines.append(
            f"Faster, but with losses published only for fewer sites or inner steps: {times}."
        )
    for found in left_out:
        with_it = f"the best choice takes {format_duration(found.time_s)}"
        if found.time_s == math.inf:
            with_it = "no method can be recommended"
        lines.append(f"Left out: {found.site}, as its link is the slowest: with it {with_it}.")
    lines.append(_listed("One site alone", [f"{a.site} {_costs(a)}" for a in decision.sites]))
    if len(set(question.shares())) > 1:
        tokens = [format_count(float(f"{question.step_tokens * s:.2g}")) for s in question.shares()]
        parts = [f"{site} {part}" for site, part in zip(question.sites, tokens, strict=True)]
        lines.append(_listed("Tokens in a step, by the speed of each site", parts))
    lines += [_changed(question, change) for change in decision.changes]
    return lines + _rank_lines(question, best or estimates[0], estimates)


def _rank_lines(question: Question, shown: RunEstimate, estimates: list[RunEstimate]) -> list[str]:
    """Return the pause and the ranks' host memory with one method, and the syncers' with all."""
    from gossamer.utils.units import format_bytes, format_duration

    ranks = zip(question.sites, shown.rank_host_memory, strict=True)
    lines = [
        f"Pause with {shown.method}: {format_duration(shown.pause_s)} in each round, "
        f"{shown.pause_share:.1%} of the time.",
        _listed(
            f"Host memory for each rank with {shown.method}",
            [f"{site} {format_bytes(size)}" for site, size in ranks],
        ),
    ]
    syncers = [
        f"{found.method} {format_bytes(found.syncer_host_memory)}"
        for found in estimates
        if found.syncer_host_memory is not None
    ]
    return [*lines, _listed("Host memory for a syncer", syncers)] if syncers else lines


def _listed(title: str, parts: list[str]) -> str:
    """Return a line with what is known of each site; sites that are alike are named once."""
    return f"{title}: {'; '.join(dict.fromkeys(parts))}."


def _costs(found: RunEstimate | Alone) -> str:
    from gossamer.utils.units import format_duration

    money = "" if found.cost is None else f" for {found.cost:,.0f}"
    room = "" if found.fits else " (if it had the memory)"
    return f"{format_duration(found.time_s)}{money}{room}"


def _busy(found: RunEstimate) -> str:
    return f"{found.utilization:.0%} of the time spent training"


def _changed(question: Question, change: Change) -> str:
    from gossamer.plan.decision import ALONE
    from gossamer.utils.units import write_rate

    better = "one site alone" if change.method == ALONE else change.method or "none"
    if change.what == "inner_steps":
        side = "more" if change.factor > 1 else "fewer"
        steps = max(1, round(question.inner_steps * change.factor))
        why = ""
        if change.factor > 1 and change.method in (ALONE, "data_parallel"):
            why = ", as no faster method has a published loss for it"
        return f"With {steps} inner steps or {side}: {better}{why}."
    rate = float(f"{8 * question.network.bandwidth * change.factor:.2g}") / 8  # read in bits
    side = "more" if change.factor > 1 else "less"
    if question.network.workers or question.network.pairs:
        return f"With {change.factor:.2g} times the rate of every link or {side}: {better}."
    return f"With links of about {write_rate(rate)} or {side}: {better}."


def _assumptions(question: Question, *, has_distance: bool) -> str:
    from gossamer.utils.units import format_count

    shares = {f"{site.share_of_peak:.0%}" for site in question.sites}
    speed = f"GPUs reach {' or '.join(sorted(shares))} of their peak"
    if question.step_time is not None:
        speed = f"an inner step takes {question.step_time:.3g} s at the fastest site"
    unpriced = [site for site in question.sites if question.hourly_price(site) is None]
    money = ""
    if 0 < len(unpriced) < question.num_sites:
        money = f"; no cost of all sites, as {unpriced[0]} has no price"
    model = question.model()
    active = ""
    if model.num_active < model.num_parameters:
        active = f" ({format_count(model.num_active)} active)"
    every = question.checkpoint_every
    saved = {0: "no checkpoints", 1: "a checkpoint in each round"}
    distance = ""
    if not has_distance:
        distance = "; no distance: add latency=75ms to --link, or measure with `gossamer probe`"
    return (
        f"{format_count(model.num_parameters)} parameters{active}, "
        f"{format_count(question.step_tokens)} tokens in a step over all sites; {speed}; payloads "
        f"in {question.payload_dtype}; memory without activations; a rank for each GPU, and "
        f"{saved.get(every, f'a checkpoint every {every} rounds')}{money}{distance}"
    )


def _table(question: Question, estimates: list[RunEstimate]) -> Any:
    from rich import box
    from rich.table import Table

    from gossamer.utils.units import format_bytes, format_duration

    table = Table(box=box.SIMPLE_HEAD, show_edge=False, pad_edge=False)
    table.add_column("method", no_wrap=True)
    has_price = any(found.cost is not None for found in estimates)
    headings = ["time", "utilisation", "sent by\na site", *(["money"] if has_price else [])]
    for heading in [*headings, "memory\nof a site"]:
        table.add_column(heading, justify="right", no_wrap=True)
    table.add_column("published loss against data parallel")
    for found in estimates:
        money = [] if not has_price else ["-" if found.cost is None else f"{found.cost:,.0f}"]
        memory = format_bytes(found.memory) + ("" if found.fits else " (too much)")
        loss = "the reference" if found.method == "data_parallel" else "not published"
        if found.published is not None:
            loss = str(found.published)
        table.add_row(
            found.method,
            format_duration(found.time_s),
            f"{found.utilization:.1%}",
            format_bytes(found.num_bytes),
            *money,
            memory,
            loss,
        )
    return table


def _as_json(
    question: Question,
    estimates: list[RunEstimate],
    refused: dict[str, str],
    decision: Decision,
    left_out: list[DroppedSite],
    *,
    shares: Shares,
) -> dict[str, Any]:
    def row(found: RunEstimate) -> dict[str, Any]:
        published = found.published.as_json() if found.published is not None else None
        return {
            **asdict(found),
            "published": published,
            "distance_share": shares.get("distance", {}).get(found.method, 0.0),
            "relay_share": shares.get("relay", {}).get(found.method, 0.0),
        }

    return {
        "schema_version": 1,
        "parameters": question.model().num_parameters,
        "active_parameters": question.model().num_active,
        "tokens": question.tokens,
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
        "left_out": refused,
    }


# --------------------------------------------------------------------------------------- the sweep


def _sweep(
    question: Question, text: str, methods: list[str] | None, svg: Path | None, *, json: bool
) -> None:
    from gossamer.plan.evidence import METHODS_WITH_LOSSES
    from gossamer.plan.sweep import parse_sweep
    from gossamer.report.run_folder import write_file
    from gossamer.report.sweep_plot import Sweep, sweep_as_svg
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
        _draw(sweep, console)


def _utilizations(
    question: Question, key: str, values: list[float], methods: list[str]
) -> dict[str, list[float]]:
    """Return each method's utilisation at each value, and say which method does not suit."""
    from gossamer.plan.estimate import estimate_or_reason
    from gossamer.plan.sweep import with_value

    names = list(dict.fromkeys(methods))
    questions = [with_value(question, key, value) for value in values]
    cells = [(changed, name, 1.0) for name in names for changed in questions]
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


def _draw(sweep: Sweep, console: Console) -> None:
    """Draw the curves below the table, if plotext is installed."""
    from gossamer.report.sweep_plot import sweep_in_terminal

    try:
        picture = sweep_in_terminal(
            sweep, width=console.width, coloured=console.color_system is not None
        )
    except ConfigError as error:
        print_note(f"no picture: {error}")
        return
    console.file.write(f"\n{picture}\n")
