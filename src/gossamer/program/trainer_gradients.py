"""Keeps a NaN from ruining the run of a Trainer that has a best checkpoint.

Alone, such a Trainer trains on with ruined weights, and returns that checkpoint. A site with such
weights would have to leave, and its restart would repeat the same steps. So it discards gradients
that are not finite, and stops if they do not end. Weights that turn NaN all the same are restored
by the update guard.
"""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossamer.core.streams import mark_queued, queue_copy
from gossamer.errors import RunFailed
from gossamer.program.ranks.site import notify_of_site
from gossamer.program.site_run import SiteRun
from gossamer.training.tensor_kinds import gradient_views

SKIPPED_MAX = 10  # steps in a row; a bad batch is followed by good ones


class _Finding(NamedTuple):
    """The result of a step's check, which is valid once the device has passed `event`."""

    is_bad: Tensor
    event: Any
    is_sharded: bool
    position: str


class GradientCheck:
    """Checks the gradients before each step of one site. All ranks make each call.

    A GPU's result is read a step later, so that its queue never runs empty.

    Attributes:
        has_given_up: the Trainer is to stop.
    """

    def __init__(self, run: SiteRun) -> None:
        self._run = run
        self._unread: _Finding | None = None
        self._num_skipped = 0
        self._in_a_row = 0
        self.has_given_up = False

    def check(self, parameters: Iterable[Tensor], *, has_scaler: bool) -> None:
        """Discard the gradients unless all are finite; a gradient scaler does that itself."""
        self._run.engine.replica.has_fallback = True
        if has_scaler:
            return
        trained = [parameter for parameter in parameters if parameter.grad is not None]
        gradients = [parameter.grad for parameter in trained if parameter.grad is not None]
        parts = [part for gradient in gradients for part in gradient_views(gradient)]
        is_bad = ~torch.nn.utils.get_total_norm(parts).isfinite()
        on_host = queue_copy(is_bad, torch.device("cpu"))
        is_sharded = any(hasattr(gradient, "to_local") for gradient in gradients)
        position = self._run.describe_position()
        finding = _Finding(on_host, mark_queued(is_bad.device), is_sharded, position)
        if finding.event is not None:
            _zero_if(is_bad, parts)
            self._count_earlier(finding)
        elif self._count(finding):
            for parameter in trained:
                parameter.grad = None

    def _count_earlier(self, newest: _Finding) -> None:
        earlier = self._unread
        self._unread = newest
        if earlier is not None:
            earlier.event.synchronize()
            self._count(earlier)

    def _count(self, finding: _Finding) -> bool:
        """Count a step, and return whether its gradients are bad at any rank."""
        is_bad = bool(finding.is_bad)
        if finding.is_sharded:
            is_bad = self._run.site.sum([is_bad])[0] > 0
        if not is_bad:
            self._in_a_row = 0
            return False
        self._num_skipped += 1
        self._in_a_row += 1
        if self._num_skipped == 1:
            result = "so they are discarded, as any further ones will be"
            self._tell("step_skipped", finding.position, result)
        if self._in_a_row == SKIPPED_MAX:
            self._give_up(finding.position)
        return True

    def _give_up(self, position: str) -> None:
        run = self._run
        # With a given length, a loop that stops only leaves the run.
        self.has_given_up = not run.sites.has_given_rounds and run.tokens is None
        run.has_reason_to_stop = self.has_given_up
        result = "this Trainer stops" if self.has_given_up else "this Trainer learns nothing more"
        self._tell(
            "training_diverged",
            position,
            f"for the {SKIPPED_MAX}th time in a row, so {result}. The run's model will be its best "
            f"checkpoint. To train further, lower the learning rate, or check the data",
        )

    def _tell(self, code: str, position: str, result: str) -> None:
        text = f"the gradients are NaN or infinite after {position}, {result}"
        notify_of_site(self._run.site, code, text)

    def error(self) -> RunFailed:
        """Return the error of a site that has given up while the others train on."""
        return RunFailed(
            f"this site's gradients are NaN or infinite after {self._run.describe_position()}, "
            f"while other sites train on; if that recurs, check its data and its hardware"
        )


def _zero_if(condition: Tensor, parts: Sequence[Tensor]) -> None:
    for part in parts:
        part.masked_fill_(condition.to(part.device), 0)
