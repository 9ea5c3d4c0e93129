"""Collectives over `send` and `recv`, with one fixed order of reduction.

Two averages over a group, which give the same bits when nothing fails:

- `all_reduce_mean` is all or nothing: a broken link is noticed when the attempt ends, by a vote,
  and then nobody uses the result. That is what an all-reduce library gives. The votes are digests
  of what each is about to adopt (`comm.all_reduce.agreement`), so that nobody adopts anything else.
- `average_survivors` leaves out those whose links failed, who keep their own values: the matrix
  stays symmetric and doubly stochastic, and the mean is conserved.

Both split the values into one chunk per worker, which its owner gathers, averages and hands back:
2 (M-1)/M of the values sent per worker, as a ring would, in two latencies instead of 2 (M-1).
Long vectors go in segments, one behind the other: while a segment is averaged and handed back, the
next ones are on their way, so that the links never rest and little memory is needed. Two workers
usually need one latency (`comm.all_reduce.segments`).

`all_gather_until_agreed` hands every worker's payload to all, with the vote of the all-reduce.

With a codec (`comm.coding`) a worker encodes what it sends to an owner, and the owner the mean; all
take what that decodes to, the owner as well, so that all hold the same bits.

The deadline limits silence, not the length of a transfer: a member that is still receiving extends
the others' waits (`Context.averaging`). A member that has sent nothing yet is waited for until it
comes or the coordinator evicts it; meanwhile the others announce themselves once per deadline, in
case their first messages were lost. `average_survivors` waits for a peer as long as it makes
progress (`Context.waiting_for`), so its result does not depend on the deadline.
"""

from collections.abc import Awaitable, Callable, Container, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import compress

import torch
from torch import Tensor

from gossamer.comm.all_reduce.agreement import (
    Disputes,
    Flag,
    Vote,
    agrees,
    ballot_of,
    check_votes,
    digest_of,
    wait_for_change,
)
from gossamer.comm.all_reduce.attempts import (
    Missed,
    OnePhaseAttempt,
    TwoPhaseAttempt,
    receive_all,
    receive_contributions,
)
from gossamer.comm.all_reduce.segments import Flight, Pipeline, average_chunk, send_contributions
from gossamer.comm.checks import checksum
from gossamer.comm.coding import AS_IS, Coding, EncodedVector, joined
from gossamer.comm.context import Context, Read, Round, Transfer
from gossamer.comm.delivery import recv_until_delivered, send_until_delivered
from gossamer.comm.shown import check_finite
from gossamer.comm.traffic import CONTROL, GROUP, PAYLOAD, Tag, Traffic
from gossamer.errors import (
    CollectiveFailed,
    CommError,
    OutOfSync,
    PayloadCorrupt,
)
from gossamer.training.layout import copy_of

ATTEMPTS_MAX = 1000  # of one all-reduce; far beyond any link that is worth using


async def all_reduce_until_complete(
    ctx: Context,
    round_: Round,
    kind: str,
    values: Tensor,
    *,
    step: int = 0,
    fragment: int | None = None,
    parts: int = 1,
    again: Callable[[], object] | None = None,
    flag: Flag | None = None,
    coding: Coding | None = None,
    is_finite: bool = False,
) -> Round:
    """Average `values` over the members in place, retrying the all-reduce until it succeeds.

    Args:
        round_: the round; its members take part.
        kind: what the bytes are for, in the ledger.
        values: contiguous, same shape on all members; overwritten with the mean.
        step: position in the round, where a round has several.
        fragment: index of the fragment in `values`, if a vector is averaged in fragments.
        parts: see `Coding`.
        again: see `all_reduce_mean`.
        flag: see `all_reduce_mean`.
        coding: overrides the method's codec.
        is_finite: the caller has checked that `values` are finite.

    Returns:
        The round with the members of the attempt that succeeded (workers that are gone left out).

    Raises:
        NonFiniteError: this worker's own values are not finite, and nothing was sent; or they
            exceed the codec's range.
        OutOfSync: this worker is no longer a member, or another has continued without it.
        WorkerFaulty: this worker's messages were repeatedly invalid, or its mean differed.
        CollectiveFailed: `ATTEMPTS_MAX` attempts failed.
    """
    if not is_finite:
        await ctx.compute(check_finite, ctx, values, f"{kind} vector")
    name = kind if fragment is None else f"{kind}.{fragment}"
    if coding is None:
        coding = await _methods_coding(ctx, name, values, parts=parts)
    average = partial(all_reduce_mean, ctx, values=values, coding=coding, again=again, flag=flag)
    agreed, _ = await _repeated(ctx, round_, kind, average, step=step, what="all-reduce")
    return agreed


