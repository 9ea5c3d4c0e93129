"""The words and tables in which `gossamer plan` answers."""

import math

from rich.table import Table

from gossamer.cli.plan.network import site_name
from gossamer.comm.slow_links.slice_sizes import SLICE_CODEC
from gossamer.comm.transfers import QUIET_S
from gossamer.core.process.cores import THREADS_MAX
from gossamer.core.shell import printable
from gossamer.core.units import (
    Range,
    format_bytes,
    format_count,
    format_duration,
    format_durations,
    format_factors,
    format_span,
    write_rate,
)
from gossamer.lab.plan.decision import ALONE, Change, Decision, DroppedSite, faster_without_loss
from gossamer.lab.plan.estimate import Alone, RunEstimate, estimate_or_reason, evidence_name
from gossamer.lab.plan.evidence import LIKE_DILOCO, token_factors
from gossamer.lab.plan.fewer_sites import FewerSites
from gossamer.lab.plan.needs import SyncerNeeds
from gossamer.lab.plan.question import PlannedSite, Question
from gossamer.lab.plan.start import Start
from gossamer.methods import AUTO_PRESETS, PRESETS, RECOMMENDED
from gossamer.report.tables import plain_table
from gossamer.runtime.performance.epoch_factor import FIT, KINDS, MergePattern, why_unknown

_NOTICEABLE = 1.05  # a factor on a time, or on the inner steps
_LARGE_SYNCER_BYTES = 32e9  # more than a small machine for a coordinator has
_BEST_ROWS = 5
_NAME_WIDTH = 24  # with which the tables fit 80 columns


def recommendation_lines(question: Question, decision: Decision) -> list[str]:
    """Return the recommendation and its reason."""
    best = decision.best
    single = _fastest_alone(decision)
    if decision.stays_alone and single is not None:
        why = f"no method for the {question.num_sites} sites qualifies, due to loss or memory."
        if best is not None:
            why = (
                f"the best choice for {question.num_sites} sites, {_with_settings(best)}, takes "
                f"{_equal_loss_costs(best)} to the same loss. {_extra(best)}"
            )
        return [f"Recommended: train at {single.site} alone: {_costs(single)}.", f"Why: {why}"]
    if best is not None:
        return [
            f"Recommended: {_with_settings(best)}: {_equal_loss_costs(best)}, "
            f"utilisation {best.utilization:.0%}, goodput {best.goodput:.0%}.",
            f"Why: no other choice is clearly faster to the same loss, that of data parallel "
            f"training on "
            f"{format_count(question.tokens)} tokens. {_extra(best)}".rstrip(),
        ]
    small = [str(site.site) for site in decision.sites if not site.fits]
    if small:
        return [
            f"No method can be recommended: a replica takes "
            f"{format_bytes(decision.sites[0].memory)} without activations, more than the GPUs of "
            f"{', '.join(small)} have. Plan with more GPUs, or with --lora 16."
        ]
    return ["No method can be recommended: none has evidence of an accepted loss for these sites."]


def _fastest_alone(decision: Decision) -> Alone | None:
    """Return the fastest site that has the memory to train alone."""
    return next((site for site in decision.sites if site.fits), None)


def title_of(method: str) -> str:
    """Return a method's name as it stands in a sentence."""
    return f"the preset `{method}`" if method in AUTO_PRESETS else method


def _with_settings(found: RunEstimate) -> str:
    """Return "diloco with H = 30 and int8"."""
    if found.method == "data_parallel":
        return found.method
    if found.averages_slices:
        return f"{title_of(found.method)} (an all-reduce of slices with H = {found.inner_steps})"
    codec = {None: "", "fp32": " and no codec"}.get(found.codec, f" and {found.codec}")
    is_preset = found.method in AUTO_PRESETS
    name = PRESETS[found.method][0] if is_preset else found.method
    run = f"{name} with H = {found.inner_steps}{codec}"
    if found.syncer and found.syncer.is_spread:
        run += ", on spread syncers"
    return f"{title_of(found.method)} ({run})" if is_preset else run


