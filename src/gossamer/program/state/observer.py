"""The interface of everything that follows a loop's weights: clamps, zeros, EMAs, write checks."""

from collections.abc import Collection


class WeightObserver:
    """Follows a rank's weights through steps and merges, in the user's thread.

    All ranks make the same calls, so an observer may use collectives.
    """

    def after_step(self, run_step: int, steps_left: float) -> None:
        """Note a step of the loop, which has brought the run to `run_step`."""

    def before_merge(self) -> None:
        """Look at the site's own weights after a turn's last step, as a merge may now move them."""

    def after_merge(self, slots: Collection[int], *, trains_next: bool) -> None:
        """Note that the model has the method's weights.

        Args:
            slots: the indices of the parameters that were written; perhaps none.
            trains_next: a step follows. Otherwise the method goes on, and the weights must stay.
        """

    def at_end(self) -> None:
        """Note that training is over, and that the model has its last weights."""
