"""Token counts of a Decoupled DiLoCo run, made independently of the method to check it.

The method counts tokens in three places that do not see each other: learners between two updates,
syncers in merges, and the notes on letters between them. `AccountedDiLoCo` is the method itself,
with a list of all merges and of all lives of learners. `Accounts.check` holds what the run has
recorded against them.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

import torch
from pydantic import PrivateAttr

from gossamer.comm.context import Context, MethodState, Outgoing
from gossamer.comm.mixing.fragments import Fragment
from gossamer.decoupled.letters import Letter, LetterContext, with_letters
from gossamer.decoupled.messages import Answer
from gossamer.decoupled.syncer import Admitted
from gossamer.errors import check
from gossamer.methods.base import state_of
from gossamer.methods.decoupled_diloco import DecoupledDiLoCo, LearnerState, SyncerState
from gossamer.sim.simulate import SimulationResult


@dataclass(frozen=True)
class MergedShare:
    """One learner's part of one merge of a fragment.

    Args:
        base: version of the fragment that the learner had received; `version` is the merge's.
        life: which life of the learner it was, counted from 0.
    """

    at_s: float
    fragment: int
    learner: int
    life: int
    base: int
    version: int
    tokens: int

    @property
    def work(self) -> tuple[int, int, int, int]:
        return self.fragment, self.learner, self.life, self.base


@dataclass(frozen=True)
class Life:
    """A learner from its entry to its end, with its counters [fragments] as they were then."""

    learner: int
    life: int
    has_finished: bool
    versions: tuple[int, ...]
    tokens: tuple[int, ...]


AnswerKey = tuple[int, int, tuple[int, ...]]  # learner, global step that was asked for, note


@dataclass
class Accounts:
    """The events of one run; merges with nobody in them are not listed."""

    shares: list[MergedShare] = field(default_factory=list)
    undone: list[MergedShare] = field(default_factory=list)  # see `add`
    lives: list[Life] = field(default_factory=list)
    entries: Counter[int] = field(default_factory=Counter)  # by learner
    answers: dict[AnswerKey, int] = field(default_factory=dict)  # which life gave it: one may
    # be merged when its learner has crashed and is back
    # By fragment and version: the shares that those values contain.
    contents: dict[tuple[int, int], frozenset[MergedShare]] = field(default_factory=dict)
    # Fragment, learner, life, version and tokens of each share that an applied update has named.
    heard: set[tuple[int, ...]] = field(default_factory=set)
    may_forget: bool = False  # a syncer has restarted without a merge, or stands in for another
    now: Callable[[], float] = lambda: 0.0  # the syncers' clock

    def check(self, result: SimulationResult) -> None:
        """Raise `InvariantViolated` unless every token is accounted for, and merged at most once.

        For each fragment, the tokens of all training are: merged, discarded on receipt, pending
        where a learner has finished, or lost with a learner. Those of a merge that its learner had
        not heard of are counted by both sides, and are known from the updates that it applied.
        """
        bases = Counter(share.work for share in self.shares)
        twice = [key for key, count in bases.items() if count > 1]
        check(not twice, f"merged twice, as (fragment, learner, life, version): {twice}")
        recorded = {
            name: _total(result, f"{name}_tokens")
            for name in ("merged", "discarded", "pending", "lost")
        }
        for name, own in (
            ("merged", sum(s.tokens for s in self.shares + self.undone)),
            ("pending", self._left(has_finished=True)),
            ("lost", self._left(has_finished=False)),
        ):
            check(recorded[name] == own, f"{name} tokens: {recorded[name]} recorded, {own} counted")
        both = self.unheard_tokens()
        num_fragments = len(self.lives[0].tokens)
        trained = int(result.summary["samples"]) * num_fragments
        check(
            sum(recorded.values()) - both == trained,
            f"{trained} tokens were trained; {recorded} and {both} of them in two places",
        )

    def add(self, share: MergedShare, before: int) -> None:
        """List a share that was merged into the values of version `before`.

        A syncer may die before its merge has reached anybody. Its successor then merges that work
        into values that lack it, and so have it once. The first merge is undone, although its
        update may still reach learners.
        """
        contained = self.contents.get((share.fragment, before), frozenset())
        for earlier in [s for s in self.shares if s.work == share.work and s not in contained]:
            if self.may_forget:
                self.shares.remove(earlier)
                self.undone.append(earlier)
        self.shares.append(share)

    def _left(self, *, has_finished: bool) -> int:
        return sum(sum(life.tokens) for life in self.lives if life.has_finished == has_finished)

    def unheard_tokens(self) -> int:
        """Return the tokens of merges whose learner had not received the result when it ended."""
        ends = {(life.learner, life.life): life.versions for life in self.lives}
        if not self.may_forget:  # then any later update names the learner's last merge
            return sum(
                s.tokens for s in self.shares if s.version > ends[s.learner, s.life][s.fragment]
            )
        merged = Counter((*s.work[:3], s.version, s.tokens) for s in self.shares + self.undone)
        return sum(tokens for *_, tokens in (merged - Counter(self.heard)).elements())


def _total(result: SimulationResult, name: str) -> int:
    cell = result.summary["records"].get(name, {"count": 0, "mean": 0.0})
    return round(float(cell["count"] * cell["mean"]))


def _note_answers(ctx: LetterContext, accounts: Accounts, life: int) -> None:
    """Let a learner's context, which is one life's, note which answers it has sent."""
    dispatch = ctx.dispatch_letter

    def noting(letter: Outgoing) -> None:
        if letter.tag.kind in ("fragment", "relayed"):
            accounts.answers[ctx.worker, letter.tag.step, (letter.note or ())[:3]] = life
        dispatch(letter)

    ctx.dispatch_letter = noting  # type: ignore[method-assign]


def _note_updates(
    ctx: LetterContext, state: LearnerState, accounts: Accounts, life: int
) -> Callable[[], None]:
    """Let a learner's context note the updates that it applies; call the result at its end."""
    poll = ctx.poll
    taken: dict[int, tuple[int, ...]] = {}  # by fragment: the note of the last update with news

    def note_applied() -> None:
        for p, (version, *share) in taken.items():
            if int(state.versions[p]) == version:
                accounts.heard.add((p, ctx.worker, life, *share))

    def noting(src: int, kind: str, part: int = 0) -> Letter | None:
        letter = poll(src, kind, part)
        if letter and kind in ("update", "exact"):
            note_applied()
            taken.pop(part, None)
            if letter.note[1] > state.versions[part]:
                taken[part] = letter.note[:3]
        return letter

    ctx.poll = noting  # type: ignore[method-assign]
    return note_applied


