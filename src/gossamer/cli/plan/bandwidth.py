"""`gossamer plan bandwidth`: the bandwidth that a site needs for a given utilisation."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from gossamer.cli.options import JsonOption, print_json
from gossamer.lab.experiments.pool import JobsOption, beside, print_findings, run_cells

if TYPE_CHECKING:
    from gossamer.lab.reproduce.bandwidth import Setting, System
    from gossamer.lab.reproduce.findings import Findings


def plan_bandwidth(*, jobs: JobsOption = 2, json: JsonOption = False) -> None:
    """Show the bandwidth that 2 or 8 sites need for a given utilisation, with a 5B model.

    These are the 60 cells of the table in the Decoupled DiLoCo paper, with the published values
    beside them, and the same for H = 24, as in the paper's experiments. For a model and links of
    your own use `gossamer plan`.

    Examples:

        gossamer plan bandwidth

        gossamer plan bandwidth --json
    """
    content = computed(jobs=jobs)
    if json:
        print_json(content)
    else:
        print_findings(findings(content))


def computed(*, jobs: int) -> dict[str, Any]:
    """Return all cells as JSON."""
    from gossamer.lab.reproduce.bandwidth import (
        DATA_PARALLEL,
        FITTED,
        OF_EXPERIMENTS,
        SETTINGS,
        needed_gbit_per_s,
    )

    systems = {"data parallel": DATA_PARALLEL}
    for kind in (FITTED, OF_EXPERIMENTS):
        for codec, system in kind.items():
            systems[f"Decoupled, {codec}, H = {system.inner_steps}"] = system
    names = [(name, setting) for setting in reversed(SETTINGS) for name in systems]
    cells = [(systems[name], setting) for name, setting in names]
    found = run_cells(needed_gbit_per_s, cells, jobs=jobs, label="bandwidth")
    return _content(dict(zip(names, found, strict=True)), systems)


def findings(content: dict[str, Any]) -> list[Findings]:
    """Return a table of `computed` cells for each setting."""
    from gossamer.lab.reproduce.bandwidth import FITTED, OF_EXPERIMENTS, SETTINGS

    *tables, last = (_table(setting, content["cells"]) for setting in SETTINGS)
    worst = content["largest_deviation"]
    fitted = FITTED["bf16"]
    remarks = (
        f"Largest deviation from the paper: {worst['deviation']:+.1%}, {worst['system']} at "
        f"{worst['utilization']:.0%}, {worst['sites']} sites and steps of "
        f"{worst['step_time_s']:g} s. Left out is the last column of data parallel, where the "
        f"paper's figures are up to twice what its others give.",
        f"Not published, so fitted to the table: a fragment every {fitted.turn_steps} steps, "
        f"{fitted.fragments} in all, so H = {fitted.inner_steps}. The paper's experiments have "
        f"H = {OF_EXPERIMENTS['bf16'].inner_steps}, which needs what the last rows say.",
    )
    return [*tables, replace(last, remarks=remarks)]


def _content(
    found: Mapping[tuple[str, Setting], tuple[float, ...]], systems: Mapping[str, System]
) -> dict[str, Any]:
    from gossamer.lab.reproduce.bandwidth import DATA_PARALLEL, UTILISATIONS, published

    rows: list[dict[str, Any]] = []
    for (name, setting), bandwidths in found.items():
        references = published(systems[name], setting) or (None,) * len(UTILISATIONS)
        for share, bandwidth, reference in zip(UTILISATIONS, bandwidths, references, strict=True):
            rows.append(
                {
                    "system": name,
                    "inner_steps": systems[name].inner_steps,
                    "sites": setting.sites,
                    "step_time_s": setting.step_time_s,
                    "utilization": share,
                    "gbit_per_s": bandwidth,
                    "published_gbit_per_s": reference,
                    "deviation": None if reference is None else bandwidth / reference - 1,
                }
            )
    compared = [
        row
        for row in rows
        if row["deviation"] is not None
        and (systems[row["system"]] != DATA_PARALLEL or row["utilization"] != UTILISATIONS[-1])
    ]
    worst = max(compared, key=lambda row: abs(row["deviation"]))
    return {"schema_version": 1, "cells": rows, "largest_deviation": worst}


def _table(setting: Setting, rows: list[dict[str, Any]]) -> Findings:
    from gossamer.lab.reproduce.findings import Findings

    mine = [row for row in rows if (row["step_time_s"], row["sites"]) == setting]
    title = f"Gbit/s of each of {setting.sites} sites, steps of {setting.step_time_s:g} s (paper)"
    shares = dict.fromkeys(f"{row['utilization']:.0%}" for row in mine)
    cells: dict[str, list[str]] = {}
    for row in mine:
        shown = beside(f"{row['gbit_per_s']:.3g}", row["published_gbit_per_s"])
        cells.setdefault(row["system"], []).append(shown)
    lines = tuple((system, *shown) for system, shown in cells.items())
    return Findings(title, ("utilisation", *shares), lines)