async def _methods_coding(
    ctx: Context, name: str, values: Tensor, *, parts: int, feedback: bool = True
) -> Coding:
    """Return `Encoding.coding`, which is arithmetic only with error feedback."""
    coding = partial(ctx.encoding.coding, name, values, parts=parts, feedback=feedback)
    return coding() if ctx.encoding.residuals is None else await ctx.compute(coding)


async def _with_coding(ctx: Context, values: Tensor, coding: Coding) -> EncodedVector:
    """Return `Coding.of`, likewise."""
    return coding.of(values) if coding.residual is None else await ctx.compute(coding.of, values)


async def _repeated[R](
    ctx: Context,
    round_: Round,
    kind: str,
    once: Callable[..., Awaitable[R]],
    *,
    step: int,
    what: str,
) -> tuple[Round, R]:
    """Repeat a collective until it holds; return the round with its members, and its result.

    Args:
        once: one attempt; takes its tag, the workers and `disputes`, or raises `CollectiveFailed`.
    """
    attempt = 0
    disputes = Disputes()
    for _ in range(ATTEMPTS_MAX):
        if ctx.worker not in round_.members:
            raise OutOfSync(f"worker {ctx.worker} is no longer a member in round {round_.index}")
        try:
            tag = round_.tag(kind, step=step, attempt=attempt)
            return round_, await once(tag, round_.members.workers, disputes=disputes)
        except CollectiveFailed as error:
            ctx.note_retry(kind, error)
            await disputes.count(ctx, round_, error)
            epoch = round_.members.epoch
            round_ = ctx.refresh_members(round_, to_repeat=True)
            # Counted anew with other members: some may have begun with them, and all shall meet.
            attempt = attempt + 1 if round_.members.epoch == epoch else 0
            if attempt and disputes.gone is not None:  # it knows of a change before this worker
                await wait_for_change(ctx, round_, disputes.gone, ctx.deadline / 8)
    raise CollectiveFailed(f"{kind} {what} of round {round_.index}: {ATTEMPTS_MAX} attempts")


async def all_reduce_mean(
    ctx: Context,
    tag: Tag,
    workers: Sequence[int],
    values: Tensor,
    coding: Coding = AS_IS,
    *,
    again: Callable[[], object] | None = None,
    flag: Flag | None = None,
    disputes: Disputes | None = None,
) -> None:
    """All-reduce: `values` becomes the mean over `workers`, or `CollectiveFailed`.

    In place; after that failure `values` is as it was. It runs to its end even where a link has
    failed, as the others cannot know, and a vote then tells everybody. A peer that let the deadline
    pass is not waited for again: the attempt takes one deadline more than its transfers at most.

    Args:
        again: writes to `values` what they hold now, after a failure. Without it a copy is kept.
        flag: goes with the vote; see `Flag`.
        disputes: the disputes of the earlier attempts at an average that is repeated until it
            holds. Then a peer that has not come to it yet is waited for; see `Context.averaging`.
    """
    members = tuple(workers)
    if len(members) == 1:
        return
    if again is None:
        again = partial(values.copy_, await ctx.compute(copy_of, values))
    missed = Missed()
    is_repeated = disputes is not None
    disputes = disputes or Disputes()
    pipeline = Pipeline(ctx, tag, members, await _with_coding(ctx, values, coding), PAYLOAD)
    kind = OnePhaseAttempt if pipeline.has_one_phase else TwoPhaseAttempt
    attempt = kind(ctx, tag, members, pipeline, missed)
    with ctx.averaging(tag, members, needs_all=is_repeated):
        await attempt.exchange()
        checksums = list(attempt.checksums.values()) if attempt.is_intact else None
        votes = await _collect_votes(
            ctx, tag, members, checksums, missed=missed, disputes=disputes, flag=flag
        )
    try:
        what = f"{tag.kind} all-reduce of round {tag.round_index}, attempt {tag.attempt}"
        check_votes(what, votes, flag)
    except CollectiveFailed:
        await _cancel_transfers(
            [*(flight.transfers for flight in pipeline.flights), *attempt.sent], missed
        )
        await ctx.compute(again)
        raise
    pipeline.note_equals()
    await attempt.adopt()


