"""The letters that one process has received; `gossamer.decoupled.letters` has the rules."""

import asyncio
import math
from typing import Any

from torch import Tensor

from gossamer.decoupled.letters import Letter

LetterKey = tuple[int, str, int]  # sender, kind, part


class Letterbox:
    """The newest letter of each sender, kind and part that was not taken yet."""

    def __init__(self) -> None:
        self._letters: dict[LetterKey, Letter] = {}
        self._newest: dict[LetterKey, int] = {}  # step of the newest letter received
        self._news = 0
        self._waiting: list[asyncio.Future[None]] = []

    def newest_step(self, key: LetterKey) -> int:
        """Return the step of the newest letter received with this key; -1 if there is none."""
        return self._newest.get(key, -1)

    def count_keys(self, src: int) -> int:
        """Return the number of (kind, part) pairs that were received from a sender."""
        return sum(key[0] == src for key in self._newest)

    def put(self, key: LetterKey, letter: Letter) -> bool:
        """Store a letter unless one at least as new was received; return whether it is stored."""
        if letter.step <= self.newest_step(key):
            return False
        self._letters[key] = letter
        self._newest[key] = letter.step
        self.notify()
        return True

    def poll(self, src: int, kind: str, part: int) -> Letter | None:
        """See `Mail.poll`."""
        return self._letters.pop((src, kind, part), None)

    def arrived(self) -> tuple[LetterKey, ...]:
        """See `Mail.arrived`."""
        return tuple(self._letters)

    def notify(self) -> None:
        """Wake the tasks that wait for news."""
        self._news += 1
        waiting = self._waiting
        self._waiting = []
        for waiter in waiting:
            _end(waiter)

    async def mail(self, seen: int, timeout_s: float | None) -> int:
        """See `Mail.mail`."""
        if self._news > seen or (timeout_s is not None and timeout_s <= 0):
            return self._news
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[None] = loop.create_future()
        self._waiting.append(waiter)
        is_timed = timeout_s is not None and timeout_s < math.inf
        timer = loop.call_later(timeout_s or 0.0, _end, waiter) if is_timed else None
        try:
            await waiter
        finally:
            if timer is not None:
                timer.cancel()
            if waiter in self._waiting:
                self._waiting.remove(waiter)
        return self._news

    def content(self) -> tuple[dict[str, Any], dict[str, Tensor]]:
        """Return the letterbox's content for a checkpoint: plain values, and the payloads."""
        letters, payloads = [], {}
        for index, (key, letter) in enumerate(self._letters.items()):
            letters.append([*key, letter.step, letter.note])
            payloads[str(index)] = letter.payload
        newest = [[*key, step] for key, step in self._newest.items()]
        return {"news": self._news, "newest": newest, "letters": letters}, payloads

    def refill(self, content: dict[str, Any], payloads: dict[str, Tensor]) -> None:
        """Restore the result of `content`, and keep the newer letters received meanwhile."""
        since = self._letters
        self._news = content["news"]
        self._newest = {(src, kind, part): step for src, kind, part, step in content["newest"]}
        self._letters = {
            (src, kind, part): Letter(src, step, tuple(note), payloads[str(index)])
            for index, (src, kind, part, step, note) in enumerate(content["letters"])
        }
        for key, letter in since.items():
            self.put(key, letter)

    def count_anew(self, src: int) -> None:
        """Forget the newest steps of a sender that has rejoined, as its steps may start lower."""
        self._newest = {key: step for key, step in self._newest.items() if key[0] != src}

    def clear(self) -> None:
        """Forget all letters, as they were sent before this process joined again."""
        self._letters.clear()
        self._newest.clear()


def _end(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)
