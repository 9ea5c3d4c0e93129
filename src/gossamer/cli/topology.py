"""`gossamer topology`: draw a mixing graph, and show how fast workers converge on it."""

import dataclasses
import re
from pathlib import Path
from typing import Annotated, Any

import typer

from gossamer.cli.options import JsonOption, check_ending, print_json
from gossamer.core.checks import GRAPH_WORKERS_MAX, check_limit
from gossamer.core.files.text_files import read_text
from gossamer.core.shell import print_note
from gossamer.errors import ConfigError

_MATRIX_SHOWN_MAX = 12  # workers
# Of CSV files, and the empty attributes that networkx writes after each edge.
_BETWEEN_INDICES = str.maketrans(dict.fromkeys(",;|\"'{}()[]", " "))
_NUMBER = re.compile(r"\d{1,9}(\.\d*)?([eE][+-]\d\d)?")  # pandas and numpy may write floats
_COMMENT = re.compile(r"#(?!N/A|[A-Z/0]+[!?]).*")  # and not a spreadsheet's error, such as #REF!
_MOMENTA = (0.0, 0.2, 0.5, 0.7, 0.8, 0.9)


def topology(
    name: Annotated[str, typer.Argument(help="Name of the graph, such as ring or random_pairs.")],
    *,
    workers: Annotated[int, typer.Option("--workers", "-m", min=2, help="Number of workers.")] = 8,
    weights: Annotated[
        str,
        typer.Option(help="Rule for the weights of the edges: metropolis, uniform or laplacian."),
    ] = "metropolis",
    alpha: Annotated[
        float,
        typer.Option(min=1e-9, max=1e3, help="Step size of the averaging, W = I - alpha Lambda."),
    ] = 1.0,
    settings: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="KEY=VALUE",
            help="A setting of the graph, such as degree=6. Repeatable.",
        ),
    ] = None,
    edges: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="For the graph `edges`: file with two worker indices in each line."
        ),
    ] = None,
    round_index: Annotated[
        int,
        typer.Option(
            "--round", min=0, help="Round to draw, for graphs that change from round to round."
        ),
    ] = 0,
    seed: Annotated[int, typer.Option(min=0, help="Seed of random graphs.")] = 0,
    plot: Annotated[
        Path | None, typer.Option(metavar="FILE", help="File for a plot (.png or .svg).")
    ] = None,
    json: JsonOption = False,
) -> None:
    """Draw the graph on which workers average, and show how fast their parameters converge.

    rho is the share of the squared disagreement that remains after a round; chi is l_M / l_2 of the
    Laplacian. The table of rates shows the factor by which the mean squared disagreement changes in
    a round of `gasloc` (with its default outer learning rate) and `gasloc_accelerated`. Below 1 it
    shrinks; at 1 or above the workers drift apart.

    Examples:

        gossamer topology ring --workers 8

        gossamer topology random_pairs --workers 16 --round 3 --json

        gossamer topology small_world --workers 20 --set degree=4 --set rewiring=0.3 --plot sw.svg

        echo 0 1 > graph.txt

        gossamer topology edges --workers 2 --edges graph.txt --weights laplacian --alpha 0.25
    """
    check_limit(workers, GRAPH_WORKERS_MAX, "--workers: workers in a graph that is analysed")
    from gossamer.comm.mixing.graphs import parse_weights
    from gossamer.comm.mixing.topologies import mixing_graph, parse_topology
    from gossamer.report.drawing.graph_drawing import picture
    from gossamer.report.run_folder import write_file

    check_ending("--plot", plot, ".png", ".svg")
    chosen = parse_topology({**_parameters(name, settings or [], edges), "name": name})
    rule = parse_weights(weights)
    facts = _facts(chosen, rule, workers, alpha)
    graph = mixing_graph(chosen, rule, seed=seed, round_index=round_index, members=range(workers))
    drawn = {"round": round_index, "seed": seed, "edges": [list(edge) for edge in graph.edges]}
    if plot is not None:
        kind = plot.suffix.lower().removeprefix(".")
        write_file(plot, picture(graph, f"{name}, {workers} workers", kind))
    if json:
        print_json({**facts, **drawn, "matrix": graph.matrix(alpha).tolist()})
        return
    _show(facts, graph, alpha, changes=chosen.changes, round_index=round_index)
    if plot is not None:
        print_note(f"drawn into {plot}")


def _parameters(name: str, settings: list[str], edges: Path | None) -> dict[str, Any]:
    """Return the graph's own settings, from `--set` and `--edges`."""
    from gossamer.recipe.overrides import apply_overrides

    parameters = apply_overrides({}, settings)
    if edges is None:
        if name == "edges" and "pairs" not in parameters:
            raise ConfigError("edges: give the graph by --edges FILE or --set 'pairs=[[0, 1]]'")
        return parameters
    if name != "edges":
        raise ConfigError(f"--edges belongs to `gossamer topology edges`, not to {name!r}")
    return {**parameters, "pairs": _read_edges(edges)}