async def all_gather_until_agreed(
    ctx: Context,
    round_: Round,
    kind: str,
    payload: Tensor,
    read: Read,
    *,
    step: int = 0,
    traffic: Traffic = PAYLOAD,
) -> tuple[Round, dict[int, Tensor]]:
    """Send `payload` to all members, and agree with them on whose payloads count.

    Those count that all have received. Unless that is more than half, or if a payload is invalid or
    a vote is missing, all is repeated; see `all_reduce_until_complete`, also for what it raises.

    Args:
        payload: never written to.
        read: returns a peer's payload, or raises `PayloadCorrupt`.

    Returns:
        The round with the members of the attempt that succeeded, and the payloads that count, by
        worker in order: the same bits on all. This worker's own may be missing.
    """
    gather = partial(_all_gather, ctx, payload=payload, read=read, traffic=traffic)
    return await _repeated(ctx, round_, kind, gather, step=step, what="all-gather")


async def gather_numbers(
    ctx: Context, round_: Round, kind: str, numbers: Sequence[float], *, step: int = 0
) -> tuple[Round, list[list[float]]]:
    """Do `all_gather_until_agreed` with a few numbers; return the workers' values of each."""
    mine = torch.tensor(numbers, dtype=torch.float64, device="cpu")
    round_, payloads = await all_gather_until_agreed(
        ctx, round_, kind, mine, AS_IS.of(mine).read, step=step, traffic=CONTROL
    )
    rows = [payload.tolist() for payload in payloads.values()]
    return round_, [list(column) for column in zip(*rows, strict=True)]


async def _all_gather(
    ctx: Context,
    tag: Tag,
    members: tuple[int, ...],
    *,
    payload: Tensor,
    read: Read,
    traffic: Traffic,
    disputes: Disputes,
) -> dict[int, Tensor]:
    """Make one attempt: payloads, then each worker's list of those that it has, then the vote."""
    position = members.index(ctx.worker)
    peers = members[position + 1 :] + members[:position]  # so that not all begin with one receiver
    if not peers:
        return {ctx.worker: payload}
    missed = Missed()
    with ctx.averaging(tag, members, needs_all=True):
        transfers = {peer: ctx.send(peer, tag, payload, traffic) for peer in peers}
        received = await receive_all(ctx, tag, dict.fromkeys(peers[::-1], read), missed=missed)
        received[ctx.worker] = payload
        lists = await _exchange_lists(
            ctx, tag._replace(phase=1), members, peers, received, missed=missed
        )
        have_all = map(all, zip(*lists.values(), strict=True))
        counted = {worker: received[worker] for worker in compress(members, have_all)}
        checksums = None
        if len(lists) == len(members) and 2 * len(counted) > len(members) and not missed.invalid:
            checksums = [
                [await ctx.compute(checksum, counted[worker])] if worker in counted else []
                for worker in members
            ]
        votes = await _collect_votes(ctx, tag, members, checksums, missed=missed, disputes=disputes)
    try:
        what = f"{tag.kind} all-gather of round {tag.round_index}, attempt {tag.attempt}"
        check_votes(what, votes, None)
    except CollectiveFailed:
        await _cancel_transfers([transfers], missed)
        raise
    for peer in peers:
        ctx.note_exchange(tag.kind, peer, held=peer in counted)
    if ctx.worker not in counted:
        ctx.record("left_out", 1.0)
    return counted


