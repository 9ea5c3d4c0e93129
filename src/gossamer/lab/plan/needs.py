"""The memory, disk and syncer that a planned run needs, and the interval of its checkpoints."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

import torch

from gossamer.comm.context import MethodState
from gossamer.decoupled.costs import COMPILED
from gossamer.lab.plan.question import Question
from gossamer.lab.plan.rank_costs import NUMBA_BYTES, StateBytes
from gossamer.lab.plan.syncer import CpuTimes, cpu_times, num_fragments, open_share, syncer_shares
from gossamer.methods.base import Method
from gossamer.runtime.host_budget import Needs, checkpoints_wanted, log_bytes, total
from gossamer.runtime.membership.checkpoint_plan import SMALL_MODEL_BYTES, rounds_between
from gossamer.runtime.memory import plan_memory, syncer_peak_bytes, syncer_state_bytes
from gossamer.runtime.performance.remedies import merges_fragments
from gossamer.training.settings import Training

_STATE = "the method's state"


@dataclass(frozen=True, slots=True)
class Checkpoints:
    """A site's checkpoints.

    Args:
        every: the rounds between two; 0: none are saved.
        size: the bytes of one.
        disk: the bytes of those that are kept, and of the one that is being written.
        count: the number of these.
    """

    every: int
    size: float
    disk: float
    count: int = 0


@dataclass(frozen=True, slots=True)
class SyncerNeeds:
    """The machine of the syncer, or of the largest of several.

    Args:
        cores: the number that its merges keep busy.
        memory, disk: bytes.
        rate: bytes per second from other sites, and as many back.
        is_spread: each site has one.
        lacking_cores: whose arithmetic sets the pace of the merges, if anyone's does.
        disk_needs: the parts of `disk`.
    """

    cores: int
    memory: float
    disk: float
    rate: float
    is_spread: bool = False
    lacking_cores: Literal["syncer", "site"] | None = None
    disk_needs: Needs = field(default_factory=Needs)


def replica_bytes(question: Question, method: Method) -> dict[str, float]:
    """Return the bytes of one replica by purpose, activations left out."""
    layout = question.model().layout
    training = Training(workers=question.num_sites)
    if question.has_codec and method.sends is not None:
        method = method.model_copy(update={"codec": question.payload_dtype})
    unknown: dict[str, int | None] = {"cpu": None, "cuda": None}
    plan = plan_memory(layout, training, torch.device("cuda"), method=method, free=unknown)
    scale = question.num_trained / layout.numel
    sizes = {purpose: size * scale for purpose, size in plan.needs[0].sure.items()}
    return sizes | {"frozen parameters": question.frozen_bytes}


def with_slices(sizes: Mapping[str, float]) -> dict[str, float]:
    """Return `replica_bytes` with the global weights and the residual of a `SliceAverage`."""
    return {**sizes, _STATE: sizes[_STATE] + 2 * sizes["parameters"]}


def gpu_bytes(sizes: Mapping[str, float]) -> float:
    """Return the part of `replica_bytes` that cannot move to host memory."""
    return sum(sizes.values()) - sizes[_STATE]


def site_state(question: Question, method: Method, sizes: Mapping[str, float]) -> StateBytes:
    """Return the part of `replica_bytes` that a site keeps in host memory, and its checkpoint."""
    held = sizes["parameters"] + sizes[_STATE]
    saved = held + sizes["optimizer state"]
    if question.checkpoint_every == 0:
        saved = 0
    vectors = 0.0
    if method.makes_own_steps or method.name.startswith(("gasloc", "factored_gossip")):
        vectors = method.temporary_vectors(question.num_sites)
    elif merges_fragments(method):  # a learner keeps each answer until its update has come
        vectors = 2 * open_share(question, method)
    return StateBytes(held, saved, reused=vectors * sizes["parameters"])


def checkpoints(
    question: Question, state: StateBytes, round_s: float, num_rounds: float
) -> Checkpoints:
    """Return the checkpoints of a run, whose slowest site decides their interval."""
    every = rounds_between(
        question.checkpoint_every,
        save_s=max(state.save_s(s.num_gpus, question.disk_rate_of(s)) for s in question.sites),
        round_s=round_s,
        is_large=4 * question.num_trained >= SMALL_MODEL_BYTES,
    )
    count = checkpoints_wanted(num_rounds, every, round_s)
    return Checkpoints(every, state.saved, count * state.saved, count)


def site_needs(
    question: Question, method: Method, saving: Checkpoints, syncer: SyncerNeeds | None
) -> Needs:
    """Return the disk space of a site, and of its syncer if one site or each has that.

    A Trainer's own checkpoints come on top.
    """
    weights = 4 * question.num_trained
    model = round(weights if question.lora else weights + question.frozen_bytes)
    has_syncer = syncer is not None and _is_at_a_site(question, method)
    worker = Needs(
        result=model,
        final_save=model,
        worker_checkpoint=round(saving.size),
        checkpoints=saving.count,
        worker_log=log_bytes(weights) if method.logs_updates(question.num_sites) else 0,
    )
    return total([worker, syncer.disk_needs]) if syncer and has_syncer else worker


def _is_at_a_site(question: Question, method: Method) -> bool:
    return method.spreads_syncers or question.syncer_site() is not None


def syncer_needs(
    question: Question, method: Method, cycle_s: float, saving: Checkpoints
) -> SyncerNeeds | None:
    """Return the machine that merges the whole model in `cycle_s`; None without a syncer."""
    if not method.num_syncers:
        return None
    layout = question.model().layout
    sites = question.num_sites
    share = max(syncer_shares(question, method))
    values = share * question.num_trained
    held = syncer_state_bytes(layout, method, sites) * values / layout.numel
    encoded = question.payload_bytes / (4 * question.num_trained)
    encoding = method.encoding(MethodState())
    if encoding.keeps_error:  # the precise answers of a last merge have to fit
        _, precise_width = encoding.answer_widths()
        encoded = precise_width / 4
    unevenness = 1 if getattr(method, "splits_tensors", False) else 2  # by a whole embedding
    largest = min(share, unevenness / num_fragments(question, method))
    memory = syncer_peak_bytes(
        held,
        share=4 * values,
        fragment=4 * question.num_trained * largest,
        encoded=encoded if encoded < 0.5 else 1.0,  # floats are decoded whole
        num_workers=sites,
    )
    if question.merge_costs() is COMPILED:  # a syncer checks its memory after it has loaded Numba
        memory += NUMBA_BYTES
    is_at_a_site = _is_at_a_site(question, method)
    log = log_bytes(4 * values, has_snapshots=not is_at_a_site)
    disk_needs = Needs(
        syncer_checkpoint=round(held),
        checkpoints=max(2, saving.count),  # it always saves at its start and its end
        syncer_log=log if method.logs_updates(sites) else 0,
    )
    remote_sites = sites - 1 if is_at_a_site else sites
    cpu_s = question.merge_costs().syncer_s(values, sites)
    return SyncerNeeds(
        cores=max(1, math.ceil(round(cpu_s / cycle_s, 3))),
        memory=memory,
        disk=disk_needs.disk,
        rate=remote_sites * share * question.payload_bytes / cycle_s,
        disk_needs=disk_needs,
        is_spread=method.spreads_syncers,
        lacking_cores=_lacking_cores(cpu_times(question, method), cycle_s),
    )


def _lacking_cores(times: CpuTimes, cycle_s: float) -> Literal["syncer", "site"] | None:
    if not math.isclose(max(times), cycle_s):
        return None
    return "syncer" if times.syncer_s >= times.site_s else "site"