def _extra(found: RunEstimate) -> str:
    """Return the sentence on the tokens that make up for a method's higher loss."""
    factors = found.token_factors
    if factors is None or factors.high == 1:
        return ""
    included = f"The time includes training on {format_factors(factors)} times the tokens"
    if found.fitted_pattern:
        return f"{included}."
    return (
        f"{included}; at equal epochs the loss is an estimated {found.loss_increase:.2%} above "
        f"data parallel's."
    )


def _equal_loss_costs(found: RunEstimate) -> str:
    assert found.equal_loss_times_s is not None
    durations = format_durations(found.equal_loss_times_s)
    if found.equal_loss_costs is None:
        return durations
    low, high = (f"{cost:,.0f}" for cost in found.equal_loss_costs)
    return f"{durations} for {format_span(low, high)}"


def fewer_sites_line(fewer: FewerSites, num_sites: int) -> str:
    """Return the warning that fewer sites reach one machine's loss sooner, or as soon."""
    time = format_durations(fewer.times_s)
    is_sooner = fewer.outcome == "sooner"
    claim = "would finish sooner than" if is_sooner else "may finish as soon as"
    claim += f" all {num_sites}"
    if len(fewer.sites) == 1:
        return f"{fewer.sites[0]} alone {claim}: {time}."
    names = ", ".join(dict.fromkeys(fewer.sites))
    epochs = f"{format_factors(fewer.factors)} times the epochs"
    return f"{len(fewer.sites)} sites ({names}) {claim}: {epochs}, {time}."


def tables(
    question: Question,
    decision: Decision,
    estimates: list[RunEstimate],
    preset: RunEstimate,
    *,
    show_all: bool,
) -> list[Table]:
    """Return the table of the best choices; with `show_all` of all, and one of their traffic."""
    single = _fastest_alone(decision)
    chosen = single if decision.stays_alone else decision.best

    def rank(found: RunEstimate | Alone) -> tuple[bool, bool, float, float]:
        time_s = found.time_s if isinstance(found, Alone) else found.equal_loss_time_s
        return found is not chosen, not found.fits, time_s, found.time_s

    choices: list[RunEstimate | Alone] = [*estimates]
    if single is not None:
        choices.append(single)
    if preset not in choices:
        choices.append(preset)
    choices.sort(key=rank)
    shown = choices
    if not show_all:
        shown = [*choices[:_BEST_ROWS], *filter(_is_preset, choices[_BEST_ROWS:])]
    headings = ["", "H", "codec", f"time for\n{format_count(question.tokens)}", "tokens\nneeded"]
    headings += ["time to\nequal loss", "cost,\nat most"]
    rows = [_choice_cells(found) for found in shown]
    if all(found.cost is None for found in shown):
        headings = headings[:-1]
        rows = [row[:-1] for row in rows]
    remarks = ["H: the inner steps in a round, between two exchanges."]
    if shown != choices:
        remarks.append(f"{len(choices) - len(shown)} more with --all.")
    if any(row[4] == "?" for row in rows):
        remarks.append("?: no evidence supports an estimate for this method and settings.")
    sliced = [e.method for e in estimates if e.averages_slices and e in shown]
    if sliced:
        remarks.append(f"{', '.join(sliced)}: an all-reduce of slices on these links.")
    if preset.fitted_pattern:
        remarks.append("Only the preset's tokens come from runs this short; the others' are rough.")
    if preset.merge_size < 1:
        steps = preset.merge_size * preset.effective_steps
        remarks.append(f"The preset merges low-rank factors, every {steps:,.0f} steps.")
    elif preset.effective_steps > _NOTICEABLE * preset.inner_steps:
        remarks.append(
            f"The preset's syncer can merge only every {preset.effective_steps:,.0f} steps."
        )
    elif _NOTICEABLE * preset.effective_steps < preset.inner_steps:
        remarks.append(f"The preset merges more often: every {preset.effective_steps:,.0f} steps.")
    found_tables = [_table(headings, rows, remarks, drop=(3, 4))]
    if show_all:
        headings = ["", "utilisation", "goodput", "sent by\na site", "memory\nof a site"]
        headings.append("loss from\narXiv")
        rows = [_traffic_cells(e) for e in choices if isinstance(e, RunEstimate)]
        found_tables.append(_table(headings, rows, [], drop=(5, 1)))
    return found_tables


