"""Encrypts with AES-256-GCM, and wraps keys with AES key wrap (RFC 3394). Only this module calls these primitives.

The library is imported on first use, because a mount of a plain volume should start without it.
"""

from __future__ import annotations

import secrets
from typing import Final

KEY_BYTES: Final = 32
WRAPPED_BYTES: Final = KEY_BYTES + 8
TAG_BYTES: Final = 16
_NONCE_BYTES: Final = 12


def new_key() -> bytes:
    return secrets.token_bytes(KEY_BYTES)


def wrap(outer: bytes, key: bytes) -> bytes:
    from cryptography.hazmat.primitives.keywrap import aes_key_wrap

    return aes_key_wrap(outer, key)


def unwrap(outer: bytes, wrapped: bytes) -> bytes | None:
    """Unwrap a key; None if `wrapped` was changed, or made with another key."""
    from cryptography.hazmat.primitives.keywrap import InvalidUnwrap, aes_key_unwrap

    try:
        return aes_key_unwrap(outer, wrapped)
    except InvalidUnwrap:
        return None


class Cipher:
    """Encrypts numbered messages. The number is the nonce, so **a key must never encrypt two messages with the same number**.
    `context` is authenticated with each message. Thread-safe."""

    __slots__ = ("_aead", "_context", "_invalid")

    def __init__(self, key: bytes, context: bytes) -> None:
        from cryptography.exceptions import InvalidTag
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        self._aead = AESGCM(key)
        self._invalid = InvalidTag
        self._context = context

    def encrypt(self, number: int, data: bytes | memoryview) -> bytes:
        """Encrypt data under this number. The result is TAG_BYTES longer."""
        return self._aead.encrypt(number.to_bytes(_NONCE_BYTES, "little"), data, self._context)

    def decrypt(self, number: int, data: bytes | memoryview) -> bytes | None:
        """Decrypt data; None unless this key has encrypted exactly these bytes, with this number and context."""
        try:
            return self._aead.decrypt(number.to_bytes(_NONCE_BYTES, "little"), data, self._context)
        except self._invalid:
            return None

    def encrypt_into(self, number: int, data: bytes | memoryview, target: memoryview) -> None:
        """Like `encrypt`, without the interpreter lock. `target` has the length of the result."""
        self._aead.encrypt_into(number.to_bytes(_NONCE_BYTES, "little"), data, self._context, target)

    def decrypt_into(self, number: int, data: memoryview, target: memoryview) -> bool:
        """Like `decrypt`, without the interpreter lock. Returns False if authentication fails; `target` is then invalid."""
        try:
            self._aead.decrypt_into(number.to_bytes(_NONCE_BYTES, "little"), data, self._context, target)
        except self._invalid:
            return False
        return True
