"""The global weights that a Trainer evaluates and saves, as a candidate for its best model.

A site's own weights have steps that no merge has averaged, and are noisier than the global ones.
Those serve only if each fragment was merged since the evaluation before. Otherwise the score would
stand still while training goes on, and early stopping would end the run.
"""

from collections.abc import Sequence

from torch import Tensor

from gossamer.comm.mixing.anchored_average import Anchored
from gossamer.program.ranks.site import Site
from gossamer.program.state.parameters import UserParameters


class MergedModel:
    """A copy of the global weights, as updates may arrive between an evaluation and its save.

    Attributes:
        share: this rank's part in host memory; None while the site's own weights are used.
    """

    def __init__(self) -> None:
        self.share: Tensor | None = None
        self._versions: Sequence[int] = ()  # at the previous evaluation
        self._is_decided = False  # in this step, which may have several evaluations

    def hold(self, anchored: Anchored | None, values: UserParameters, site: Site) -> None:
        """Copy rank 0's global weights if they are new; all ranks must call this."""
        if self._is_decided:
            return
        self._is_decided = True
        is_new = False
        if anchored is not None:
            versions = anchored.record.versions
            earlier = self._versions or [0] * len(versions)
            is_new = all(now > then for now, then in zip(versions, earlier, strict=True))
            self._versions = versions
        if site.sum([is_new])[0]:
            whole = values.whole if anchored is None else anchored.anchor
            self.share = values.share_of(whole).to("cpu", copy=True)

    def release(self) -> None:
        """Free the copy, as training goes on."""
        self.share = None
        self._is_decided = False