def _is_preset(found: RunEstimate | Alone) -> bool:
    """Return whether a choice is one of the presets that need no settings."""
    return isinstance(found, RunEstimate) and found.method in AUTO_PRESETS


def _table(
    headings: list[str], rows: list[list[str]], remarks: list[str], drop: tuple[int, ...]
) -> Table:
    table = plain_table(None, headings, rows, remarks=remarks, drop=drop)
    table.padding = (0, 0, 0, 1)
    table.columns[0].max_width = _NAME_WIDTH
    table.columns[0].overflow = "fold"
    return table


def _choice_cells(found: RunEstimate | Alone) -> list[str]:
    factors: Range | None = Range(1.0, 1.0)
    if isinstance(found, Alone):
        cells = [f"{printable(str(found.site))} alone", "", ""]
    else:
        name = found.method
        if found.method == RECOMMENDED:
            name += " (preset)"
        if not found.fits:
            name += " (too large)"
        codec = SLICE_CODEC if found.averages_slices else found.codec
        cells = [name, str(found.inner_steps), codec or "own"]
        factors = found.token_factors
    cells.append(format_duration(found.time_s))
    if factors is None:
        return [*cells, "?", "?", "?"]
    if factors.high == math.inf:
        return [*cells, "-", "never", "-"]
    times = factors.times(found.time_s) if isinstance(found, Alone) else found.times_with(factors)
    money = "-" if found.cost is None else f"{found.cost * times.high / found.time_s:,.0f}"
    return [*cells, f"{format_factors(factors, '-')}x", format_durations(times, "-"), money]


def _traffic_cells(found: RunEstimate) -> list[str]:
    source = "-"
    if found.published is not None and found.loss_increase is not None:
        source = found.published.source
    sizes = (format_bytes(found.num_bytes), format_bytes(found.memory))
    shares = (f"{found.utilization:.1%}", f"{found.goodput:.1%}")
    return [found.method, *shares, *sizes, source]


def detail_lines(
    question: Question,
    decision: Decision,
    left_out: list[DroppedSite],
    estimates: list[RunEstimate],
) -> list[str]:
    """Return the doubts about the recommendation, and its alternatives."""
    best = decision.best
    lines = []
    if best is not None and not decision.stays_alone and not best.fitted_pattern:
        lines += _doubts(question, decision, best)
    lines += [_fitted_evidence(question, e.fitted_pattern) for e in estimates if e.fitted_pattern]
    faster = faster_without_loss(decision, estimates)
    if faster:
        times = "; ".join(f"{e.method} {format_duration(e.time_s)}" for e in faster)
        lines.append(
            f"Perhaps faster, but with losses known only for milder settings: "
            f"{times}, without extra tokens."
        )
    for found in left_out:
        with_it = "no method can be recommended"
        if found.method is not None:
            time = format_duration(found.equal_loss_time_s)
            with_it = f"the best method, {title_of(found.method)}, takes up to {time} to equal loss"
        lines.append(f"Left out: {found.site}, as its link is the slowest: with it {with_it}.")
    lines.append(_listed("One site alone", [f"{a.site} {_costs(a)}" for a in decision.sites]))
    lines += [_changed(question, change) for change in decision.changes]
    if question.is_partly_frozen:
        return lines
    return [
        *lines,
        f"For a convex problem with more than about {question.num_sites**4:,} samples (sites^4), "
        "take local_mixvr-stable. Evidence: arXiv:2606.01128 proves a bound of fewer rounds than "
        "accelerated minibatch SGD's (see `gossamer plan rounds`). The paper has no language "
        "model's loss, so the table cannot rank this method.",
    ]


