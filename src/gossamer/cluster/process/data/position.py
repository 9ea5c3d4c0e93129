"""A user's training loop must continue at the right step and data whenever its worker (re)joins.

`Position` links the two threads involved. The network thread of rank 0 keeps the site's account of
the data and talks to the coordinator. The loop's thread, on every rank, keeps the queue of next
steps; see `gossamer.runtime.order`. A *turn* is a series of steps for which the method hands the
model to the loop.
"""

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import Any

from gossamer.cluster.checkpoints.checkpoint import ORDER
from gossamer.cluster.process.data.claims import Broadcast, DataClaims, Gather, StreamClaims
from gossamer.errors import ConfigError
from gossamer.notices import notify
from gossamer.runtime.membership.spec import ends_at_multiples
from gossamer.runtime.order.account import Account, division_from_json, stored_order
from gossamer.runtime.order.cursor import Cursor, cursors_in, has_cursors
from gossamer.runtime.order.division import Batching, share
from gossamer.runtime.order.messages import Claim, DataRequest, Grant
from gossamer.runtime.order.queue import AsynchronousQueue, QueueSettings, StepQueue
from gossamer.runtime.order.ranges import NONE, Ranges, Spans
from gossamer.runtime.order.stream_places import STREAM, StreamRequest, first_place
from gossamer.stored.programs import open_order
from gossamer.training.replica import Replica

ENDLESS = 1 << 40  # more steps or examples than any run has


@dataclass(frozen=True, kw_only=True)
class DataPlan:
    """The dataset layout, batch sizes and training length that all sites' programs have agreed on.

    Args:
        batching, size, prefetched, keeps_steps: see `QueueSettings`.
        steps: the global step at the run's end; None: as many steps as `rounds` have.
        is_by_epochs: `steps` comes from a number of epochs, and so depends on the batch sizes.
        shares_data: data positions stand for examples that any site can train on; otherwise they
            only count steps.
        cursor: the key of the read count, for a loader whose examples only this site reads.
        fixed_cursor: replaces `cursor` in a run that began with fixed parts of a stream.
        shards: the number of shards, if the coordinator distributes a stream.
        counts_batches: a position is a batch of unknown size.
        examples_per_place: more than 1 if a position is a batch, or one item of each rank's part.
        has_ranks: the site has several processes.
    """

    batching: Batching
    size: int
    prefetched: int
    steps: int | None
    rounds: int
    inner_steps: int
    is_by_epochs: bool
    is_asynchronous: bool
    shares_data: bool
    cursor: Cursor | None = None
    fixed_cursor: Cursor | None = None
    shards: int = 0
    keeps_steps: bool = False
    counts_batches: bool = False
    examples_per_place: int = 1
    has_ranks: bool = False

    @property
    def has_loader(self) -> bool:
        """True if the program has given its loader to `run.prepare`."""
        return self.shares_data or self.cursor is not None

    def by_cursor(self) -> DataPlan:
        """Return this plan, adapted to a run in which each site reads a fixed part of the data."""
        if self.fixed_cursor is None:
            return self
        batching = replace(self.batching, is_interleaved=False, readers=())
        return replace(
            self, batching=batching, cursor=self.fixed_cursor, shares_data=False, shards=0
        )


def reads_by_cursor(label: Mapping[str, Any]) -> bool:
    """Return whether a checkpoint's metadata shows that each site read a fixed part of the data."""
    saved = (label.get("schedule") or {}).get(ORDER)
    return bool(saved and has_cursors(Ranges.of(saved["done"])))


