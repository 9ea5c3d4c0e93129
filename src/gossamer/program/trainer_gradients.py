"""Keeps a NaN from ruining the run of a Trainer that has a best checkpoint.

Alone, such a Trainer trains on with ruined weights, and returns that checkpoint. A site with such
weights would have to leave, and its restart would repeat the same steps. So it skips the steps
whose gradients are not finite, and stops if they do not end.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from gossamer.errors import RunFailed
from gossamer.program.ranks.site import notify_of_site
from gossamer.program.site_run import SiteRun
from gossamer.training.tensor_kinds import dense_parts

SKIPPED_MAX = 10  # steps in a row; a bad batch is followed by good ones


class GradientCheck:
    """Checks the gradients before each step of one site. All ranks make each call.

    Attributes:
        has_given_up: the Trainer is to stop.
    """

    def __init__(self, run: SiteRun) -> None:
        self._run = run
        self._num_skipped = 0
        self._in_a_row = 0
        self.has_given_up = False

    def check(self, parameters: Iterable[Tensor]) -> None:
        """Remove the gradients unless all are finite, so that the optimizer changes nothing."""
        trained = [parameter for parameter in parameters if parameter.grad is not None]
        if self._are_finite([p.grad for p in trained if p.grad is not None]):
            self._in_a_row = 0
            return
        for parameter in trained:
            parameter.grad = None
        self._num_skipped += 1
        self._in_a_row += 1
        if self._num_skipped == 1:
            self._tell("step_skipped", "so that step is skipped, as any further one will be")
        if self._in_a_row == SKIPPED_MAX:
            self._give_up()

    def _are_finite(self, gradients: Sequence[Tensor]) -> bool:
        parts = [part for gradient in gradients for part in dense_parts(gradient)]
        norm = torch.nn.utils.get_total_norm([p for p in parts if p.is_floating_point()])
        is_finite = bool(norm.isfinite())
        if any(hasattr(gradient, "to_local") for gradient in gradients):  # each rank has a shard
            return not self._run.site.sum([not is_finite])[0]
        return is_finite

    def _give_up(self) -> None:
        run = self._run
        # With a given length, a loop that stops only leaves the run.
        self.has_given_up = not run.sites.has_given_rounds and run.tokens is None
        run.has_reason_to_stop = self.has_given_up
        result = "this Trainer stops" if self.has_given_up else "this Trainer learns nothing more"
        self._tell(
            "training_diverged",
            f"for the {SKIPPED_MAX}th time in a row, so {result}. The run's model will be its best "
            f"checkpoint. To train further, lower the learning rate, or check the data",
        )

    def _tell(self, code: str, result: str) -> None:
        position = self._run.describe_position()
        text = f"the gradients are NaN or infinite after {position}, {result}"
        notify_of_site(self._run.site, code, text)

    def error(self) -> RunFailed:
        """Return the error of a site that has given up while the others train on."""
        return RunFailed(
            f"this site's gradients are NaN or infinite after {self._run.describe_position()}, "
            f"while other sites train on; if that recurs, check its data and its hardware"
        )