def _fitted_evidence(question: Question, pattern: MergePattern) -> str:
    """Return the line on the preset's extra tokens in a short run."""
    if reason := why_unknown(pattern):
        return f"The preset's extra tokens are unknown, as {reason}."
    line = "Evidence: the preset's extra tokens are fitted to our runs of tiny models"
    if question.kind:
        return f"{line} ({question.kind})."
    both = ", ".join(f"{kind} {format_factors(FIT.factors(pattern, kind))}" for kind in KINDS)
    return f"{line}: {both}. The plan covers both; choose with --fine-tuning or --from-scratch."


def _doubts(question: Question, decision: Decision, best: RunEstimate) -> list[str]:
    """Return the evidence for the recommended method, and why it may need more tokens."""
    lines = []
    scores = LIKE_DILOCO.get(evidence_name(best.method))
    if scores:
        lines.append(f"Evidence: {scores}. The plan assumes DiLoCo's loss for this method.")
    elif best.published is not None:
        is_covered = best.published.covers(question.num_sites, best.effective_steps)
        caveat = "" if is_covered else " Yours has more sites or inner steps."
        lines.append(
            f"Evidence: against data parallel, the nearest published run's loss is "
            f"{best.published}.{caveat}"
        )
    increase = best.loss_increase or 0.0
    factors = token_factors(increase, question.model().num_active, question.tokens)
    times = best.times_with(factors)
    if times.high > _NOTICEABLE * best.equal_loss_time_s:
        need = f"the run takes {format_durations(times)}"
        if times.high == math.inf:
            need = "more tokens may never make up for it"
        if any(site.fits and site.time_s < times.high for site in decision.sites):
            need += "; then one site alone can be faster"
        lines.append(
            f"At worst, if the loss is still {increase:.1%} higher at your size and tokens, {need}."
        )
    has_few_tokens = question.tokens < question.model().num_parameters
    if question.fine_tuning or question.is_partly_frozen or has_few_tokens:
        lines.append(
            "The published losses are from pretraining: try a short fine-tuning run first."
        )
    return lines


def start_lines(title: str, start: Start) -> list[str]:
    """Return the lines to paste, with what a reader needs to know of them."""
    commands = [f"    {line}" for line in start.commands]
    if not start.call:
        return [f"To start {title}, run your train.py as one job, without gm.join:", "", *commands]
    where = "Then run:"
    if any(line.endswith("&") for line in start.commands):
        where = "Then run this; for real addresses, plan with --site 8xH100:host=10.0.0.1"
    elif "HOST:" in start.call + "".join(start.commands):
        where = "Then run this; a site's host= or --set coordinator_host= fills in HOST:"
    call = [f"    {line}" for line in start.call.splitlines()]
    heading = f"To start {title} ({start.rounds:,} rounds), put this into your train.py:"
    return [heading, "", *call, "", where, "", *commands]


def needs_lines(question: Question, shown: RunEstimate) -> list[str]:
    """Return the memory, disk and syncer that a run needs, and the risk between its checkpoints."""
    ranks = zip(question.sites, shown.rank_host_memory, strict=True)
    memory = [_host_memory(site, rank_bytes) for site, rank_bytes in ranks]
    lines = [
        _rounds_line(shown),
        *_transfer_lines(question, shown),
        *_traffic_lines(question, shown),
        _listed("Host memory, beyond your program's own", memory),
        _disk_line(shown),
        _checkpoint_line(shown),
    ]
    if shown.syncer is not None:
        lines += _syncer_lines(question, shown, shown.syncer)
    return [f"A run with {title_of(shown.method)} needs:", *(f"  {line}" for line in lines)]


def _host_memory(site: PlannedSite, rank_bytes: float) -> str:
    words = f"{site} {format_bytes(rank_bytes * site.num_gpus)}"
    if site.num_gpus > 1:
        words += f" ({format_bytes(rank_bytes)} per GPU)"
    return words


