"""The frozen parameters that a site takes from another, where it would otherwise be refused.

A program without a seed draws some frozen values at random, such as PEFT's copy of a new head. DDP
would overwrite them with those of rank 0. A base model is too large to send, and another one is
most likely a mistake. So frozen parameters may differ only if together they are a small part of the
model.
"""

from collections.abc import Mapping
from typing import Any

from gossamer.runtime.identity.description import differing_frozen, frozen_summaries
from gossamer.runtime.identity.weights import Summary

SHARE_MAX = 0.1  # of the model's values
VALUES_MAX = 1 << 23  # they go into each checkpoint, and are sent as one payload
_COPY_OF_PEFT = ".original_module."  # in the names of its frozen copies of trained modules


def small_differences(theirs: Any, mine: Mapping[str, Any], num_trained: int) -> list[str]:
    """Return the names of the frozen parameters that differ; none unless all together are small.

    Args:
        theirs, mine: descriptions of two models.
        num_trained: the number of trained values in this site's model.
    """
    differing = differing_frozen(theirs, mine)
    return differing if _are_small(differing, frozen_summaries(mine), num_trained) else []


def likely_to_differ(description: Mapping[str, Any], num_trained: int) -> list[str]:
    """Return the frozen parameters that a later process may draw anew, if they are small.

    A site that begins a run alone has no other model to compare with. These are all frozen
    parameters of a model without a large base, and otherwise PEFT's copies.
    """
    frozen = frozen_summaries(description)
    if _are_small(list(frozen), frozen, num_trained):
        return list(frozen)
    copies = [name for name in frozen if _COPY_OF_PEFT in name]
    return copies if _are_small(copies, frozen, num_trained) else []


def _are_small(names: list[str], frozen: Mapping[str, Summary], num_trained: int) -> bool:
    num_values = sum(frozen[name]["numel"] for name in names)
    model_values = num_trained + sum(summary["numel"] for summary in frozen.values())
    return num_values <= min(VALUES_MAX, SHARE_MAX * model_values)
