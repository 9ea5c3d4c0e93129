"""Keeps pruned weights at zero in the final model.

Outer momentum and codecs move a weight even if every site holds it at zero. So sites whose zeros
the final model has lost compare their masks, and restore the zeros that all of them have.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import count

import torch
from torch import Tensor

from gossamer.comm.collectives import all_reduce_until_complete
from gossamer.comm.context import Context, Round
from gossamer.comm.final_average import tally_kind
from gossamer.sharding import gathered
from gossamer.training.replica import Replica

Masks = Mapping[int, Tensor]
"""By a parameter's slot: 1 for each weight that was zero after the site's last step."""

_FIRST_STEP = 1 << 16  # in tags, after those of the final average


def lost_zeros(replica: Replica, masks: Masks) -> Masks:
    """Return the masks of the parameters in which the replica lacks some of the zeros."""
    return {
        slot: mask
        for slot, mask in masks.items()
        if (gathered(_weights(replica, slot)) * _flat(mask, replica)).any()
    }


async def restore_zeros(ctx: Context, round_: Round, masks: Masks | None) -> None:
    """Set the weights to zero that are so in all members' masks.

    Args:
        masks: None at a site that has taken no step since it started, and so abstains.
    """
    replica, steps = ctx.replica, count(_FIRST_STEP)
    slots, device = replica.layout.slots, replica.parameters.device

    async def at_any_site(flags: Tensor) -> Tensor:
        nonlocal round_
        mean = flags.float()
        round_ = await all_reduce_until_complete(
            ctx, round_, tally_kind(ctx), mean, step=next(steps)
        )
        return mean > 0.5 / len(round_.members.workers)

    # The last flag says that a site votes, as those that do may be lost on the way.
    is_dense = [masks is not None and slot not in masks for slot in range(len(slots) + 1)]
    *is_dense, has_votes = (await at_any_site(torch.tensor(is_dense, device=device))).tolist()
    for slot in [slot for slot, dense in enumerate(is_dense) if has_votes and not dense]:
        is_kept = torch.full([slots[slot].numel + 1], masks is not None, device=device)
        if masks is not None:
            is_kept[:-1] = await ctx.compute(_flat, masks[slot], replica) == 0
        if (is_kept := await at_any_site(is_kept))[-1]:
            await ctx.compute(_keep_only, _weights(replica, slot), is_kept[:-1])


def _weights(replica: Replica, slot: int) -> Tensor:
    return replica.parameters[replica.layout.slots[slot].offset : replica.layout.slots[slot].end]


def _flat(mask: Tensor, replica: Replica) -> Tensor:
    return gathered(mask).reshape(-1).to(replica.parameters.device)


def _keep_only(weights: Tensor, is_kept: Tensor) -> None:
    weights.copy_(gathered(weights).where(is_kept, 0))
