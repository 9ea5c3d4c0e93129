"""Places that are kept for processes which have not joined yet."""

import asyncio
import socket

import pytest

from gossamer.cluster.coordinator.reservations import Reservations, reserve_index
from gossamer.runtime.membership.protocol import ReserveRequest
from gossamer.runtime.membership.records import MemberRecord
from gossamer.runtime.membership.spec import EventRefused, RunSpec, SharedSettings


class Clock:
    now_s = 0.0


def test_a_place_is_kept_while_its_process_lives_and_for_an_hour(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    alive = {f"127.0.0.1:{port}" for port in range(1, 9)}

    async def dial(address: str, _: float) -> str:
        return "accepted" if address in alive else "refused"

    monkeypatch.setattr("gossamer.cluster.coordinator.reservations.dial", dial)
    plan, clock = (
        RunSpec(num_workers=2, num_rounds=1, settings=SharedSettings(deadline_s=9.0)),
        Clock(),
    )
    seats = [MemberRecord(worker, "worker") for worker in range(2)]
    places = Reservations(plan, lambda: seats, lambda: clock.now_s)

    def ask(port: int, worker: int | None = None) -> int:
        request = ReserveRequest(worker=worker, address=f"127.0.0.1:{port}")
        return asyncio.run(places.reserve(request)).worker

    assert [ask(1), ask(2), ask(1), ask(2)] == [0, 1, 0, 1]
    with pytest.raises(EventRefused, match=r"all 2 .*; worker 0 is kept for .*:1, .* 3600 s more"):
        ask(3)
    with pytest.raises(EventRefused, match=r"^worker 1 is kept for the process at 127.0.0.1:2"):
        ask(3, worker=1)
    alive.remove("127.0.0.1:2")
    assert ask(3) == 1
    seats[0].phase = "running"
    places.end(0)
    with pytest.raises(EventRefused, match=r"^all 2 indices are taken; worker 1 .*:3, which"):
        ask(4)
    clock.now_s = 3600.0
    assert ask(4) == 1


async def test_the_port_of_a_process_that_was_just_killed_is_waited_for() -> None:
    """Its data loader's processes have that port until they notice."""

    class Coordinator:
        address = "127.0.0.1:7700"

        async def reserve(self, *, address: str, worker: int | None) -> str:
            return address

    former = socket.create_server(("127.0.0.1", 0))
    listen = f"127.0.0.1:{former.getsockname()[1]}"
    keeping = asyncio.ensure_future(reserve_index(Coordinator(), listen=listen))  # type: ignore[arg-type]
    await asyncio.sleep(0)
    assert not keeping.done()
    former.close()
    address, holder = await keeping
    holder.close()
    assert address == listen
