"""Text in the coordinator's messages arrives without control codes."""

import pytest

from gossamer.runtime.membership.protocol import (
    Busy,
    Event,
    Refusal,
    Report,
    Status,
    decode,
    encode,
)
from gossamer.runtime.membership.spec import RunSpec, SharedSettings
from gossamer.runtime.membership.state_machine import Membership
from gossamer.runtime.membership.views import status_of

RUN = "0" * 32


@pytest.mark.parametrize(
    ("sent", "shown"),
    [("é\x1b[2J", r"é\x1b[2J"), ("a\r\nb", r"a\r\nb"), ("\x7f", r"\x7f"), ("\u202e", r"\u202e")],
)
def test_every_text_is_escaped_but_the_settings(sent: str, shown: str) -> None:
    def status(text: str) -> Status:
        run = Membership(RunSpec(1, 1, SharedSettings()), RUN, now_s=0)
        event = Event(age_s=0, kind=text, fields={text: [{"task": text}]})
        return status_of(run, 0, [event]).model_copy(update={"note": text, "task": {"a": sent}})

    assert decode(encode(status(sent)), Status) == status(shown)
    refusal = decode(encode(Refusal(code="", message=sent, permanent=True)), Status)
    assert isinstance(refusal, Refusal) and refusal.message == shown


def test_escapes_make_no_text_too_long() -> None:
    busy = Busy(number=0, reason="\x1b" * 256)
    sent = Report(
        worker=0,
        run_id=RUN,
        incarnation=1,
        round_started=0,
        rounds_completed=0,
        progress=0,
        busy=busy,
    )
    received = decode(encode(sent), Report)
    assert isinstance(received, Report) and received.busy == Busy(number=0, reason=r"\x1b" * 64)
