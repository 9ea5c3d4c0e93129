"""A worker that joins or resumes a run needs a training state to start from.

The coordinator names the source: the worker's own checkpoint, another worker's checkpoint in the
bucket, the syncers, or a running worker (the *donor*). This module loads that state, and adds what
the site has kept itself, such as its optimizer state and its loader's position.
"""

import asyncio
import math
import tempfile
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from gossamer.cluster.bucket.home import Home
from gossamer.cluster.bucket.remote import UrlCopy
from gossamer.cluster.changes import Changes
from gossamer.cluster.checkpoints.checkpoint import WEIGHTS_ONLY
from gossamer.cluster.checkpoints.tensor_file import TemporaryTensors
from gossamer.cluster.checkpoints.user_state import USER_FILE
from gossamer.cluster.checkpoints.worker import SavedMoments, WorkerCheckpoints
from gossamer.cluster.job import StatefulEngine, StepEngine, Work
from gossamer.cluster.process.job_settings import changes_since
from gossamer.cluster.process.member import Member
from gossamer.cluster.process.saving.retention import Keeper
from gossamer.cluster.process.saving.state_copies import CopyStore
from gossamer.comm.context import MethodState
from gossamer.comm.state import settle
from gossamer.core.files.checkpoint_folders import Damaged, remove
from gossamer.core.files.run_files import EMA_STEPS, round_name, worker_name
from gossamer.errors import ConfigError, OutOfSync, PeerLost
from gossamer.notices import notify
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.membership.protocol import Entry
from gossamer.runtime.transfer.donor import Donation, Keep, in_memory, pack
from gossamer.runtime.transfer.fetch import Fetcher
from gossamer.runtime.transfer.syncer_link import Loan, SyncerLink
from gossamer.runtime.transfer.syncer_start import serving_syncers
from gossamer.training.replica import Replica

_LOADING = "loading a checkpoint"
_READING = "reading its own checkpoints"


class SavedStates(NamedTuple):
    """The storage of a worker's checkpoints: its local folder, and any copies at a remote URL."""

    home: Home
    checkpoints: WorkerCheckpoints
    keeper: Keeper
    copies: UrlCopy | None


