"""The outbox of a process: its events for the run's history, until the coordinator has them."""

import json
import threading
import time
import uuid
from collections import deque
from collections.abc import Callable, Mapping
from itertools import islice
from typing import Any, NamedTuple

from gossamer.core.files.atomic import to_json
from gossamer.core.metrics import site_metrics
from gossamer.notices import notify
from gossamer.runtime.membership.protocol import (
    EVENTS_SENT,
    MAX_MESSAGE_BYTES,
    PEERS_SHOWN,
    SentEvent,
)
from gossamer.runtime.membership.sent_events import SENT

EVENTS_KEPT = 10_000  # while the coordinator is away; then the oldest go


class _Queued(NamedTuple):
    number: int
    at_s: float
    kind: str
    generation: int
    fields: dict[str, Any]


class Outbox:
    """A bounded queue of numbered events. By the numbers the coordinator finds repeats and gaps.

    Attributes:
        on_event: called after each event is queued, in the thread that has queued it.
    """

    def __init__(self) -> None:
        self.on_event: Callable[[], object] = lambda: None
        self.name = uuid.uuid4().hex
        self._queue: deque[_Queued] = deque(maxlen=EVENTS_KEPT)
        self._lock = threading.Lock()  # a user's loop emits events too
        self._number = 0
        self._totals = {"samples": 0, "bytes_sent": 0}  # at the last boundary

    def put(self, kind: str, fields: Mapping[str, Any], generation: int) -> None:
        """Queue an event, if the history keeps its kind. It is checked and encoded later."""
        if kind not in SENT:
            return
        kept = self._of_round(fields) if kind == "boundary" else dict(fields)
        if kept is None:
            return
        at_s = time.monotonic() - fields.get("delay_s", 0.0)  # it waited for its checkpoint
        with self._lock:
            self._number += 1
            self._queue.append(_Queued(self._number, at_s, kind, generation, kept))
        self.on_event()

    def _of_round(self, fields: Mapping[str, Any]) -> dict[str, Any] | None:
        """Return the figures of the round before a boundary; None if this process begins there."""
        if (activity := fields.get("activity")) is None:
            return None
        added = {key: max(0, fields[key] - before) for key, before in self._totals.items()}
        self._totals = {key: fields[key] for key in self._totals}
        round_s = activity["training_s"] + activity["hidden_s"] + activity["blocked_s"]
        return {
            "round": fields["round"],
            **site_metrics(fields),
            **activity,
            **added,
            "sent_to": activity["sent_to"][:PEERS_SHOWN],
            "tokens_per_s": added["samples"] / round_s if fields["samples"] and round_s else None,
        }

    @property
    def is_empty(self) -> bool:
        """True if the coordinator has all events."""
        return not self._queue

    def oldest(self) -> tuple[SentEvent, ...]:
        """Return the oldest events, as many as fit into a message; they stay until `confirm`."""
        with self._lock:
            queued = list(islice(self._queue, EVENTS_SENT))
        events: list[SentEvent] = []
        room = MAX_MESSAGE_BYTES // 4  # escapes may triple a text
        for number, at_s, kind, generation, fields in queued:
            try:
                text = to_json(fields)
                event = SentEvent(
                    number=number,
                    age_s=time.monotonic() - at_s,
                    kind=kind,
                    generation=generation,
                    fields=json.loads(text),
                )
            except (TypeError, ValueError) as error:
                if events:
                    break
                notify(
                    "event_left_out", f"an event {kind!r} is left out of the run's history: {error}"
                )
                self.confirm(number)
                continue
            room -= len(text.encode())
            if room < 0:
                break
            events.append(event)
        return tuple(events)

    def confirm(self, number: int) -> None:
        """Forget the events up to this number."""
        with self._lock:
            while self._queue and self._queue[0].number <= number:
                self._queue.popleft()