def _read_edges(path: Path) -> list[list[int]]:
    """Return pairs of integers, one a line.

    Empty lines, what follows a #, and titles and a header before the first pair are left out.
    """
    try:
        lines = read_text(path).split("\n")
    except (OSError, ValueError) as error:
        raise ConfigError(f"--edges: cannot read {str(path)!r}: {error}") from None
    pairs: list[list[int]] = []
    for number, line in enumerate(lines, start=1):
        content = _COMMENT.sub("", line)
        words = content.translate(_BETWEEN_INDICES).split()
        if not words or (not pairs and _is_heading(content)):
            continue
        if len(words) != 2 or not all(map(_is_index, words)):
            raise ConfigError(
                f"--edges: line {number} of {str(path)!r}: two worker indices expected, such as "
                f"'0 3'; got {line.strip()!r}"
            )
        pairs.append([int(float(word)) for word in words])
    if not pairs:
        raise ConfigError(
            f"--edges: {str(path)!r} has no edges; each is a line with two worker indices, such "
            f"as '0 3'"
        )
    return pairs


def _is_index(word: str) -> bool:
    return _NUMBER.fullmatch(word) is not None and float(word).is_integer()


def _is_heading(line: str) -> bool:
    """Return whether a line is a title or a header, and not an edge with a mistake."""
    cells = re.split(r"[,;|\t]" if re.search(r"[,;|\t]", line) else r"\s", line)
    starts = [cell.translate(_BETWEEN_INDICES).strip()[:1] for cell in cells]
    return any(map(str.isalpha, starts)) and not any(map(str.isdecimal, starts))


def _facts(chosen: Any, rule: Any, workers: int, alpha: float) -> dict[str, Any]:
    """Return the mixing figures of a graph by name."""

    from gossamer.comm.mixing.spectra import (
        Gossip,
        HeavyBallGossip,
        NesterovGossip,
        consensus_rate,
        expected_laplacian,
        fastest_gossip,
        mixing_figures,
    )
    from gossamer.methods import GASLoC

    def rate(gossip: Gossip) -> float:
        return consensus_rate(chosen, rule, workers, gossip)

    figures = mixing_figures(chosen, rule, workers, alpha)
    step = alpha * GASLoC().outer_learning_rate  # x - W x is alpha times Lambda x
    facts = {
        "topology": chosen.model_dump(mode="json"),
        "weights": rule,
        "alpha": alpha,
        "changes": chosen.changes,
        "period": chosen.period(workers),
        **dataclasses.asdict(figures),
        "rate_by_momentum": {
            "gasloc": {f"{mu:g}": rate(NesterovGossip(step, mu)) for mu in _MOMENTA},
            "gasloc_accelerated": {f"{mu:g}": rate(HeavyBallGossip(alpha, mu)) for mu in _MOMENTA},
        },
        "optimal": None,
    }
    if chosen.changes == "never":
        laplacian = expected_laplacian(chosen, rule, workers)
        best = {
            "plain": fastest_gossip(laplacian, gamma=0),
            "accelerated": fastest_gossip(laplacian),
        }
        facts["optimal"] = {
            label: {**gossip._asdict(), "rate": rate(gossip)} for label, gossip in best.items()
        }
    return facts


def _show(
    facts: dict[str, Any], graph: Any, alpha: float, *, changes: str, round_index: int
) -> None:
    from gossamer.report.drawing.graph_drawing import adjacency_lines, text_drawing
    from gossamer.report.tables import fields_table, stdout_console

    console = stdout_console()
    when = {
        "never": "the same in each round",
        "in turn": f"round {round_index} of {facts['period']} that take turns",
        "at random": f"round {round_index}; drawn anew in each round",
    }[changes]
    console.print(f"{facts['topology']['name']} over {facts['num_workers']} workers, {when}\n")
    drawing = text_drawing(graph)
    if drawing:
        console.print(drawing + "\n")
    console.print("\n".join(adjacency_lines(graph)))
    console.print(fields_table("how it mixes", _figure_lines(facts)))
    if facts["num_workers"] <= _MATRIX_SHOWN_MAX:
        console.print("W = I - alpha Lambda:")
        for row in graph.matrix(alpha):
            console.print(" ".join(f"{value:6.3f}" if value else "     ." for value in row))
        console.print()
    console.print("mean-square rate per round of gossip with momentum (1 or more: unstable)")
    console.print(f"{'momentum':20s}" + "".join(f"{momentum:>8g}" for momentum in _MOMENTA))
    for method, rates in facts["rate_by_momentum"].items():
        console.print(f"{method:20s}" + "".join(f"{rate:8.3f}" for rate in rates.values()))


def _figure_lines(facts: dict[str, Any]) -> dict[str, str]:
    """Return the figures as people read them."""
    degrees = {facts["degree_min"], facts["degree_max"]}
    how = "closed form" if facts["rho_is_closed_form"] else "computed"
    lines = {
        "weights": f"{facts['weights']}, alpha = {facts['alpha']:g}",
        "edges in a round": f"{facts['num_edges']:g}",
        "peers of a worker": " to ".join(str(degree) for degree in sorted(degrees)),
        "rho": f"{facts['rho']:.6g} ({how})",
        "spectral gap": f"{facts['spectral_gap']:.6g}",
        "chi": f"{facts['chi']:.6g}  (l_2 = {facts['eigenvalue_2']:.6g}, "
        f"l_M = {facts['eigenvalue_max']:.6g})",
    }
    for label, best in (facts["optimal"] or {}).items():
        words = {"plain": "best without momentum", "accelerated": "best with momentum"}
        lines[words[label]] = (
            f"alpha = {best['alpha']:.5g}, gamma = {best['gamma']:.5g}: disagreement times "
            f"{best['rate'] ** 0.5:.5g} a round"
        )
    return lines
