"""Messages are checked strictly, and the client knows what to try again."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Callable
from typing import Any, get_args

import grpc
import grpc.aio
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from gossamer.cluster.coordinator.client import SERVICE, Client, JoinRefused
from gossamer.errors import ConfigError, OutOfSync, RunFailed
from gossamer.runtime.membership import protocol
from gossamer.runtime.membership.protocol import (
    KINDS,
    MAX_MESSAGE_BYTES,
    Accepted,
    JoinReply,
    JoinRequest,
    LogState,
    MalformedMessage,
    ProgressReport,
    Refusal,
    Report,
    View,
    decode,
    encode,
)
from gossamer.runtime.message_base import Message, Role

RUN = "0" * 32
PROGRESS = ProgressReport(round_started=0, rounds_completed=0, progress=1)
REPORT = Report(
    worker=3, run_id=RUN, incarnation=1, round_started=7, rounds_completed=7, progress=9, loss=2.5,
)  # fmt: skip
JOIN = JoinRequest(
    worker=None, role="worker", address="10.0.0.1:7000", nonce=RUN, run_id=RUN,
    checkpoint_rounds=(4, 8), configuration='{"seed":0}', fingerprint=RUN,
)  # fmt: skip
VIEW = View(
    run_id=RUN, revision=4, phase="running", note="", peers=(), entries=(), losses=(),
    log=LogState(versions=((0, 0, (0, 1)),), newest_started=3, gone=(1,), since=((1, 9),)),
)  # fmt: skip
REPLY = JoinReply(
    worker=0, incarnation=1, deadline_s=8.0, report_every_s=1.0, warnings=(), view=VIEW
)


@pytest.mark.parametrize("message", [REPORT, JOIN, VIEW, REPLY], ids=lambda m: type(m).__name__)
def test_a_message_comes_through_as_it_was(message: Message) -> None:
    assert decode(encode(message), type(message)) == message


def changed(message: Message, **fields: Any) -> bytes:
    envelope = json.loads(encode(message))
    envelope["body"].update(fields)
    return json.dumps(envelope).encode()


@pytest.mark.parametrize(
    ("fields", "fault"),
    [
        ({"extra": 1}, "unknown setting 'extra'"),
        ({"progress": "9"}, "whole number"),
        ({"progress": 9.5}, "whole number"),
        ({"progress": True}, "whole number"),
        ({"progress": -1}, "greater than or equal to 0"),
        ({"progress": 1 << 53}, "less than"),
        ({"worker": 1 << 16}, "less than 65536"),
        ({"worker": None}, "whole number"),
        ({"run_id": "../../etc/passwd"}, "match pattern"),
        ({"run_id": RUN.encode().hex()}, "match pattern"),
        ({"waiting": "no"}, "valid boolean"),
        ({"utilization": 1.5}, "less than or equal to 1"),
        ({"loss": "NaN"}, "give a number"),
        ({"loss": float("nan")}, "not JSON"),
        ({"loss": float("inf")}, "not JSON"),
        ({"unreached": {"1": 2}}, "a list expected"),
        ({"unreached": [0] * 1025}, "at most 1024 items"),
    ],
    ids=str,
)
def test_what_is_not_as_it_must_be_is_refused(fields: dict[str, Any], fault: str) -> None:
    with pytest.raises(MalformedMessage, match=fault) as caught:
        decode(changed(REPORT, **fields), Report)
    assert caught.value.code == "malformed"
    assert len(str(caught.value)) < 600


@pytest.mark.parametrize("field", sorted(Report.model_fields))
def test_no_field_takes_just_anything(field: str) -> None:
    for nonsense in ([], {}, [[]], "x" * 4000):
        if nonsense == [] and Report.model_fields[field].default == ():
            continue  # none
        if nonsense == {} and field in ("update_norms", "ages", "saving", "arithmetic", "earlier"):
            continue  # all unknown
        if isinstance(nonsense, str) and field == "asks_to_end":  # a user's text is cut
            assert decode(changed(REPORT, asks_to_end=nonsense), Report).asks_to_end == "x" * 2048
            continue
        with pytest.raises(MalformedMessage):
            decode(changed(REPORT, **{field: nonsense}), Report)


def test_missing_and_foreign_kinds_are_refused() -> None:
    envelope = json.loads(encode(REPORT))
    del envelope["body"]["progress"]
    with pytest.raises(MalformedMessage, match="report: progress: field required"):
        decode(json.dumps(envelope).encode(), Report)
    with pytest.raises(MalformedMessage, match="'join' was expected, not 'report'"):
        decode(encode(REPORT), JoinRequest)


@pytest.mark.parametrize(
    "data",
    [
        b"", b"null", b"[]", b"{}", b"\xff\xfe", b'{"protocol":V,"kind":"report"}',
        b'{"protocol":V,"kind":["report"],"body":{}}', b'{"protocol":V,"kind":"report","body":[]}',
        b'{"protocol":V,"kind":"report","body":{},"more":1}', b"9" * 10_000,
        b'{"protocol":V,"kind":"report","body":' + b"[" * 50_000 + b"]" * 50_000 + b"}",
    ],
    ids=lambda data: str(data[:24]),
)  # fmt: skip
def test_bytes_that_are_no_message_are_refused(data: bytes) -> None:
    with pytest.raises(MalformedMessage):
        decode(data.replace(b"V", str(protocol.PROTOCOL).encode()), Report)


def test_a_huge_message_is_refused_before_it_is_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(protocol, "_envelope", lambda _: pytest.fail("looked at it"))
    with pytest.raises(MalformedMessage, match="too long"):
        decode(b" " * (MAX_MESSAGE_BYTES + 1), Report)


@pytest.mark.extended
@given(st.binary(max_size=400) | st.text(max_size=200).map(str.encode))
def test_any_bytes_are_a_message_or_refused(data: bytes) -> None:
    for kind in KINDS.values():
        with pytest.raises(MalformedMessage):
            decode(data, kind)


json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=20),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=8), inner),
    max_leaves=8,
)


@pytest.mark.extended
@given(st.sampled_from(sorted(JoinRequest.model_fields)), json_values)
@example("own_data", {})
def test_any_value_in_a_field_is_right_or_refused(field: str, value: Any) -> None:
    try:
        message = decode(changed(JOIN, **{field: value}), JoinRequest)
    except MalformedMessage:
        return
    assert not isinstance(message, Refusal)
    kept = message.model_dump(exclude_unset=True)[field]
    assert kept == (tuple(value) if isinstance(value, list) else value)
    assert message.worker is None or type(message.worker) is int
    assert message.role in get_args(Role)


def test_versions_can_tell_each_other_what_is_wrong(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(protocol, "PROTOCOL", 99)
    newer, refusal = encode(REPORT), encode(Refusal(code="x", message="no", permanent=True))
    monkeypatch.undo()
    with pytest.raises(
        MalformedMessage,
        match="gossamer of another version cannot work with gossamer 0",
    ) as caught:
        decode(newer, Report)
    assert caught.value.code == "protocol"
    answer = decode(refusal, Accepted)
    assert isinstance(answer, Refusal) and answer.message == "no"


# --------------------------------------------------------------------------------------- client


@contextlib.asynccontextmanager
async def answering(*answers: bytes | grpc.StatusCode) -> AsyncIterator[Client]:
    """A server that gives these answers in turn, and the last one for ever."""
    left = list(answers)

    async def answer(_: bytes, context: Any) -> bytes:
        given_ = left.pop(0) if len(left) > 1 else left[0]
        if isinstance(given_, grpc.StatusCode):
            await context.abort(given_, "as told")
            raise AssertionError("abort raises")
        return given_

    method: Any = grpc.unary_unary_rpc_method_handler(answer)  # type: ignore[arg-type]
    server = grpc.aio.server()
    handlers = dict.fromkeys(("Join", "Report", "Leave", "Status", "Reassign"), method)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, handlers),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    client = Client(f"127.0.0.1:{port}")
    try:
        yield client
    finally:
        await client.close()
        await server.stop(0)


def run(scenario: Callable[[], Any]) -> None:
    asyncio.run(asyncio.wait_for(scenario(), 20.0))


@pytest.fixture(autouse=True)
def _no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossamer.cluster.coordinator.client._PAUSES_S", (0.001,))


JOINING = {"address": "127.0.0.1:1", "configuration": {"seed": 0}}


async def test_what_may_pass_is_tried_again() -> None:
    passing = [
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.INTERNAL,
        encode(Refusal(code="occupied", message="taken", permanent=False)),
    ]
    async with answering(*passing, encode(REPLY)) as client:
        assert await client.join(**JOINING) == REPLY
        assert client.calls["Join"] == 4


@pytest.mark.parametrize(
    "code",
    ["UNIMPLEMENTED", "PERMISSION_DENIED", "UNAUTHENTICATED", "INVALID_ARGUMENT", "UNKNOWN"],
)
async def test_what_cannot_pass_ends_at_once(code: str) -> None:
    async with answering(grpc.StatusCode[code]) as client:
        with pytest.raises(ConfigError, match="fails"):
            await client.join(**JOINING)
        assert client.calls["Join"] == 1


async def test_refusals_are_typed() -> None:
    refusal = Refusal(code="configuration", message="seed was 0 and is now 1", permanent=True)
    async with answering(encode(refusal)) as client:
        with pytest.raises(JoinRefused, match="seed was 0") as caught:
            await client.join(**JOINING)
        assert (caught.value.code, client.calls["Join"]) == ("configuration", 1)
    given_up = encode(Refusal(code="expelled", message="no progress", permanent=True))
    async with answering(encode(REPLY), given_up) as client:
        await client.join(**JOINING)
        with pytest.raises(OutOfSync, match="no progress"):
            await client.report(PROGRESS)
    taken = encode(Refusal(code="full", message="all taken", permanent=False))
    async with answering(taken) as client:
        with pytest.raises(JoinRefused, match="all taken"):
            await client.join(**JOINING, patience_s=0.02)
        assert client.calls["Join"] > 1
    async with answering(b"what?") as client:
        with pytest.raises(JoinRefused, match="not JSON"):
            await client.join(**JOINING)


async def test_who_takes_part_goes_on_without_a_coordinator_that_refuses_it() -> None:
    """It is of another version since it was started again, or another server has its port."""

    refusal = Refusal(code="protocol", message="another version", permanent=True)
    for answer in (encode(refusal), grpc.StatusCode.UNIMPLEMENTED, b"what?"):
        async with answering(encode(REPLY), answer) as client:
            await client.join(**JOINING)
            assert not await client.report(PROGRESS)
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.05):
                    async for _ in client.watch(lambda: (0, 0)):
                        pass
            assert not await client.leave("finished", "all rounds done", timeout_s=0.05)
            with pytest.raises(RunFailed):  # who waits can begin anew, and is refused then
                client.check_reach()


async def test_a_report_is_made_once_and_a_goodbye_is_not_waited_for() -> None:
    """The next report says more; who goes does not hang on a coordinator that is away."""

    async with answering(encode(REPLY), grpc.StatusCode.UNAVAILABLE) as client:
        await client.join(**JOINING)
        assert not await client.report(PROGRESS)
        assert client.calls["Report"] == 1
        assert not client.connected
        assert not await client.leave("stopped", "x" * 5000, timeout_s=0.05)


async def test_nobody_there_is_waited_for_and_that_is_said_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    client = Client("127.0.0.1:9")  # the discard port: nobody listens
    asking = asyncio.create_task(client.status())
    while client.calls["Status"] < 3:
        await asyncio.sleep(0.01)
    asking.cancel()
    await asyncio.wait([asking])
    await client.close()
    (line,) = [record.getMessage() for record in caplog.records]
    assert line.startswith("no coordinator answers at 127.0.0.1:9 (") and "up to 600 s" in line


async def test_the_end_of_an_outage_is_said_too(caplog: pytest.LogCaptureFixture) -> None:
    async with answering(grpc.StatusCode.UNAVAILABLE, encode(REPLY)) as client:
        await client.join(**JOINING)
    said = [r.getMessage().partition(" at ")[0] for r in caplog.records]
    assert said == ["no coordinator answers", "connected with the coordinator"]


async def test_a_place_that_is_taken_is_waited_for_and_that_is_said_once(
    caplog: pytest.LogCaptureFixture,
) -> None:
    taken = encode(Refusal(code="occupied", message="taken", permanent=False))
    async with answering(taken, taken, encode(REPLY)) as client:
        await client.join(**JOINING)
    said = [r.getMessage() for r in caplog.records if r.name.startswith("gossamer")]
    assert said == ["taken; asking again for up to 120 s"]


async def test_nobody_there_is_not_waited_for_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    """A coordinator that has ended with its run looks like one that is away."""
    monkeypatch.setattr("gossamer.cluster.coordinator.client.AWAY_PATIENCE_S", 0.05)

    client = Client("127.0.0.1:9")
    with pytest.raises(RunFailed, match=r"127\.0\.0\.1:9 .*run has ended.*same --store"):
        await client.status()
    with pytest.raises(RunFailed, match="out of reach"):
        await client.join(**JOINING)
    await client.close()


async def test_an_answer_begins_the_patience_anew(monkeypatch: pytest.MonkeyPatch) -> None:
    away = grpc.StatusCode.UNAVAILABLE
    taken = encode(Refusal(code="occupied", message="taken", permanent=False))
    async with answering(away, encode(REPLY), away, away, taken) as client:
        await client.join(**JOINING)
        monkeypatch.setattr("gossamer.cluster.coordinator.client.AWAY_PATIENCE_S", 0.0)
        client.check_reach()
        assert not await client.report(PROGRESS)
        with pytest.raises(RunFailed):
            client.check_reach()
        with pytest.raises(RunFailed):
            await client.reassign(1, 1, "the state did not come")
        with pytest.raises(JoinRefused):
            await client.join(**JOINING, patience_s=0.02)
        client.check_reach()  # who refuses is in reach


async def test_joining_comes_first() -> None:
    client = Client("localhost:9")
    with pytest.raises(ConfigError, match="join before"):
        await client.leave("finished", "")
    await client.close()