async def _cancel_transfers(transfers: Sequence[Mapping[int, Transfer]], missed: Missed) -> None:
    """Cancel the transfers of an attempt that has failed.

    Those to a faulty peer are completed: it has to follow the attempts, to learn of its fault.
    """
    for by_peer in transfers:
        for peer, transfer in by_peer.items():
            if peer in missed.invalid:
                with suppress(CommError):
                    await transfer.delivered()
            transfer.cancel()


async def _collect_votes(
    ctx: Context,
    tag: Tag,
    members: tuple[int, ...],
    checksums: Sequence[Sequence[int]] | None,
    *,
    missed: Missed,
    disputes: Disputes,
    flag: Flag | None = None,
) -> dict[int, Tensor | None]:
    """Vote on an attempt's result, note its disputes, and return all votes for `check_votes`.

    Args:
        checksums: see `ballot_of`.
    """
    intact = checksums is not None
    invalid = [worker in missed.invalid or worker in disputes.malformed for worker in members]
    ballot = ballot_of(checksums, invalid, tag.attempt, flag)
    ahead = members if intact else disputes.may_be_ahead  # any of them may get all votes now
    votes = await _vote(ctx, tag._replace(phase=2), members, ballot, missed, may_be_ahead=ahead)
    disputes.gone = missed.gone[-1] if missed.gone else None
    disputes.malformed = {w for w in missed.invalid if votes[w] is None}
    if intact:
        malformed = missed.invalid  # all that came before the votes was valid
        against = {w for w, v in votes.items() if v is not None and not agrees(v, ballot, flag)}
        disputes.may_be_ahead |= {*members} - against - malformed
        # The sender of a malformed vote continues, so all must; but not without its flag.
        if flag is None and not against and 2 * len(malformed) <= len(members):
            votes.update(dict.fromkeys(malformed, ballot))
    return votes


async def _vote(
    ctx: Context,
    tag: Tag,
    workers: Sequence[int],
    ballot: Tensor,
    missed: Missed,
    *,
    may_be_ahead: Container[int],
) -> dict[int, Tensor | None]:
    """Send this worker's vote, and return all votes by worker; None for one that did not arrive.

    Raises `OutOfSync` where one of `may_be_ahead` is in a later round, or any peer is while most
    votes are missing. Otherwise a peer that seems to be in a later round is at fault.
    """
    peers = [w for w in workers if w != ctx.worker]
    vote = Vote(ballot, tag.attempt)
    for peer in peers:
        ctx.send(peer, tag, vote.payload, CONTROL)
    reads = dict.fromkeys(peers, vote.read)
    received = await receive_all(ctx, tag, reads, missed=missed, believed=may_be_ahead)
    received[ctx.worker] = ballot
    if missed.later_round is not None and 2 * len(received) < len(workers):
        raise missed.later_round
    return {worker: received.get(worker) for worker in workers}


