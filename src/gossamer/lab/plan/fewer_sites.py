"""The default method on fewer of a plan's sites, which need fewer epochs for the same loss."""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Literal, NamedTuple

from gossamer.core.units import Range
from gossamer.errors import ConfigError
from gossamer.lab.plan.estimate import RunEstimate, alone, estimate
from gossamer.lab.plan.links import site_rates
from gossamer.lab.plan.question import Question
from gossamer.methods import RECOMMENDED
from gossamer.runtime.performance.epoch_factor import Kind

Outcome = Literal["sooner", "unclear"]


class Subset(NamedTuple):
    """Some of the sites, and their run."""

    question: Question
    run: RunEstimate


class FewerSites(NamedTuple):
    """Some of the sites, which all of them together do not clearly beat.

    Args:
        factors, times_s: the factor on their epochs, and their time, for one machine's loss.
        outcome: "sooner" if both ends of that time are below those of all sites; "unclear" if its
            middle is within or below their range, or if all sites have none.
    """

    sites: tuple[str, ...]
    factors: Range
    times_s: Range
    outcome: Outcome = "unclear"


def default_run(question: Question) -> RunEstimate:
    """Return the default's run, with the syncers that `launch` chooses unless they are given."""
    if "spread_syncers" not in question.model_fields_set and question.spreads_by_default:
        with suppress(ConfigError):  # the model has too few tensors
            return estimate(question.changed({"spread_syncers": True}), RECOMMENDED)
    return estimate(question, RECOMMENDED)


def subsets_of(question: Question) -> list[Subset]:
    """Return the runs on half of the sites, a quarter and so on, and without a slowest link.

    A run without just one of many equal sites could never be told apart, and is left out.
    """
    questions = []
    if without_slowest := question.without_slowest_link():
        questions.append(without_slowest[1])
    while question.num_sites > 2:
        question = question.without_sites(_weakest_first(question)[: question.num_sites // 2])
        questions.append(question)
    return [Subset(fewer, default_run(fewer)) for fewer in questions]


def _weakest_first(question: Question) -> list[int]:
    """Return the sites but the relay's: those with slow GPUs first, then those with slow links."""
    rates = site_rates(question.network, question.num_sites)
    relay = question.network.relay
    indices = [i for i in range(question.num_sites) if relay is None or i != relay.worker]
    return sorted(indices, key=lambda i: (question.sites[i].flops_per_s, rates[i], -i))


def fewer_sites(whole: Subset, subsets: Sequence[Subset], kind: Kind | None) -> FewerSites | None:
    """Return the best of the subsets and single sites; None if all sites are clearly sooner."""
    choices = []
    for site in dict.fromkeys(whole.question.sites):
        single = alone(whole.question, site)
        if single.fits:
            same = Range(1.0, 1.0)
            choices.append(FewerSites((str(site),), same, same.times(single.time_s)))
    for question, run in subsets:
        factors = replace(run, kind=kind).token_factors
        if factors and run.fits:
            names = tuple(map(str, question.sites))
            choices.append(FewerSites(names, factors, run.times_with(factors)))
    if not choices:
        return None
    best = min(choices, key=lambda choice: choice.times_s.middle)
    times = replace(whole.run, kind=kind).equal_loss_times_s
    if times is None:
        is_sooner = best.times_s.high < whole.run.time_s
    elif times.high < best.times_s.middle:
        return None
    else:
        is_sooner = best.times_s.low < times.low and best.times_s.high < times.high
    return best._replace(outcome="sooner") if is_sooner else best
