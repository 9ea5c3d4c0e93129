"""States of methods, as the first release saved them."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

RESIDUAL = "residual"  # its one vector of error feedback, among today's `MethodState.residuals`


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
        tensors[f"state.residuals.{RESIDUAL}"] = tensors.pop("state.residual")
    if kind == "LearnerState" and "state.versions" in tensors:
        versions = tensors["state.versions"]
        tensors["state.heard"] = versions.clone()
        tensors["state.asked"] = torch.full_like(versions, -1)
    if kind == "AcceleratedGASLoCState":
        scalars.pop("news", None)  # speeds of workers, which equal local steps do not depend on
    return scalars, tensors