async def average_survivors(
    ctx: Context,
    round_: Round,
    kind: str,
    values: Tensor,
    *,
    group: Sequence[int] | None = None,
    step: int = 0,
    traffic: Traffic = PAYLOAD,
    out: Tensor | None = None,
    parts: int = 1,
    feedback: bool = True,
    coding: Coding | None = None,
) -> tuple[int, ...]:
    """Average `values` in place over those of `group` whose links hold; the others keep their own.

    Args:
        values: flat, contiguous; same length on all workers of the group.
        group: sorted workers, by default the round's members.
        step: position in the round, where a round has several.
        traffic: `CONTROL` goes without a codec.
        out: like `values`; receives the average instead of `values`, which stay unchanged.
        parts, feedback: see `Encoding.coding`.
        coding: overrides the method's codec.

    Returns:
        The survivors as this worker knows them; (worker,) alone where its own links failed.
    """
    await ctx.compute(check_finite, ctx, values, f"{kind} vector")
    workers = tuple(group if group is not None else round_.members.workers)
    if len(workers) == 1 or ctx.worker not in workers:
        if out is not None:
            await ctx.compute(out.copy_, values)
        return (ctx.worker,)
    if coding is None and traffic.is_encoded:
        coding = await _methods_coding(ctx, kind, values, parts=parts, feedback=feedback)
    vector = await _with_coding(ctx, values, coding or AS_IS)
    tag = round_.tag(kind, step=step)
    return await _average_segments(ctx, tag, workers, vector, traffic, out=out)


def continue_with(ctx: Context, tag: Tag, group: Sequence[int], survivors: Sequence[int]) -> None:
    """Note that the exchange of `tag` is among the survivors of an earlier average of `group`.

    Peers that know of other survivors are then not waited for.
    """
    ctx.note_survivors(tag._replace(phase=GROUP), group, survivors)


async def _average_segments(
    ctx: Context,
    tag: Tag,
    workers: tuple[int, ...],
    vector: EncodedVector,
    traffic: Traffic,
    *,
    out: Tensor | None,
) -> tuple[int, ...]:
    """Average each segment over those that have survived so far; return the last survivors."""
    pipeline = Pipeline(ctx, tag, workers, vector, traffic)
    own = [] if out is None else list(out.tensor_split(len(pipeline)))
    peers = [worker for worker in workers if worker != ctx.worker]
    with ctx.averaging(tag, workers), ctx.waiting_for(peers):
        async with ctx.task_group() as tasks:
            for index in range(len(pipeline)):
                flight = await pipeline.advance(index, workers)
                contributions, survivors = await _agree(ctx, flight, workers)
                fallen = [worker for worker in workers if worker not in survivors]
                for later in pipeline.flights[index + 1 :]:
                    later.give_up(workers if len(survivors) == 1 else fallen)
                if fallen:
                    pipeline.recall(index)
                workers = survivors
                if len(workers) == 1:
                    break
                if pipeline.has_one_phase:  # the peer's list shows that it has these values
                    await average_chunk(ctx, flight, contributions, out=own.pop(0) if own else None)
                    contributions.clear()
                    continue
                if own:
                    flight = await ctx.compute(flight.onto, own.pop(0))
                tasks.start(_finish(ctx, flight, workers, contributions, traffic))
    pipeline.note_equals()
    for peer in peers:
        ctx.note_exchange(tag.kind, peer, held=peer in workers)
    for segment, left in zip(own[::-1], pipeline.segments[::-1], strict=False):
        await ctx.compute(segment.copy_, left.values)  # left out: they keep their own
    return workers


async def _agree(
    ctx: Context, flight: Flight, allowed: tuple[int, ...]
) -> tuple[dict[int, Tensor], tuple[int, ...]]:
    """Return a segment's contributions and survivors; only this worker if its links failed."""
    missed = Missed()
    contributions = await receive_contributions(ctx, flight, allowed, missed=missed)
    report_tag = flight.tag._replace(phase=flight.tag.phase + 1)
    survivors = await _agree_on_survivors(
        ctx, report_tag, flight.workers, allowed, contributions, late=missed.late
    )
    alone = ctx.worker not in survivors or len(survivors) == 1
    ctx.note_survivors(report_tag, allowed, (ctx.worker,) if alone else survivors)
    # the values are about to be written to, here or by the caller
    flight.give_up([w for w in flight.workers if alone or w not in survivors])
    if alone:
        ctx.record("left_out", 1.0)
        return contributions, (ctx.worker,)
    return contributions, survivors


