"""Encrypts one direction of a connection between members, record by record, with AES-256-GCM.

A record's number is its nonce, so a record that is changed, repeated, reordered or left out fails authentication.
"""

from __future__ import annotations

from typing import Final

from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from keelfs.objects.cipher import KEY_BYTES, Cipher

#: The key is replaced after this many records, so one key encrypts at most 16 GiB. RFC 8446, section 5.5, allows about 360 GiB.
_RECORDS_PER_KEY: Final = 1 << 16


class RecordCipher:
    """Encrypts one direction of a connection. Not thread-safe.

    Both ends create a RecordCipher from the same `secret` and `purpose`, which must be unique to a direction and connection.
    The methods match those of Cipher, but number the records automatically.
    """

    __slots__ = ("_cipher", "_key", "_number")

    def __init__(self, secret: bytes, purpose: bytes) -> None:
        self._derive(secret, purpose)

    def encrypt(self, data: bytes) -> bytes:
        number = self._next()
        return self._cipher.encrypt(number, data)

    def decrypt(self, record: memoryview) -> bytes | None:
        number = self._next()
        return self._cipher.decrypt(number, record)

    def encrypt_into(self, data: memoryview, record: memoryview) -> None:
        number = self._next()
        self._cipher.encrypt_into(number, data, record)

    def decrypt_into(self, record: memoryview, data: memoryview) -> bool:
        number = self._next()
        return self._cipher.decrypt_into(number, record, data)

    def _next(self) -> int:
        """Count a record and return its number. This may replace the cipher."""
        if self._number == _RECORDS_PER_KEY:
            self._derive(self._key, b"next key")
        self._number += 1
        return self._number

    def _derive(self, secret: bytes, purpose: bytes) -> None:
        self._key = HKDF(SHA256(), KEY_BYTES, None, purpose).derive(secret)
        self._cipher = Cipher(self._key, b"")
        self._number = 0
