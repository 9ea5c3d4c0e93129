"""The numbers in the notes of the letters that learners and syncers send each other."""

from __future__ import annotations

from typing import NamedTuple

from gossamer.comm.syncers.letters import Letter


class AnswerNote(NamedTuple):
    """A learner's answer to a pull: the version that it last received, and its unmerged work."""

    version: int
    steps: int
    tokens: int

    @classmethod
    def of(cls, answer: Letter) -> AnswerNote:
        """Return the note of an answer, without what was added to relay it."""
        return cls(*answer.note[: len(cls._fields)])


class ShareNote(NamedTuple):
    """A relayed `AnswerNote`, with the version and checksum of the relaying syncer's copy."""

    version: int
    steps: int
    tokens: int
    copy_version: int
    copy_mark: int


class UpdateNote(NamedTuple):
    """An update's version; the last merge that its receiver was in, and its tokens in that."""

    version: int
    merged_in: int
    merged_tokens: int


class RestoreNote(NamedTuple):
    """The version of the values that a learner gives back, and the run's tokens as it knows."""

    version: int
    trained: int


WHOLE_RUN = 1_000_000
"""The `progress` at a run's end."""


class PaceNote(NamedTuple):
    """The rest of a report where merges are frequent: the learner's interval, and its progress."""

    interval: int
    progress: int
