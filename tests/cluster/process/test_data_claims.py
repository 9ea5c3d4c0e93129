"""A learner's waits for its grants, in virtual time."""

import asyncio
from collections import Counter
from contextlib import closing
from types import SimpleNamespace

from gossamer.cluster.process.data.claims import DataClaims
from gossamer.runtime.order.account import Account
from gossamer.runtime.order.division import Batching, Division
from gossamer.runtime.order.ledger import DataLedger, Sites
from gossamer.runtime.order.messages import Claim, DataRequest
from gossamer.runtime.order.ranges import Ranges
from gossamer.sim.clock import VirtualLoop


def train(steps, *, step_s, round_trip_s, silent_s=(0, 0)):
    """Return the wait for each grant after the first, and the times of the wishes that arrived."""
    batching, ledger, trained, waits, wishes = (
        Batching(steps, (1,)),
        DataLedger(),
        Counter(),
        [],
        [],
    )
    claim = Claim(
        division=Division.of(batching), batching=batching, is_asynchronous=True, round=0, step=0,
        inner_steps=30, last_step=steps, done=(),
    )  # fmt: skip
    account, wish = Account(0, claim), DataRequest(steps, 1, 7, 1000)

    async def claim_data(claim):
        answer = ledger.answer(0, claim, Sites({0: 1}, [0], [0], lambda _: [0]))
        is_held_up = silent_s[0] <= loop.time() < silent_s[1]
        await asyncio.sleep(silent_s[1] - loop.time() if is_held_up else round_trip_s)
        wishes.extend([loop.time()] if claim.wish else [])
        return answer

    async def site():
        client = SimpleNamespace(connected=True, claim_data=claim_data)
        claims = DataClaims(account, client, None, None, lambda: None)
        repeating, grant = asyncio.create_task(claims.repeat()), await claims._ask(wish)
        while grant.places:
            asked = asyncio.create_task(claims._ask(wish))
            for places in Ranges(grant.places).chunks(1):
                await asyncio.sleep(step_s)
                account.add_step(places)
                trained.update(places)
            began_s, grant = loop.time(), await asked
            waits.append(loop.time() - began_s)
        repeating.cancel()

    with closing(VirtualLoop()) as loop:
        loop.run_until_complete(site())
    assert trained == Counter(range(steps))
    return waits, wishes


def test_a_silent_coordinator_causes_no_wait_and_is_asked_again_afterwards():
    waits, wishes = train(400, step_s=0.2, round_trip_s=0.05, silent_s=(10, 40))
    assert not any(waits)
    assert 40 < min(at_s for at_s in wishes if at_s > 11) < 43


def test_short_steps_wait_for_a_silent_coordinator_once():
    waits, _ = train(1000, step_s=0.05, round_trip_s=0.01, silent_s=(10, 40))
    assert 0 < sum(waits) == max(waits) < 1


def test_grants_grow_until_they_outlast_a_round_trip():
    waits, wishes = train(5000, step_s=0.001, round_trip_s=0.1)
    assert not any(waits[6:-1]) and len(wishes) < 20