def _rounds_line(shown: RunEstimate) -> str:
    line = (
        f"Rounds: each takes {format_duration(shown.round_s)}, of which training pauses for "
        f"{format_duration(shown.pause_s)} of arithmetic and copies."
    )
    if shown.end_s > 0:
        line += f" The final model takes {format_duration(shown.end_s)} more."
    return line


def _transfer_lines(question: Question, shown: RunEstimate) -> list[str]:
    transfers = shown.transfers
    lines = []
    if transfers.unseeded_s > QUIET_S:
        lines.append(
            f"Start: set one seed at all sites. Otherwise their random weights are sent, in up to "
            f"{format_duration(transfers.unseeded_s)} more."
        )
    if transfers.syncer_s > QUIET_S:
        lines.append(
            f"The syncer's first weights take {format_duration(transfers.syncer_s)} of its link "
            f"while the sites train; on a site's machine they would take none."
        )
    if max(transfers.best_model_s, transfers.ema_s) > QUIET_S:
        lines.append(
            f"End: a best model that only one site has would take about "
            f"{format_duration(transfers.best_model_s)} more, and an EMA "
            f"{format_duration(transfers.ema_s)}."
        )
    if transfers.writing_s > QUIET_S:
        lines.append(
            f"Writing: {format_duration(transfers.writing_s)} of the time are for writing the "
            f"final model to a disk of {format_bytes(question.disk_rate)}/s (--disk sets that)."
        )
    if transfers.delivery_s > QUIET_S:
        lines.append(
            f"Delivery: {format_duration(transfers.delivery_s)} of the time are for sending the "
            f"model from the first site to the coordinator."
        )
    return lines


def _traffic_lines(question: Question, shown: RunEstimate) -> list[str]:
    steps = "steps" if shown.effective_steps > 1 else "step"
    lines = [
        f"Traffic: a site sends {format_bytes(shown.num_bytes)} on average, in an exchange every "
        f"{shown.merge_size * shown.effective_steps:,.0f} {steps}."
    ]
    if shown.traffic_cost is not None:
        price = f"{shown.traffic_cost:,.2f} for all sites, at {question.fee:g} for each GB"
        lines.append(f"Price of the traffic: {price}.")
    return lines


def _disk_line(shown: RunEstimate) -> str:
    needs = shown.site_disk
    where = "at a site with its syncer" if needs.syncer_checkpoint else "at each site"
    parts = {
        "the final model and your own copy of it": needs.result + needs.final_save,
        f"{needs.checkpoints} checkpoints": needs.checkpoints_disk,
        "the update log": needs.log,
    }
    listed = ", ".join(f"{format_bytes(size)} for {name}" for name, size in parts.items() if size)
    return (
        f"Disk: {format_bytes(needs.disk)} {where} ({listed}). With less it keeps less, down to "
        f"{format_bytes(needs.least_disk)}. A Trainer's own checkpoints come on top."
    )


def _checkpoint_line(shown: RunEstimate) -> str:
    saving = shown.checkpoints
    if saving is None or not saving.every:
        return "Checkpoints: none, so an outage of all sites loses the run."
    rounds = "round" if saving.every == 1 else f"{saving.every:,} rounds"
    at_risk_s = min(shown.time_s, saving.every * shown.round_s)
    return (
        f"Checkpoints: every {rounds}, so an outage of all sites loses up to "
        f"{format_duration(at_risk_s)} of training."
    )


def _syncer_lines(question: Question, shown: RunEstimate, syncer: SyncerNeeds) -> list[str]:
    home = question.syncer_site()
    if syncer.is_spread:
        place = "at each site"
    elif home is None:
        place = "on its own machine"
    else:
        place = f"at {site_name(question, home)}"
    cores = "cores" if syncer.cores > 1 else "core"
    lines = [
        f"Syncer, {place}: at least {syncer.cores} CPU {cores}, "
        f"{format_bytes(syncer.memory)} of memory, {format_bytes(syncer.disk)} of disk, and "
        f"{_rate(syncer.rate)} in each direction.",
        *_spread_lines(question, shown, syncer),
    ]
    limit = _limit_of_merges(shown, syncer)
    if shown.merge_size < 1:
        caveat = "" if shown.fitted_pattern else " The extra tokens are for dense merges."
        lines.append(
            f"A dense merge would take {shown.effective_steps:,.0f} steps, so merges send low-rank "
            f"factors, which can use {THREADS_MAX} cores.{caveat}"
        )
    elif limit:
        lines.append(
            f"The syncer merges only every {shown.effective_steps:,.0f} steps, as {limit} "
            f"allow no more. The extra tokens include that."
        )
    return lines


