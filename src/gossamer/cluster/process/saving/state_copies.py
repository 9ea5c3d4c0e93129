"""A restarted site's checkpoint may be old or lost, and its loader would then repeat data.

So after each round the worker copies the small objects in `gm.join(state=...)`, such as a loader's
state, and a site that rejoins loads that copy if it is newer than its checkpoint. The copies go to
the coordinator, where they outlast the site's disk. A loader's state may hold examples, so they are
*sealed*: only the holder of the site's private key can read them. With own data they stay in the
site's folder.
"""

import asyncio
import os
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from gossamer.cluster.checkpoints.state_copies import StateCopies
from gossamer.cluster.checkpoints.user_state import RankStates, is_small, small_copy
from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.job import StatefulEngine, StepEngine
from gossamer.cluster.net.certs import Credentials
from gossamer.notices import notify
from gossamer.runtime.membership.protocol import View

_HEADER = b"gossamer sealed 1\n"  # with the layout's version; a nonce and the ciphertext follow
_NONCE_BYTES = 12


def sealed(content: bytes, credentials: Credentials | None) -> bytes:
    """Return `content` encrypted; as it is without credentials, where all are one user."""
    if credentials is None:
        return content
    nonce = os.urandom(_NONCE_BYTES)
    return _HEADER + nonce + _cipher(credentials).encrypt(nonce, content, _HEADER)


def opened(stored: bytes, credentials: Credentials | None) -> bytes | None:
    """Return the content of a result of `sealed`; None if another key has sealed it."""
    if not stored.startswith(_HEADER):
        return stored
    if credentials is None:
        return None
    start = len(_HEADER) + _NONCE_BYTES
    try:
        return _cipher(credentials).decrypt(stored[len(_HEADER) : start], stored[start:], _HEADER)
    except InvalidTag, ValueError:  # the latter for a part of a nonce
        return None


def _cipher(credentials: Credentials) -> AESGCM:
    return AESGCM(HKDF(hashes.SHA256(), 32, salt=None, info=_HEADER).derive(credentials.key))


class CopyStore(Protocol):
    """The place where a site's copies are kept."""

    async def keep(self, round_index: int, content: bytes) -> None:
        """Store the copy of a round, if that is possible now."""

    async def find(self, round_index: int, after: int) -> bytes:
        """Return the copy for a site that joins at a round; empty unless it is after `after`."""


class CopiesAtCoordinator:
    """A site's copies at the coordinator."""

    def __init__(self, client: Client, credentials: Credentials | None) -> None:
        self._client = client
        self._credentials = credentials

    async def keep(self, round_index: int, content: bytes) -> None:
        """Send the copy of a round, unless the coordinator is away."""
        if self._client.connected:
            await self._client.copy_state(round_index, sealed(content, self._credentials))

    async def find(self, round_index: int, after: int) -> bytes:
        """Ask for the copy for a site that joins at a round; empty unless it is after `after`."""
        content = opened(await self._client.copy_state(round_index, after=after), self._credentials)
        if content is None:
            text = "the coordinator's copy of `state=` is not used, as this site has a new key"
            notify("state_not_restored", text)
        return content or b""


class CopiesAtSite:
    """A site's copies in its own folder; without a folder there are none."""

    def __init__(self, folder: Path | None, view: View, generation: int) -> None:
        self._copies = None if folder is None else StateCopies.at_site(folder, view, generation)
        self._has_syncers = any(peer.role == "syncer" for peer in view.peers)

    async def keep(self, round_index: int, content: bytes) -> None:
        """Write the copy of a round."""
        if self._copies is not None:
            await asyncio.to_thread(self._copies.keep, round_index, content)

    async def find(self, round_index: int, after: int) -> bytes:
        """Read the copy for a site that joins at a round; empty unless it is after `after`."""
        if self._copies is None:
            return b""
        until = None if self._has_syncers else round_index  # a learner's donor may be behind it
        return await asyncio.to_thread(self._copies.find, until, after)


class StateCopySender:
    """Backs up the small objects of a user's `gm.join(state=...)`.

    Only the latest copy is stored, in the background.
    """

    def __init__(self, engine: StepEngine, store: Callable[[], CopyStore]) -> None:
        self._engine = engine
        self._store = store
        self._unsent: tuple[int, bytes] | None = None  # (round, copy)
        self._sending: asyncio.Task[None] | None = None
        self.is_small = True  # the objects were cheap to capture last time

    def take(self, completed: int) -> RankStates:
        """Capture and return the user's `state=` objects after `completed` rounds.

        A copy of the small ones is kept for `start_sending`.
        """
        states: RankStates = {}
        if isinstance(self._engine, StatefulEngine):
            states = self._engine.take_user_state()
        if copy := small_copy(states):
            self._unsent = completed, copy
        self.is_small = bool(copy) and is_small(states)
        return states

    def start_sending(self) -> asyncio.Task[None]:
        """Start storing the latest copy of the user's state; return the task."""
        if self._sending is None or self._sending.done():
            self._sending = asyncio.create_task(self._send())
        return self._sending

    async def _send(self) -> None:
        while self._unsent is not None:
            copy, self._unsent = self._unsent, None
            await self._store().keep(*copy)
