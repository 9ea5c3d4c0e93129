"""The headers of messages, as tapes and checkpoints have them."""

import pytest

from gossamer.decoupled.letters import NOTHING, Letter
from gossamer.decoupled.messages import Answer, Copy, Message, Pull
from gossamer.errors import PayloadCorrupt


@pytest.mark.parametrize(
    ("message", "header"),
    [
        (Answer(step=7, version=1, steps=2, tokens=3), (1, 2, 3)),
        (Pull(step=7, version=1, delay_max=0), (1, 0)),
        (Pull(step=7, version=1, delay_max=0, speedup_percent=200), (1, 0, 200)),
        (Copy(step=7, merged_in=(1, 2), merged_tokens=(3, 4)), (1, 2, 3, 4)),
    ],
)
def test_a_header_has_the_fields_in_their_order(message: Message, header: tuple[int, ...]) -> None:
    assert message.header() == header
    assert message.of(Letter(message.sender, 7, header, NOTHING)) == message


@pytest.mark.parametrize(
    ("kind", "header"),
    [(Answer, (1, 2)), (Answer, (1, 2, -3)), (Pull, (1, 2, 3, 4, 5)), (Copy, (1, 2, 3))],
)
def test_a_header_that_does_not_fit_is_refused(
    kind: type[Message], header: tuple[int, ...]
) -> None:
    with pytest.raises(PayloadCorrupt, match=kind.kind):
        kind.of(Letter(0, 7, header, NOTHING))