async def _finish(
    ctx: Context,
    flight: Flight,
    survivors: tuple[int, ...],
    contributions: dict[int, Tensor],
    traffic: Traffic,
) -> None:
    """Average a segment over the survivors.

    Chunks whose owner fell out are averaged again by the rest. That costs no more than what was
    saved by leaving a worker out.
    """
    tag = flight.tag
    result_tag = tag._replace(phase=tag.phase + 2, part=digest_of(survivors, 4))
    received = {worker: contributions[worker] for worker in survivors}
    await _share_results(ctx, result_tag, flight, received, traffic)
    orphans = [flight.chunks[worker] for worker in flight.workers if worker not in survivors]
    if orphans:
        pending = await ctx.compute(joined, orphans)
        next_tag = tag._replace(phase=tag.phase + 3)
        again = await send_contributions(ctx, next_tag, survivors, pending, traffic)
        contributions, rest = await _agree(ctx, again, survivors)
        if len(rest) > 1:
            await _finish(ctx, again, rest, contributions, traffic)
        await ctx.compute(pending.write_to, orphans)


async def _agree_on_survivors(
    ctx: Context,
    tag: Tag,
    workers: tuple[int, ...],
    allowed: tuple[int, ...],
    contributions: dict[int, Tensor],
    *,
    late: Container[int],
) -> tuple[int, ...]:
    """Return the workers whose contributions all have received; each reports its own list.

    A worker that has received none is left out itself: otherwise it would leave out all others. So
    is a worker whose list is missing, unless it has crashed: its list may have reached the others.

    Args:
        late: peers that have let a deadline pass, and whose lists are not waited for.
    """
    peers = [worker for worker in workers if worker != ctx.worker and worker in allowed]
    missed = Missed()
    reports = await _exchange_lists(
        ctx, tag, workers, peers, contributions, missed=missed, unawaited=late
    )
    lists = {worker: received for worker, received in reports.items() if sum(received) > 1}
    listed = [*lists, *(missed.gone if len(lists) > 1 else ())]
    agreed = map(all, zip(*lists.values(), strict=True))
    return tuple(worker for worker in compress(workers, agreed) if worker in listed)


async def _exchange_lists(
    ctx: Context,
    tag: Tag,
    workers: tuple[int, ...],
    peers: Sequence[int],
    received: Container[int],
    *,
    missed: Missed,
    unawaited: Container[int] = (),
) -> dict[int, list[int]]:
    """Tell `peers` which of `workers` this one has heard from; return its list and theirs."""
    mine = torch.tensor([worker in received for worker in workers], dtype=torch.uint8, device="cpu")
    for peer in peers:
        ctx.send(peer, tag, mine, CONTROL)
    reads = dict.fromkeys((peer for peer in peers if peer not in unawaited), AS_IS.of(mine).read)
    reports = {ctx.worker: mine, **await receive_all(ctx, tag, reads, missed=missed)}
    return {worker: report.tolist() for worker, report in reports.items()}


async def _share_results(
    ctx: Context, tag: Tag, flight: Flight, contributions: Mapping[int, Tensor], traffic: Traffic
) -> None:
    """Average this worker's chunk, send it to its contributors, and receive their chunks."""
    peers = [worker for worker in contributions if worker != ctx.worker]
    mine = flight.chunks[ctx.worker]
    mean = await average_chunk(ctx, flight, contributions)
    async with ctx.task_group() as tasks:
        for peer in peers:
            tasks.start(send_until_delivered(ctx, peer, tag, mean.payload, traffic))
        for peer in peers:
            result = await recv_until_delivered(ctx, peer, tag)
            if result is None:
                ctx.note_exchange(tag.kind, peer, held=False)
                continue
            try:
                accepted = await ctx.compute(flight.chunks[peer].accept, result)
            except PayloadCorrupt as error:
                ctx.record("results_lost", 1.0)
                ctx.note_exchange(tag.kind, peer, held=False, cause=error)
            else:
                await ctx.compute(flight.adopt, peer, accepted)
    await ctx.compute(mine.feed_back_own, mean)