class StateFetcher:
    """Loads a joining worker's training state from the source that the coordinator has named.

    It also remembers where the state came from, for messages and replays.
    """

    def __init__(
        self,
        member: Member,
        entry: Entry,
        saved: SavedStates | None,
        engine: StepEngine,
        *,
        copy_store: Callable[[], CopyStore],
        has_loader: bool,
    ) -> None:
        self._member = member
        self._has_loader = has_loader  # from `run.prepare`
        self._copy_store = copy_store  # of its `state=`
        self._entry = entry
        self._saved = saved
        self._program = engine if isinstance(engine, StatefulEngine) else None
        self.rollbacks = member.view().rollbacks_until(entry.generation)
        self.loan: Loan | None = None
        self.moments_of: int | None = None  # the round of the checkpoint with its optimizer state

    def describe(self, syncers: Sequence[int]) -> str:
        """Return a phrase that tells the user where the worker's training state came from."""
        if self._entry.donor is None:
            assert self._saved is not None
            checkpoints = self._saved.checkpoints
            is_full = WEIGHTS_ONLY not in checkpoints.labels().get(self._entry.round, ())
            optimizer = "" if is_full else ", with a new inner optimizer state"
            return f"its checkpoint in {checkpoints.root}{optimizer}"
        if self._entry.donor not in syncers:
            return f"the state of worker {self._entry.donor}"
        if self.moments_of is not None:
            return f"the syncers' state, with its own optimizer state of round {self.moments_of}"
        if self.loan is None or self._saved is not None:
            return "the syncers' state, with a new inner optimizer state"
        return "the syncers' state"

    async def load_checkpoint(
        self, replica: Replica, round_index: int
    ) -> tuple[MethodState, Changes]:
        """Load this worker's own checkpoint of a round into `replica`.

        Returns the method's state, and the settings that have changed since the checkpoint.
        Raises `OutOfSync` if it is missing or damaged: the worker then joins again without it.
        """
        if self._saved is None:
            raise ConfigError("the run resumes from checkpoints, and this worker has none")
        checkpoints = self._saved.checkpoints
        copies = self._saved.copies
        job = self._member.job

        def load() -> tuple[MethodState, Changes]:
            if copies is not None and round_index not in checkpoints.numbers():
                copies.fetch(round_name(round_index))
                checkpoints.damaged()  # the download may have replaced a damaged checkpoint
            if round_index not in checkpoints.numbers():  # the coordinator's store may be old
                raise OutOfSync(f"it has no checkpoint of round {round_index} any more")
            try:
                state = checkpoints.load(round_index, replica, job.method.init(replica))
            except Damaged:
                raise OutOfSync(f"its checkpoint of round {round_index} is damaged") from None
            changes = changes_since(checkpoints.about(round_index), checkpoints.root, job)
            settle(state, replica)  # here, so that the event loop finds nothing left to copy
            if self._program is not None:
                self._program.load_user_state(self._user_state_folder(round_index))
            return state, changes

        return await self._member.in_thread(_LOADING, load)

    async def borrow(self, ctx: WorkerContext, syncers: SyncerLink, lender: int) -> MethodState:
        """Load the state to resume from another process, `lender`, and return the method's state.

        A syncer sends its saved state; another worker's checkpoint is read from the bucket. This
        worker's own checkpoints of later rounds are moved aside.
        """
        member = self._member
        saved = self._saved
        round_index = self._entry.round
        if lender in ctx.syncers:
            state = await self._fetch_saved(ctx, syncers, lender)
            if state.rounds_completed != round_index:
                raise OutOfSync(f"the syncers' state is no longer that of round {round_index}")
        else:
            assert saved is not None
            url = saved.home.below(worker_name(lender), run_id=member.run_id).url
            load = partial(load_from_bucket, Home(saved.checkpoints.root / ".lent", url))
            blank = await ctx.compute(member.job.method.init, ctx.replica)
            state = await member.in_thread(_LOADING, load, round_index, ctx.replica, blank)
        await self._restore_user_state(round_index)
        await self._restore_ema(ctx.replica, round_index)
        if saved is not None:
            set_aside = partial(saved.checkpoints.set_aside, after=round_index)
            await member.in_thread(_READING, set_aside)
        return state

    async def _fetch_saved(self, ctx: WorkerContext, link: SyncerLink, syncer: int) -> MethodState:
        member = self._member

        def present() -> tuple[int, ...]:
            return () if member.eviction() else member.view().running_syncers()

        try:
            # A restarted syncer needs the layout to load its merge. No donor could step in.
            with serving_syncers(ctx, member.job.method, None):
                return await link.fetch_saved(ctx, Fetcher(ctx, present, math.inf), syncer)
        except PeerLost as error:
            raise member.eviction() or OutOfSync(str(error)) from None

    def read_moments_ahead(self, replica: Replica) -> asyncio.Task[SavedMoments | None] | None:
        """Start reading the optimizer state that a joiner from the syncers keeps, if it does.

        Its disk then works beside its link, and the fetched weights do not age meanwhile.
        """
        if self._saved is None or self._member.job.moments == "reset":
            return None
        read = partial(self._member.progress.run, _READING, self._saved.checkpoints.read_moments)
        return asyncio.create_task(asyncio.to_thread(read, replica), name="moments")

    async def complete_donation(
        self, replica: Replica, round_index: int, ahead: SavedMoments | None = None
    ) -> None:
        """After receiving a peer's state, restore the parts that this site has saved itself.

        These are the user's `state=` objects, a large EMA and, if the settings say so, the
        optimizer state. Checkpoints later than `round_index` are moved aside.

        Args:
            ahead: the result of `read_moments_ahead`, if that was called.
        """
        await self._restore_user_state(round_index)
        await self._restore_ema(replica, round_index)
        if self._saved is None:
            return
        checkpoints = self._saved.checkpoints
        moments = self._member.job.moments

        def take_over() -> Path | None:
            if moments == "keep" or (self.loan and moments != "reset"):
                self.moments_of = checkpoints.load_moments(replica, ahead)
            return checkpoints.set_aside(after=round_index)

        if kept := await self._member.in_thread(_READING, take_over):
            notify(
                "resumes_earlier",
                f"the run resumes from round {round_index}, before this worker's newest "
                f"checkpoint, which is kept in {kept}",
            )

    async def _restore_ema(self, replica: Replica, round_index: int) -> None:
        """Give a new process its site's own EMA, if the run's state has come without one."""
        is_new = self._program is not None and not self._program.steps_here
        if not (is_new and round_index and replica.ema_shapes) or EMA_STEPS in replica.kept:
            return
        if self._saved is not None:
            load = self._saved.checkpoints.load_ema
            await self._member.in_thread(_READING, load, replica, round_index)
        if EMA_STEPS not in replica.kept:
            text = "this site has no checkpoint with its EMA, so that begins at the run's weights"
            notify("ema_begins_anew", text, severity="info")

    async def _restore_user_state(self, round_index: int) -> None:
        """Load the user's `state=` objects from a checkpoint, or from a newer copy."""
        # A process that has trained is further in its data than its checkpoints are.
        if self._program is not None and not self._program.steps_here:
            member = self._member
            folder = None
            if self._saved is not None:
                folder = await member.in_thread(_READING, self._user_state_folder, None)
            saved_round = -1
            if folder is not None:
                saved_round = int(folder.name.rpartition("-")[2])
            copy = await self._copy_store().find(round_index, after=saved_round)
            load = partial(self._program.load_user_state, folder, copy, has_donor=True)
            await member.in_thread(_READING, load)

    def _user_state_folder(self, round_index: int | None) -> Path | None:
        """Return the checkpoint folder from which to restore the user's `state=` and data position.

        That is the one of `round_index` (None: the latest), unless a rollback is to skip data.
        """
        saved = self._saved
        assert saved is not None
        skipped = saved.keeper.skipped_to(self.rollbacks, has_loader=self._has_loader)
        return skipped or saved.checkpoints.folder_of(round_index)


