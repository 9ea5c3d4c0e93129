"""States of methods, as the first release saved them."""

from typing import Any

import torch
from torch import Tensor

from gossamer.errors import CheckpointError
from gossamer.notices import notify_once

_WHOLE = "of all averages"  # the one vector of error feedback, until `split_residual`
# By the module of a method's loop: today's name of its one vector of error feedback.
_RESIDUALS = {
    **dict.fromkeys(("diloco", "eager_diloco"), "outer"),
    **dict.fromkeys(("data_parallel", "minibatch_sgd", "minibatch_asgd"), "gradient"),
    **dict.fromkeys(("local_sgd", "local_momentum", "slowmo"), "average"),
    **dict.fromkeys(("fedac", "slowcal_sgd"), "points"),
}


def upgrade_state(
    kind: str, scalars: dict[str, Any], tensors: dict[str, Tensor]
) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """Return the plain values and the tensors of a process with today's names and fields.

    Args:
        kind: the name of today's class of the state.
        tensors: a worker's state is in those whose names begin with "state.".
    """
    scalars, tensors = dict(scalars), dict(tensors)
    if "state.residual" in tensors:
        tensors[f"state.residuals.{_WHOLE}"] = tensors.pop("state.residual")
    if kind == "LearnerState" and "state.versions" in tensors:
        versions = tensors["state.versions"]
        tensors["state.heard"] = versions.clone()
        tensors["state.asked"] = torch.full_like(versions, -1)
    if kind == "GASLoCState" and "state.previous" in tensors:
        raise CheckpointError(
            "the checkpoint is of the first release's gasloc, which had another update; to resume "
            "with it, add eta = 0.7 to the method's settings, also for the coordinator"
        )
    if kind == "AcceleratedGASLoCState":
        scalars.pop("news", None)  # speeds of workers, which equal local steps do not depend on
    return scalars, tensors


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
