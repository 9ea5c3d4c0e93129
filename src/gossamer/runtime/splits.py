"""Detects workers that continue one average with different survivors, so that neither waits.

The members of `average_survivors` decide on each segment's survivors from each other's lists. If a
list reaches only some members, their decisions may differ. Their later messages then have different
tags, or are never sent.

So a worker that leaves anybody out announces its decision in an empty message. A worker that has
decided otherwise announces its own in return, and the two have *split*: all messages between them
that follow from that decision fail at once. An average without failures sends no announcement.
Announcements depend on timing, and are in no ledger, trace or tape.
"""

from collections.abc import Callable

from gossamer.comm.tags import DECISION, RENEWAL, Tag

_FIRST_LISTS = 1  # decisions up to this phase also hold for all later segments


class Splits:
    """The decisions of one worker and of its peers.

    A decision is the tag of its lists, with a digest of the survivors as `part`.
    """

    def __init__(self) -> None:
        # Both by the tag of the lists without its part.
        self._own: dict[Tag, tuple[int, Callable[[], None]]] = {}
        self._announced: dict[Tag, dict[int, int]] = {}  # digests by peer

    def decide(self, decision: Tag, announce: Callable[[], None]) -> list[int]:
        """Note this worker's decision, and return the peers that have decided otherwise."""
        lists = decision._replace(part=0)
        self._own[lists] = decision.part, announce
        return self._compare(lists)

    def hear(self, src: int, announcement: Tag) -> list[int]:
        """Note a peer's decision, and return the peers that have decided otherwise."""
        lists = announcement._replace(phase=announcement.phase - DECISION, part=0)
        self._announced.setdefault(lists, {})[src] = announcement.part
        return self._compare(lists)

    def _compare(self, lists: Tag) -> list[int]:
        if lists not in self._own:
            return []
        own, announce = self._own[lists]
        others = [peer for peer, digest in self._announced.get(lists, {}).items() if digest != own]
        if others:
            announce()
        return others

    def is_split(self, src: int, tag: Tag) -> bool:
        """Return whether a message follows from a decision that its sender has made otherwise."""
        return tag.phase < RENEWAL and any(
            tag.phase > lists.phase
            if tag.segment == lists.segment
            else tag.segment > lists.segment and lists.phase <= _FIRST_LISTS
            for lists in self._announced_by(src, tag)
            if lists in self._own and self._own[lists][0] != self._announced[lists][src]
        )

    def has_passed(self, src: int, tag: Tag) -> bool:
        """Return whether a sender has announced a decision that it makes after sending `tag`."""
        return any(
            tag.segment == lists.segment and lists.phase - tag.phase in (0, 1)
            for lists in self._announced_by(src, tag)
        )

    def _announced_by(self, src: int, tag: Tag) -> list[Tag]:
        """Return the lists of `tag`'s average about which a peer has announced its decision."""
        return [
            lists
            for lists, digests in self._announced.items()
            if src in digests and lists[:3] == tag[:3] and lists.epoch == tag.epoch
        ]

    def begin_round(self, round_index: int) -> None:
        """Forget the decisions of earlier rounds."""
        self._own.clear()
        self._announced = {t: d for t, d in self._announced.items() if t.round_index >= round_index}