class Position:
    """Tracks the global step and the next data of a user's training loop, on one rank of a site.

    Rank 0 also keeps the site's record of assigned and trained data, in its network thread.

    Attributes:
        queue: the site's next steps. It is replaced whenever the worker joins the run, and is None
            before the first time.
        missing: the positions that `check_coverage` has found untrained.
        num_stepped: the positions in this process's steps, repeated ones included.
    """

    claims: DataClaims
    missing = 0
    num_stepped = 0
    _done_at_entry: Ranges

    def __init__(
        self, plan: DataPlan, broadcast: Broadcast, gather: Gather = lambda value: [value]
    ) -> None:
        self.data_plan = plan
        self.queue: StepQueue | None = None
        self._broadcast = broadcast
        self._gather = gather
        self._entered: DataClaims | None = None  # the claims that feed `queue`, on rank 0
        self._entry: dict[str, Any] | None = None  # settings of a new queue, not yet sent to ranks
        self._next_grant: Future[Grant] | None = None
        self._account: Account | None = None  # of `queue`, on rank 0 of an asynchronous site
        self._turn_end = 0
        self._has_skipped = False
        self._origin = 0, 0  # the round and the step from which an asynchronous site counts rounds
        self._round: int | None = None  # the round whose members the queue knows
        self._num_members = 0  # of that round; 0 unless synchronous sites share the data

    # --------------------------------------------------------------------------- the network thread

    async def enter(
        self,
        replica: Replica,
        round_index: int,
        connect: Callable[[Account], DataClaims],
        *,
        keeps_unmerged: bool = False,
    ) -> None:
        """On joining the run, restore the global step and data position from the replica.

        They are then reconciled with the coordinator. Raises `ConfigError` if this site's dataset
        has another size than the run's.

        Args:
            keeps_unmerged: the state is this site's own, and its unmerged steps will be merged.
        """
        self._account = None
        claims = connect(self._restored_account(replica, round_index, keeps_unmerged))
        self.claims = claims
        plan = self.data_plan
        skipped_before = claims.account.claim.division.skipped_steps
        await claims.enter()
        claim = claims.account.claim
        if claim.batching.examples != plan.batching.examples:
            raise ConfigError(
                f"run.prepare: worker {replica.worker} has {plan.batching.examples} examples, "
                f"and the run has {claim.batching.examples}; give all sites the whole dataset, "
                f"or pass `shard=False` if each has its own"
            )
        self._check_size(replica.worker, claim.batching)
        self._done_at_entry = Ranges(claim.done)
        replica.steps_completed = claim.step
        offset = 0 if plan.is_asynchronous else claim.step - round_index * plan.inner_steps
        last_step = plan.steps or plan.rounds * plan.inner_steps + offset
        if plan.is_asynchronous:  # the run may have gone on since this state
            self._check_rounds_left(round_index, claim.step)
            if claim.step == last_step and round_index < plan.rounds:
                claim = replace(claim, step=last_step - 1)  # so that it asks for data again
            answer = claims.account.answer
            self._done_at_entry |= cursors_in(Ranges(answer.taken))
            replica.steps_completed = max(claim.step, min(answer.step, last_step - 1))
            replica.on_settled = partial(self._settle, replica)
        replica.on_dropped = partial(self._drop, replica)
        claims.account.claim = replace(claim, inner_steps=plan.inner_steps, last_step=last_step)
        self._next_grant = None
        self._entry = {
            "division": asdict(claim.division),
            "site": replica.worker,
            "step": claim.step,
            "last_step": last_step,
            "read": self._read_at_entry(claim.division.skipped_steps, skipped_before),
            "has_cursor": plan.cursor is not None,
            "shards": plan.shards,
        }
        is_regular = ends_at_multiples(round_index, claim.step, plan.inner_steps)
        self._origin = (0, 0) if is_regular else (round_index, claim.step)
        self._entry["origin"] = self._origin
        replica.rounds_passed = self._rounds_passed(replica.steps_completed, last_step)

    def _restored_account(
        self, replica: Replica, round_index: int, keeps_unmerged: bool
    ) -> Account:
        """Return the account that a replica's state has saved, and adapt the plan to that state."""
        saved = open_order(replica.schedule.get(ORDER))
        old = self.data_plan.batching
        if saved:
            if has_cursors(Ranges.of(saved["done"])):
                self.data_plan = self.data_plan.by_cursor()
            old = division_from_json(saved["division"]).batching
        plan = self.data_plan
        is_same = saved and old.examples == plan.batching.examples
        if plan.is_by_epochs and not is_same and old.examples < ENDLESS:
            # Keep the number of completed epochs, though the dataset's size has changed.
            replica.steps_completed *= plan.batching.epoch_steps
            replica.steps_completed //= old.epoch_steps
        division, done = stored_order(saved, plan.batching, replica.steps_completed)
        self._check_dataset(old, has_changed=bool(replica.steps_completed) and not is_same)
        self._check_stream(old, done)
        claim = Claim(
            division=division,
            batching=plan.batching,
            skipped_steps=replica.skipped_steps,
            rescales=plan.is_by_epochs,
            is_asynchronous=plan.is_asynchronous,
            round=round_index,
            step=replica.steps_completed,
            done=done.spans,
            rejected=Ranges.of(saved.get("rejected", ()) if is_same else ()).spans,
        )
        account = Account(replica.worker, claim)
        if keeps_unmerged and saved and is_same and plan.shares_data:
            account.resume_unmerged(Ranges.of(saved.get("unmerged", ())))
        return account

    def _check_rounds_left(self, round_index: int, step: int) -> None:
        """Warn if --rounds leaves an asynchronous run rounds but no steps, as H was lowered."""
        plan = self.data_plan
        rounds_filled = step // plan.inner_steps
        if plan.steps is None and round_index < plan.rounds <= rounds_filled:
            notify(
                "length_overruled",
                f"nothing is left to train: the run's {step} steps fill {rounds_filled} rounds of "
                f"{plan.inner_steps}, and --rounds is {plan.rounds}; to go on, give more than "
                f"{rounds_filled}",
            )

    def _check_dataset(self, old: Batching, *, has_changed: bool) -> None:
        """Warn if a resumed run reads a shared stream alone now, or has another dataset."""
        plan = self.data_plan
        if old.is_interleaved and plan.cursor is not None:
            notify(
                "stream_repeated",
                "the sites have shared this stream so far, and this one now reads it by itself, "
                "from its start; to continue it, resume with `--workers` and `shard` as before",
            )
        if has_changed and plan.shares_data:
            notify(
                "data_changed",
                f"the prepared dataset ({plan.batching.examples} examples) is new or has changed "
                f"its size since the checkpoint, so this epoch may skip and repeat some examples",
            )

    def _check_stream(self, old: Batching, done: Ranges) -> None:
        """Warn if a resumed stream is split differently, which repeats or skips examples."""
        plan = self.data_plan
        first = first_place(self.data_plan.shards)
        is_regrouped = cursors_in(done) and not done & Ranges.between(first, first + STREAM)
        is_reordered = old.is_interleaved != plan.batching.is_interleaved
        has_other_readers = old.readers not in ((), plan.batching.readers)
        is_divided_anew = is_reordered or has_other_readers or (plan.shards and is_regrouped)
        if plan.shares_data and is_divided_anew:
            notify(
                "data_changed",
                "the stream was divided in another way so far, so this pass repeats some examples "
                "and leaves others to the next. To continue exactly, resume with the same files, "
                "ranks, loader processes and release of Gossamer; to see all, train a further pass",
            )

    def _check_size(self, worker: int, batching: Batching) -> None:
        """Warn if a synchronous site's batch size does not fit the run's division of the data."""
        plan = self.data_plan
        is_newcomer = worker >= len(batching.sizes)
        if plan.is_asynchronous:
            return
        planned = batching.size_of(worker)
        if planned != plan.size:
            less = "fewer or smaller batches" if is_newcomer else "smaller batches"
            effect = less if planned < plan.size else "more steps in each round"
            how = f" with --workers {worker + 1}" if is_newcomer else ""
            notify(
                "batch_differs",
                f"this site's steps have {plan.size} examples, and its share of the data was "
                f"planned for {planned}, so it gets {effect}; stop and resume the run{how} to "
                f"divide the data again",
            )
        is_fixed = batching.drops_last or sum(batching.sizes) < (worker + 1) * batching.least
        shrinks_batches = is_newcomer and plan.shares_data and plan.keeps_steps
        if shrinks_batches and is_fixed:
            notify(
                "batches_filled",
                f"with this method an added site makes all batches smaller, and `drop_last` or "
                f"the batch size forbids that, so examples are repeated to fill them; resume the "
                f"run with --workers {worker + 1}",
            )

    def _read_at_entry(self, skipped_steps: int, skipped_before: int) -> int:
        """Return how many examples a stream's loader must skip on joining (`QueueSettings.read`).

        A site with its own position in the data skips what it has read, and what `gossamer rollback
        --skip-data` has left out. A stream whose shards the coordinator hands out skips only what
        a new rollback leaves out. For other data the result is 0.

        Args:
            skipped_steps: the steps whose data all of the run's rollbacks have left out.
            skipped_before: how many of those this site's saved state already accounts for.
        """
        if self.data_plan.shards:
            return (skipped_steps - skipped_before) * self.data_plan.size
        cursor = self.data_plan.cursor
        if cursor is None:
            return 0
        if cursor.is_estimated(self._done_at_entry):
            notify(
                "stream_divided_again",
                "the stream is now divided over other sites, ranks or loader processes; each goes "
                "on from its share of what was read, so some examples are skipped or repeated",
            )
        return cursor.position(self._done_at_entry) + skipped_steps * self.data_plan.size

    def _settle(
        self, replica: Replica, num_steps: int, are_lost: bool, versions: Sequence[int] = ()
    ) -> None:
        """Record that this site's first `num_steps` steps were merged, or discarded (`are_lost`).

        This is the callback `Replica.on_settled`.
        """
        account = self.claims.account
        shares_data = self.data_plan.shares_data
        are_lost &= self.data_plan.has_loader  # another loop may have no further batches
        account.claim = replace(account.claim, versions=tuple(versions) if shares_data else ())
        if not account.settle(num_steps, are_lost=are_lost):
            return
        if are_lost and not shares_data:  # a cursor cannot go back
            notify(
                "own_data_discarded",
                "some steps of this site could not be merged. The run makes up for them, but "
                "their examples return only in this site's next pass over its data",
            )
        self.claims.has_news.set()
        if are_lost or account.has_run_out:
            self._ask_again(replica)

    def _drop(self, replica: Replica) -> None:
        """Take back the examples of the steps that no other site has; `Replica.on_dropped`."""
        account = self.claims.account
        plan = self.data_plan
        if not plan.has_loader:
            return
        if plan.is_asynchronous:
            if account.drop_unmerged(may_repeat=plan.shares_data):
                self._ask_again(replica)
        elif self.queue is not None and self._entry is None:
            self.queue.trained -= account.drop(self.queue.trained, may_repeat=plan.shares_data)
        self.claims.has_news.set()

    def _ask_again(self, replica: Replica) -> None:
        """Let an asynchronous site that had finished go back one step, to request data again."""
        if self.queue is not None and self.queue.is_over:
            last_step = self.queue.settings.last_step
            replica.steps_completed = last_step - 1
            replica.rounds_passed = self._rounds_passed(last_step - 1, last_step)

    def _take_places(self, queue: StepQueue) -> tuple[Ranges, Ranges]:
        """Return the data positions that the site has trained and skipped since the last call."""
        plan = self.data_plan
        trained, skipped = queue.end_round()
        if not (plan.shares_data or plan.is_asynchronous):  # nobody makes up for others' steps
            trained |= queue.settings.division.due_by(queue.step)
        if plan.cursor is not None:
            trained |= plan.cursor.advanced(self._done_at_entry, queue.read - queue.settings.read)
        return trained, skipped

    async def pass_boundary(
        self,
        replica: Replica,
        round_index: int,
        *,
        is_last: bool,
        unmerged: int,
        reaches_all: Callable[[int], bool],
        all_leave: bool = False,
    ) -> None:
        """Record a completed round's data as trained, and store the data position in the replica.

        The replica's checkpoint then includes it. The training loop's thread is paused meanwhile.

        Args:
            unmerged: how many of the latest steps no syncer has merged; see
                `Method.unmerged_steps`.
            reaches_all: returns whether, with that many members, every member gets each one's
                update within a round; see `Method.reaches_all`.
            all_leave: the whole run stops.
        """
        claims = self.claims
        queue = self.queue
        if queue is not None and self._entry is None:
            # Steps that are dropped at the run's last boundary can only reopen its last round.
            if not (queue.is_over and round_index >= self.data_plan.rounds):
                queue.skip_to(replica.steps_completed)
            replica.steps_completed = queue.step
            claims.account.settle(claims.account.num_steps - unmerged)
            places = NONE, NONE
            if not self.data_plan.is_asynchronous:
                places = self._take_places(queue)
            is_spread = not self._num_members or reaches_all(self._num_members)
            step = queue.step
            # Before its last boundary a learner has not ended, as it may yet merge and train.
            if self.data_plan.is_asynchronous and queue.is_over and not is_last:
                step -= 1
            claims.account.complete_round(round_index, step, *places, is_spread=is_spread)
            claims.has_news.set()
            if is_last and self.data_plan.has_loader:  # the run may resume without the other sites
                waits = all_leave or not self.data_plan.is_asynchronous
                await claims.send(until=lambda answer: answer.is_settled or not waits)
        elif is_last and claims.account.claim.has_ended:
            await claims.send()  # or the ledger would expect this site to train what is missing
        replica.schedule[ORDER] = claims.account.state()

    def note_pause(self, replica: Replica) -> None:
        """Store an asynchronous site's data position in the replica, in the middle of a round."""
        replica.schedule[ORDER] = self.claims.account.state(with_merged=True)

    def note_final_average(self, *, has_own_work: bool) -> None:
        """Mark the data whose steps only this site had as trained, or else as untrained."""
        account = self.claims.account
        if not has_own_work:
            account.settle(account.num_steps, are_lost=True)
        account.settle_last_round(is_lost=not has_own_work)
        self.claims.has_news.set()

    async def lacks_examples(self) -> bool:
        """At the run's end, return whether the coordinator misses any example."""
        if not (self.data_plan.shares_data and self.claims.account.claim.has_ended):
            return False
        answer = await self.claims.send(until=lambda answer: answer.has_all)
        return answer is not None and answer.overdue > 0

    async def check_coverage(self) -> str | None:
        """At the run's end, return a failure message if examples are missing from the model.

        Those that the update guard has rejected for good are only counted, with a warning.
        """
        queue = self.queue
        plan = self.data_plan
        has_ended = queue.is_over if queue else self.claims.account.claim.has_ended
        if not has_ended:
            return None
        reads_own_epochs = plan.cursor is not None and plan.is_by_epochs
        if queue and reads_own_epochs and not plan.is_asynchronous:
            run = queue.settings
            first = run.step if run.read == 0 else 0  # a site that was added later missed nothing
            planned = len(share(run.division, run.site, (), first, queue.step))
            if queue.read < planned:
                notify(
                    "own_data_behind",
                    f"this site has trained on {queue.read} of its {planned} planned examples: it "
                    f"was late, away or slow, and no other site reads its data",
                )
        count = 0
        if plan.shares_data:
            count = await self.claims.count_skipped(queue.sharers if queue else ())
        if rejected := self.claims.account.num_rejected:
            why = "twice" if plan.shares_data else "and a site's own data cannot go back"
            notify(
                "examples_rejected",
                f"{rejected * plan.examples_per_place} examples do not count as trained: the "
                f"update guard has dropped their steps {why}. Look for broken examples",
            )
        self.missing = count + rejected
        if not count:
            return None
        # A merge or a gossip partner may have a lost site's last update, unconfirmed or in part.
        text = (
            f"{count} examples may be missing from the model: their steps were lost in the last "
            f"round, or while the coordinator was away. A run that resumes with more epochs trains "
            f"them"
        )
        notify("examples_skipped", text)
        return text

    # ---------------------------------------------------------------------------- the user's thread

    def take_entry(self) -> dict[str, Any] | None:
        """Return the update that rank 0 sends to all ranks for `follow`; None if there is none.

        It has the settings of a new step queue, once after each join, and for an asynchronous site
        the current global step.
        """
        entry, self._entry = self._entry, None
        if entry is not None:
            self._entered = self.claims
        if entry is not None and self.data_plan.is_asynchronous:
            self._account = self.claims.account
        if self._account is None:
            return entry
        return (entry or {}) | {"run_step": self._account.run_step()}

    def follow(self, entry: dict[str, Any] | None, step: int) -> None:
        """Update this rank's step queue from the network thread's state, before training continues.

        Args:
            entry: the result of `take_entry`. After a join it replaces the queue.
            step: the global step that the method has reached.
        """
        plan = self.data_plan
        entry = dict(entry or {})
        run_step = entry.pop("run_step", None)
        if entry:
            self._origin = tuple(entry.pop("origin"))
            settings = QueueSettings(
                **dict[str, Any](entry, division=division_from_json(entry["division"])),
                size=plan.size,
                inner_steps=plan.inner_steps,
                prefetched=plan.prefetched,
                keeps_steps=plan.keeps_steps,
            )
            kind = AsynchronousQueue if plan.is_asynchronous else StepQueue
            self.queue = kind(settings, self._ask)
            self._round = None
            if settings.has_cursor:
                self.data_plan = plan.by_cursor()
            elif shards := settings.shards:
                sites = settings.division.stride
                # One starting shard per site makes a synchronous run without failures repeatable.
                # Asynchronous sites share all starting shards, so unequal speeds keep the order.
                lanes = range(sites) if plan.is_asynchronous else [settings.site % sites]
                homes = tuple(-(-lane * shards // sites) for lane in lanes)
                request = StreamRequest(shards=shards, ranks=(), homes=homes)
                self.queue.supply = StreamClaims(
                    self._entered, self._gather, self._broadcast, request
                )
        elif self.queue is not None:
            self._has_skipped |= step > self._turn_end
            self.queue.skip_to(step)
        if isinstance(self.queue, AsynchronousQueue) and run_step is not None:
            self.queue.skip_to(step)
            self.queue.run_step = run_step

    def begin_turn(self, num_steps: int, round_index: int) -> bool:
        """Prepare the data for the next `num_steps` steps; return False if the run has none left.

        In the last round the series is extended to all remaining steps.
        """
        queue = self.queue
        plan = self.data_plan
        assert queue is not None
        shares_by_rounds = plan.shares_data and not plan.is_asynchronous
        if shares_by_rounds and round_index != self._round:
            self._round = round_index
            received = self._broadcast(
                lambda: {"members": self.claims.members(round_index), "done": self._done()}
            )
            queue.done = Ranges.of(received["done"])
            queue.begin_round(received["members"])
            self._num_members = len(received["members"])
        self._turn_end = queue.step + num_steps
        ends_round = (self._turn_end - queue.settings.step) % plan.inner_steps == 0
        # An endless run ends by its token budget instead.
        is_last = round_index + 1 == plan.rounds and plan.steps != ENDLESS
        if is_last and (ends_round or self._has_skipped):
            self._turn_end = queue.settings.last_step
        queue.prepare()
        return not queue.is_over

    @property
    def ends_turn(self) -> bool:
        """Return whether the step under way is the last one that the method has requested."""
        return self.queue is not None and self.queue.step + 1 >= self._turn_end

    def advance(self) -> bool:
        """Count one step of the training loop; return whether the method's requested steps go on.

        For an asynchronous site the result is always False.
        """
        queue = self.queue
        assert queue is not None
        if (head := queue.peek(0)) is not None:
            self.num_stepped += len(head.places)
        if isinstance(queue, AsynchronousQueue):
            self._advance_learner(queue)
            return False
        queue.advance()
        if queue.sharers:  # a step counts for several, and the method adds those that it skips
            queue.step = min(queue.step, self._turn_end)
        if queue.is_over or queue.step >= self._turn_end:
            return False
        queue.prepare()
        return True

    def _advance_learner(self, queue: AsynchronousQueue) -> None:
        account = self._account
        if account is not None and not self.data_plan.has_ranks:  # ranks get it by broadcast
            queue.run_step = account.run_step()
        queue.advance()
        if account is None:
            queue.end_round()
        else:
            account.add_step(self._take_places(queue)[0])

    def show_in(self, replica: Replica) -> None:
        """Copy the global step and round count into `replica`, where the method reads them."""
        assert self.queue is not None
        replica.steps_completed = self.queue.step
        replica.rounds_passed = self._rounds_passed(self.queue.step, self.queue.settings.last_step)

    def _rounds_passed(self, step: int, last_step: int) -> int | None:
        plan = self.data_plan
        if not plan.is_asynchronous:
            return None
        rounds, first = self._origin
        passed = min(rounds + (step - first) // plan.inner_steps, plan.rounds - 1)
        return plan.rounds if step >= last_step else passed

    def _ask(self, request: DataRequest) -> Grant:
        """Request more data on rank 0, and broadcast the grant to all ranks of the site."""
        if not (self.data_plan.shares_data or self.data_plan.is_asynchronous):
            return Grant()
        received = self._broadcast(
            lambda: (
                vars(self._granted(request))
                | {"run_step": self.claims.account.run_step(), "done": self._done()}
            )
        )
        if isinstance(self.queue, AsynchronousQueue):
            self.queue.run_step = received["run_step"]
            self.queue.done = Ranges.of(received["done"])
        return Grant(received["places"], received["due"])

    def _done(self) -> Spans:
        if not self.data_plan.batching.is_interleaved:
            return ()
        return self.claims.account.claim.done

    def _granted(self, request: DataRequest) -> Grant:
        """Return the coordinator's grant for a data request, on rank 0; skip needless requests."""
        assert self.queue is not None
        is_asynchronous = self.data_plan.is_asynchronous
        is_at_end = request.until == self.queue.settings.last_step
        may_go_unasked = not is_asynchronous and not is_at_end
        if may_go_unasked and self.claims.is_calm(self.queue.sharers):
            return Grant()
        asked, self._next_grant = self._next_grant, None
        grant = self.claims.result_of(asked or self.claims.ask_soon(request))
        if is_asynchronous and grant.places:  # so that training never waits for a round trip
            self._next_grant = self.claims.ask_soon(request)
        return grant
