"""The short plan from a trial's figures, and the choice of hosts and epochs that follows."""

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from gossamer.cluster.probe.findings import Finding
from gossamer.lab.plan.by_steps import (
    FIRST_LOGINS_S,
    ShortPlan,
    question_by_steps,
    short_plan,
    time_to_download_s,
)
from gossamer.lab.plan.links import network_of_pairs
from gossamer.lab.plan.model import PARAMETERS_MIN
from gossamer.lab.plan.question import CORES_MIN, Question
from gossamer.runtime.performance.alone import TimeAlone, Trial
from gossamer.sim.network.settings import Network

_DIVIDED_SHARE_MAX = 0.99  # of a whole step: a question needs a part that shrinks with the batch


class Choice(NamedTuple):
    """The hosts that reach one machine's loss soonest, of two or more.

    Args:
        factor: on the program's epochs; None if that is unknown, and the time is for its own.
        total_s: from the command to the fetched model.
        alone: the same for the fastest host alone, without a download.
    """

    hosts: tuple[str, ...]
    factor: float | None
    total_s: float
    alone: TimeAlone

    @property
    def pays(self) -> bool | None:
        """True if these hosts finish before one machine; None if that is unknown."""
        pays = self.alone.pays(self.total_s)
        return None if pays and self.factor is None else pays


def network_around_first(
    outbound: Sequence[Finding], inbound: Sequence[Finding], *, is_relayed: bool, rate: float | None
) -> Network:
    """Return the network in which any two sites are as close as each is to the first.

    Args:
        outbound, inbound: the first site's paths to and from each other one.
        rate: a limit on each site's upload.
    """
    download = [math.inf, *(path.rate for path in outbound)]
    upload = [math.inf, *(path.rate for path in inbound)]
    latencies = [0.0, *(path.latency_s for path in outbound)]
    others = range(1, len(upload))
    return network_of_pairs(
        [[min(up, down, rate or math.inf) for down in download] for up in upload],
        [[max(source, destination) for destination in latencies] for source in latencies],
        relayed=[(i, j) for i in others for j in others if i != j and is_relayed],
    )


def measured_question(
    values: Mapping[str, Any], trial: Trial, hosts: Sequence[str], *, gpus: int, cores: float
) -> Question:
    """Return the question for a trial; `values` has the network, and what the user has said."""
    divided_s = trial.time_s / trial.steps
    step_s = max(trial.alone.estimate_s / trial.steps, divided_s / _DIVIDED_SHARE_MAX)
    measured: dict[str, Any] = {"parameters": max(trial.parameters, PARAMETERS_MIN)}
    if trial.is_mostly_frozen:
        measured["fine_tuning"] = True
    return question_by_steps(
        {**measured, **values},
        steps=trial.steps,
        step_s=step_s,
        hosts=hosts,
        gpus=gpus,
        divided_step_s=divided_s,
        cores=max(CORES_MIN, cores) if trial.trains_on_cpu else None,
        speeds=[1 / seconds for seconds in trial.step_times_s],
    )


def measured_plan(question: Question, trial: Trial, starting_s: float) -> ShortPlan:
    """Return the plan of a `measured_question`; the nodes took `starting_s` to their round 0."""
    plan = short_plan(question, training_s=trial.time_s)
    gains_nothing = trial.time_s > _DIVIDED_SHARE_MAX * trial.alone.estimate_s
    return plan._replace(
        alone_s=trial.alone.estimate_s,
        start_s=FIRST_LOGINS_S + starting_s,
        same_loss=[] if trial.why_no_factor or gains_nothing else plan.same_loss,
    )


def choice_of(question: Question, plan: ShortPlan, trial: Trial) -> Choice:
    """Return the choice; if the kind of training is unknown, for that which needs more epochs."""
    hosts = tuple(map(str, question.sites))
    alone = trial.alone
    if alone.least_s:
        alone = alone._replace(
            least_s=alone.least_s + plan.start_s, most_s=alone.most_s + plan.start_s
        )
    same = plan.same_loss[-1] if plan.same_loss else None
    if same is None or not same.factors or not same.times_s or same.factors.high == math.inf:
        return Choice(hosts, None, plan.total_s, alone)
    factors = same.factors
    times_s = same.times_s
    fewer = same.fewer
    if fewer and fewer.times_s.middle <= times_s.middle and len(fewer.sites) > 1:
        question = question.without_sites([i for i, h in enumerate(hosts) if h not in fewer.sites])
        hosts, factors, times_s, _ = fewer
    total_s = plan.start_s + times_s.middle + time_to_download_s(question)
    return Choice(hosts, factors.middle, total_s, alone)
