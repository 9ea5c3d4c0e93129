"""Data that a process leaves with others, and that only the holder of its private key can read."""

import os

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from gossamer.cluster.net.certs import Credentials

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
