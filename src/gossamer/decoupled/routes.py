"""The syncers with which a learner exchanges each fragment, however they divide their work."""

from collections.abc import Sequence
from dataclasses import replace

from gossamer.comm.mixing.fragments import Fragment
from gossamer.decoupled.letters import LetterContext
from gossamer.decoupled.messages import Answer, AnswerToRelay, Report, send
from gossamer.decoupled.rule import MergeRule
from gossamer.decoupled.shards import in_charge, owners_of


class Routes:
    """A learner's view of which syncer is in charge of which fragment."""

    def __init__(self, ctx: LetterContext, rule: MergeRule, fragments: Sequence[Fragment]) -> None:
        self._ctx = ctx
        self._rule = rule
        self._fragments = fragments
        self._owners = owners_of(ctx, rule)

    def syncers_of(self, p: int) -> tuple[int, ...]:
        """Return the syncers that can merge a fragment."""
        if self._rule.beside:
            return self._ctx.syncers
        return (self._owners[p % len(self._owners)],)

    def senders(self) -> list[int]:
        """Return the syncer that sends each fragment's updates."""
        if self._rule.beside:
            return [in_charge(self._ctx, self._ctx.worker)] * len(self._fragments)
        return [self.syncers_of(part.index)[0] for part in self._fragments]

    def is_from_non_owner(self, syncer: int, p: int) -> bool:
        """Return whether a message is about a fragment that has moved, or is about to."""
        return self._rule.moves_fragments and syncer not in self.syncers_of(p)

    def follow_owners(self) -> dict[int, tuple[int, ...]]:
        """Turn to the syncers that have taken fragments over; return the former, by fragment."""
        owners = owners_of(self._ctx, self._rule)
        if owners == self._owners:
            return {}
        before = {part.index: self.syncers_of(part.index) for part in self._fragments}
        self._owners = owners
        return {p: former for p, former in before.items() if former != self.syncers_of(p)}

    def send_report(self, report: Report) -> None:
        """Send a progress report to all syncers."""
        for syncer in self._ctx.syncers:
            send(self._ctx, syncer, report)

    def send_answer(self, syncer: int, answer: Answer) -> None:
        """Send an answer to the syncer that has pulled, through this site's own if it has one."""
        home = in_charge(self._ctx, self._ctx.worker) if self._rule.beside else syncer
        if home == syncer:
            send(self._ctx, home, replace(answer, part=self._rule.answer_part(answer.part)))
        else:
            send(self._ctx, home, AnswerToRelay(**vars(answer), puller=syncer))
