"""The inner steps of a recipe's worker that trains each batch in several parts."""

from torch import Tensor

from gossamer.training.replica import Replica
from gossamer.training.scaling.rate_limits import MEASURED_EVERY, GradientNoise
from gossamer.training.scaling.whole_batch import RecentParts, sketch_of, whole_norm


def noise_of(replica: Replica) -> GradientNoise:
    """Return the gradient noise of a replica's recent steps."""
    return GradientNoise(*replica.recent_steps.get("noise", ()))


class DividedSteps:
    """Clips a replica's gradients as parts of the whole batch's, and measures their noise.

    It serves one series of steps. Its state then goes to `Replica.recent_steps`, so that a run
    resumes exactly.
    """

    def __init__(
        self, replica: Replica, batch_divisor: int, clip_norm: float, *, is_sgd: bool
    ) -> None:
        self._replica = replica
        self._clip_norm = clip_norm
        self._is_sgd = is_sgd
        self._recent = RecentParts(batch_divisor)
        self._recent.load(replica.recent_steps.get("parts", ()))

    def prepare(self, gradient: Tensor, norm: Tensor, loss: Tensor | float) -> None:
        """Clip the next step's gradient [P] in place, and measure it if that is due."""
        replica = self._replica
        if self._clip_norm > 0:
            whole = whole_norm(self._recent, norm, sketch_of([gradient], gradient.device))
            factor = (self._clip_norm / whole).clamp(max=1.0)
            gradient.mul_(factor)
            norm = norm * factor
        if self._is_sgd and replica.steps_completed % MEASURED_EVERY == 0:
            noise = noise_of(replica).after(float(loss), float(norm.square()))
            replica.recent_steps = replica.recent_steps | {"noise": list(noise)}

    def store(self) -> None:
        """Leave the state with the replica; this waits for its device."""
        rows = self._recent.state()
        if rows:
            self._replica.recent_steps = self._replica.recent_steps | {"parts": rows}
