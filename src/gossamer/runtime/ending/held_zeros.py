"""Keeps pruned weights at zero in the final model.

Outer momentum and codecs move a weight even if every site holds it at zero. So sites whose zeros
the final model has lost compare their masks, and restore the zeros that all of them have. All
sites wait for that, so the masks travel as bits, and those of many tensors together.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial, reduce

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gossamer.comm.checks import checked
from gossamer.comm.collectives import all_gather_until_agreed
from gossamer.comm.context import Context, Round
from gossamer.comm.transfers import announced
from gossamer.runtime.ending.final_average import tally_kind
from gossamer.training.replica import Replica
from gossamer.training.sharding import gathered

Masks = Mapping[int, Tensor]
"""By a parameter's slot: 1 for each weight that was zero after the site's last step."""

Flags = NDArray[np.bool_]

_FIRST_STEP = 1 << 17  # in tags, after those of the final average and of `share_first`
_BATCH_WEIGHTS = 1 << 26  # in one vote: 8 MiB from each site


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
    replica = ctx.replica
    slots = replica.layout.slots
    vote = _Vote(ctx, round_, abstains=masks is None)
    own = masks or {}
    is_sparse = await vote.at_all_sites(np.array([slot in own for slot in range(len(slots))]))
    sparse = np.flatnonzero(is_sparse).tolist()
    flag_bytes = (len(vote.round_.members.workers) - 1) / 8  # a bit from each other site
    num_flags = sum(slots[slot].numel for slot in sparse)
    with announced(ctx, "comparing the pruning masks", num_flags * flag_bytes) as transfer:
        for batch in _batches(replica, sparse):
            is_zero = await vote.at_all_sites(await ctx.compute(_flags, replica, own, batch))
            await ctx.compute(_set_zeros, replica, batch, is_zero)
            transfer.advance(len(is_zero) * flag_bytes)


@dataclass
class _Vote:
    """Votes of a round's members on many flags at once, with one bit for each."""

    ctx: Context
    round_: Round
    abstains: bool
    step: int = _FIRST_STEP

    async def at_all_sites(self, flags: Flags) -> Flags:
        """Return the flags that all voters have set; none if no voter is left."""
        ctx = self.ctx
        ballot = await ctx.compute(self._packed, flags)
        read = partial(checked, like=ballot)
        self.round_, ballots = await all_gather_until_agreed(
            ctx, self.round_, tally_kind(ctx), ballot, read, step=self.step
        )
        self.step += 1
        return await ctx.compute(_unanimous, ballots.values(), len(flags))

    def _packed(self, flags: Flags) -> Tensor:
        """Return a byte that says whether this site votes, and then the flags."""
        packed = np.concatenate([np.packbits([not self.abstains]), np.packbits(flags)])
        return torch.from_numpy(packed).to(self.ctx.replica.parameters.device)


def _unanimous(ballots: Iterable[Tensor], num_flags: int) -> Flags:
    received = (gathered(ballot).cpu().numpy() for ballot in ballots)
    votes = [ballot[1:] for ballot in received if ballot[0]]
    if not votes:
        return np.zeros(num_flags, dtype=bool)
    return np.unpackbits(reduce(np.bitwise_and, votes), count=num_flags).astype(bool)


def _batches(replica: Replica, slots: Sequence[int]) -> Iterator[list[int]]:
    """Yield the slots in groups for one vote each, as a vote costs several round trips."""
    batch: list[int] = []
    num_weights = 0
    for slot in slots:
        batch.append(slot)
        num_weights += replica.layout.slots[slot].numel
        if num_weights >= _BATCH_WEIGHTS:
            yield batch
            batch = []
            num_weights = 0
    if batch:
        yield batch


def _flags(replica: Replica, masks: Masks, batch: Sequence[int]) -> Flags:
    """Return the masks of these slots in a row; a slot without a mask has no zeros."""
    parts = []
    for slot in batch:
        if slot in masks:
            parts.append(gathered(masks[slot]).reshape(-1).cpu().numpy().astype(bool))
        else:
            parts.append(np.zeros(replica.layout.slots[slot].numel, dtype=bool))
    return np.concatenate(parts)


def _set_zeros(replica: Replica, batch: Sequence[int], is_zero: Flags) -> None:
    sizes = [replica.layout.slots[slot].numel for slot in batch]
    masks = torch.split(torch.from_numpy(is_zero), sizes)
    for slot, mask in zip(batch, masks, strict=True):
        weights = _weights(replica, slot)
        weights.copy_(gathered(weights).masked_fill(mask.to(replica.parameters.device), 0))


def _weights(replica: Replica, slot: int) -> Tensor:
    return replica.parameters[replica.layout.slots[slot].offset : replica.layout.slots[slot].end]


def _flat(mask: Tensor, replica: Replica) -> Tensor:
    return gathered(mask).reshape(-1).to(replica.parameters.device)