def load_from_bucket(
    theirs: Home, round_index: int, replica: Replica, blank: MethodState
) -> MethodState:
    """Download another worker's checkpoint from the bucket, and load it into `replica`.

    Returns the method's state. That worker's `state=` is not downloaded, as it may hold its data.
    The download's folder is removed afterwards. Raises `OutOfSync` if the bucket has no complete
    checkpoint of that round.
    """
    copy = UrlCopy(theirs, stem=WorkerCheckpoints.stem)
    checkpoints = WorkerCheckpoints(theirs.folder)
    try:
        copy.fetch(round_name(round_index), without=USER_FILE)
        if round_index not in checkpoints.numbers():  # the download has verified it
            raise OutOfSync(f"{copy.url} has no whole checkpoint of round {round_index}")
        state = checkpoints.load(round_index, replica, blank)
    finally:
        remove(theirs.folder)
    state.residuals.clear()  # as in a donor's state
    return state


def pack_for_joiner(job: Work, replica: Replica, state: MethodState, root: Path | None) -> Donation:
    """Snapshot this worker's training state, to be sent to a worker that joins the run.

    The snapshot goes to disk if there is room, and otherwise to memory, as it is large and takes
    long to send.
    """
    folder = Path(tempfile.gettempdir()) if root is None else root

    def pack_by(keep: Keep) -> Donation:
        rounded = job.method.rounded_for_joiners
        return pack(replica, state, job.moments, rounded=rounded, keep=keep)

    try:
        return pack_by(lambda parts: TemporaryTensors(folder, parts).reads())
    except OSError:  # the disk is full, which the next checkpoint reports
        return pack_by(in_memory)