def _limit_of_merges(shown: RunEstimate, syncer: SyncerNeeds) -> str | None:
    """Return what makes merges rarer than they should be; None if nothing is worth a line."""
    if syncer.lacking_cores is not None:
        return {"syncer": "its cores", "site": "the sites' CPU cores"}[syncer.lacking_cores]
    if shown.effective_steps > _NOTICEABLE * shown.inner_steps:
        return "the links and the model's size"
    return None


def _spread_lines(question: Question, shown: RunEstimate, syncer: SyncerNeeds) -> list[str]:
    """Return the alternative to spread syncers, or the memory that they would save."""
    if syncer.is_spread:
        return ["For one syncer, plan with --set spread_syncers=false."]
    if syncer.memory > _LARGE_SYNCER_BYTES:
        asked = shown.applied_to(question).changed({"spread_syncers": True})
        other = estimate_or_reason((asked, shown.method))
        if not isinstance(other, str) and other.syncer and other.syncer.is_spread:
            return [
                f"If that machine lacks the memory, plan with --set spread_syncers=true: each site "
                f"then runs a syncer with {format_bytes(other.syncer.memory)}."
            ]
    return []


def _rate(bytes_per_s: float) -> str:
    return write_rate(float(f"{8 * bytes_per_s:.2g}") / 8)  # read in bits


def _listed(title: str, parts: list[str]) -> str:
    """Return a line with what is known of each site; sites that are alike are named once."""
    return f"{title}: {'; '.join(dict.fromkeys(parts))}."


def _costs(found: RunEstimate | Alone) -> str:
    money = "" if found.cost is None else f" for {found.cost:,.0f}"
    room = "" if found.fits else " (if it had the memory)"
    return f"{format_duration(found.time_s)}{money}{room}"


def _changed(question: Question, change: Change) -> str:
    links = f"links of {_rate(question.network.bandwidth * change.factor)}"
    if question.network.workers or question.network.pairs or question.network.upload:
        links = f"{change.factor:g} times the rate of every link"
    if change.method is None:
        return f"With {links}, no method can be recommended."
    best = "one site alone" if change.method == ALONE else title_of(change.method)
    return f"With {links}, the best known choice is {best}: up to {format_duration(change.time_s)}."


def assumptions(question: Question, *, has_distance: bool) -> str:
    """Return the note on the values that the plan assumes."""
    shares = {f"{site.share_of_peak:.0%}" for site in question.sites}
    speed = f"GPUs reach {' or '.join(sorted(shares))} of their peak (MFU)"
    if question.step_time is not None:
        speed = f"an inner step takes {question.step_time:.3g} s at the fastest site, on its share"
    unpriced = [site for site in question.sites if question.hourly_price(site) is None]
    money = ""
    if 0 < len(unpriced) < question.num_sites:
        money = f"; no cost of all sites, as {unpriced[0]} has no price"
    model = question.model()
    active = ""
    if model.num_active < model.num_parameters:
        active = f" ({format_count(model.num_active)} active)"
    if question.is_partly_frozen:
        active += (
            f", frozen in {question.frozen_dtype} but for {format_count(question.num_trained)}"
        )
    distance = ""
    if not has_distance:
        distance = "; no distance: add latency=75ms to --link, or measure with `gossamer probe`"
    return (
        f"{format_count(model.num_parameters)} parameters{active}, "
        f"{format_count(question.step_tokens)} tokens in a step over all sites; {speed}; "
        f"sequences of {question.sequence_length} tokens; memory without activations; a rank for "
        f"each GPU{money}{distance}"
    )