class AccountedDiLoCo(DecoupledDiLoCo):
    """Decoupled DiLoCo that keeps accounts; for one run."""

    _accounts: Accounts = PrivateAttr(default_factory=Accounts)

    @property
    def accounts(self) -> Accounts:
        """Return the accounts of the run that was made with this object."""
        return self._accounts

    async def run(self, ctx: Context, state: MethodState) -> None:
        """Run the method, and note the learner's end, whatever it is."""
        accounts, learner, own = self._accounts, ctx.worker, state_of(LearnerState, state)
        life = accounts.entries[learner]
        accounts.entries[learner] += 1
        has_finished = False
        _note_answers(with_letters(ctx), accounts, life)
        note_applied = _note_updates(with_letters(ctx), own, accounts, life)
        try:
            await super().run(ctx, state)
            has_finished = True
        finally:
            note_applied()
            versions, tokens = tuple(own.versions.tolist()), tuple(own.tokens.tolist())
            accounts.lives.append(Life(learner, life, has_finished, versions, tokens))

    async def run_syncer(self, ctx: Context, state: MethodState) -> None:
        """Run the method's syncer, with its clock at hand."""
        accounts, versions = self._accounts, state_of(SyncerState, state).versions
        accounts.now = ctx.now
        index = ctx.worker - ctx.num_workers
        accounts.may_forget |= self.moves_fragments
        accounts.may_forget |= self.syncers_divide == "learners" or any(
            version > versions[p] for p, version in accounts.contents if p % self.syncers == index
        )
        vars(state)["merging"] = partial(self._merging, state)
        await super().run_syncer(ctx, state)

    @contextmanager
    def _merging(
        self,
        state: SyncerState,
        part: Fragment,
        answers: Sequence[Answer],
        data_weights: Sequence[float] | None,
    ) -> Iterator[Admitted]:
        p, before = part.index, int(state.versions[part.index])
        merged = state.merged_in[p].clone()
        with SyncerState.merging(state, part, answers, data_weights) as admitted:
            yield admitted
        after = int(state.versions[p])
        check(
            bool(torch.isfinite(state.point).all()), "a merge has made values that are not finite"
        )
        contained = self._accounts.contents.get((p, before), frozenset())
        for answer in answers:
            learner, base, tokens = answer.sender, answer.version, answer.tokens
            if int(state.merged_in[p, learner]) != int(merged[learner]):
                check(after > before, f"fragment {p}: version {before} became {after}")
                life = self._accounts.answers[learner, answer.step, (base, answer.steps, tokens)]
                share = MergedShare(self._accounts.now(), p, learner, life, base, after, tokens)
                check(base <= before, f"fragment {p}: version {base} was lost, not recovered")
                self._accounts.add(share, before)
                self._accounts.contents[p, after] = contained = contained | {share}
