"""The states of methods and replicas in checkpoints."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from gossamer.errors import CheckpointError
from gossamer.notices import notify_once
from gossamer.stored.checkpoints import has_other_cut, is_converted

_COUNTERS_BY_FRAGMENT = {
    "steps", "tokens", "versions", "pulled", "heard", "asked", "merged_in", "merged_tokens",
}  # fmt: skip
_MERGES_UNDER_WAY = {
    "owed", "sent", "carried", "answered", "lacking", "merge_gaps", "reports", "newest", "unsent",
}  # fmt: skip

_WHOLE = "of all averages"  # the one vector of error feedback of 0.1.0, until `split_residual`
# By the module of a method's loop: today's name of its one vector of error feedback.
_RESIDUALS = {
    **dict.fromkeys(("diloco", "eager_diloco"), "outer"),
    **dict.fromkeys(("data_parallel", "minibatch_sgd", "minibatch_asgd"), "gradient"),
    **dict.fromkeys(("local_sgd", "local_momentum", "slowmo"), "average"),
    **dict.fromkeys(("fedac", "slowcal_sgd"), "points"),
}


def open_state(
    checkpoint: Mapping[str, Any], blank: Any, scalars: dict[str, Any], tensors: dict[str, Tensor]
) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """Return the plain values and the tensors of a method's state, by today's fields.

    Args:
        checkpoint: the opened document of the checkpoint that has them.
        blank: a new state of the same process.
    """
    if not is_converted(checkpoint):
        return scalars, tensors
    kind = type(blank).__name__
    scalars, tensors = dict(scalars), dict(tensors)
    if "residual" in tensors and not hasattr(blank, "residual"):
        tensors[f"residuals.{_WHOLE}"] = tensors.pop("residual")
    if kind == "GASLoCState" and "previous" in tensors:
        raise CheckpointError(
            "the checkpoint is of the gasloc of 0.1.0, which had another update; to resume it, "
            "name the method gasloc_accelerated, also for the coordinator"
        )
    if kind == "AcceleratedGASLoCState":
        scalars.pop("news", None)  # speeds of workers, which equal local steps do not depend on
    if kind == "LearnerState" and "heard" not in tensors:
        versions = tensors["versions"]
        tensors |= {"heard": versions.clone(), "asked": torch.full_like(versions, -1)}
    if kind == "LearnerState":  # chunks of buffers under way, whose size 0.11.0 has halved
        scalars.pop("buffers_sent", None)
        tensors = {n: t for n, t in tensors.items() if not n.startswith("residuals.buffers.")}
    if kind in ("LearnerState", "SyncerState"):
        count = len(blank.versions)
        if has_other_cut(checkpoint) or len(tensors["versions"]) != count:
            return _cut_anew(scalars, tensors, count, is_learner=kind == "LearnerState")
    return scalars, tensors


def _cut_anew(
    scalars: dict[str, Any], tensors: dict[str, Tensor], count: int, *, is_learner: bool
) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """Return a state of Decoupled DiLoCo for `count` other fragments, with the same vectors.

    A new fragment may overlap all old ones, so it takes the highest of their counters. Unless a
    learner's versions were all the same, it takes one less, and so asks for the syncer's weights.
    It takes the fewest unmerged steps, as the age of one old fragment must not discard all work.
    """
    kept = {name: t for name, t in tensors.items() if not name.startswith("residuals.")}
    for name in kept.keys() & _COUNTERS_BY_FRAGMENT:
        least, one = kept[name].aminmax(dim=0)
        if is_learner and name == "versions":
            one = torch.maximum(least, one - 1)
        elif is_learner and name == "steps":
            one = torch.maximum(least, one.sign())
        kept[name] = torch.stack([one] * count)
    for name in kept.keys() & {"pulled", "asked"}:
        kept[name].fill_(-1)  # no pull is open
    plain = {name: value for name, value in scalars.items() if name not in _MERGES_UNDER_WAY}
    if plain.get("settled_s"):
        plain["settled_s"] = [min(plain["settled_s"])] * count
    return plain, kept


def open_progress(saved: Mapping[str, Any]) -> dict[str, Any]:
    """Return a replica's counters. A run from before the update guard now has it too."""
    history = {k: v for k, v in saved.get("update_history", {}).items() if k != "is_off"}
    return {"recent_steps": {}, **saved, "update_history": history}


def split_residual(method: Any, state: Any, layout: Any) -> None:
    """Split a state's one vector of error feedback into a vector for each average."""
    package, _, module = type(method).run.__module__.rpartition(".")
    whole = state.residuals.pop(_WHOLE, None)
    if whole is None:
        return
    module = module if package.startswith("gossamer.methods") else ""
    if module in _RESIDUALS:
        parts = {_RESIDUALS[module]: whole}
    elif module == "local_mixvr":
        iterate, average, estimator = whole.chunk(3)
        points = torch.cat([iterate, average]) if method.anytime_averaging else iterate
        parts = {"points": points, "estimator": estimator}
    elif module == "factored_gossip":
        point, delta = whole.chunk(2)
        if method.mix2_subset is not None:
            delta = torch.cat([delta[s] for s in layout.select(method.mix2_subset)])
        parts = {"mix1": point, "mix2": delta}
    elif module == "streaming_diloco":
        fragments = method.cut(layout)
        parts = {f"outer.{f.index}": torch.cat([whole[s] for s in f.slices]) for f in fragments}
    else:
        text = f"the stored rounding errors of {method.name} fit no average, and start at zero"
        notify_once("state_reset", text)
        return
    state.residuals |= {name: part.clone() for name, part in parts.items()}
