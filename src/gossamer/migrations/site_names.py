"""The names that a site's attributes had before 0.4.0."""

from typing import Any


class ReleasedSiteNames:
    """Gives a site `speaks` for `is_leader`, and `meet` for `barrier`."""

    @property
    def speaks(self: Any) -> bool:
        return bool(self.is_leader)

    def meet(self: Any) -> None:
        self.barrier()
