"""The format of encrypted inline data: the small files that an encrypted volume spills into its metadata. No I/O.

    ciphertext   as long as the payload, so an extent's offsets are those of the payload
    tag          16 bytes, of AES-256-GCM
    salt         16 random bytes. The key is the HMAC-SHA-256 of these last three fields under a data key
    key id       8 bytes, of that data key
    magic        8 bytes

Unlike a block, the data names its own key and is not bound to its slice, because the servers renumber inline slices. Data
without the magic number is plain: it is older than the volume's encryption.
"""

from __future__ import annotations

import hmac
import secrets
import struct
from typing import Final

from keelfs.objects.cipher import TAG_BYTES, Cipher

_FOOTER: Final = struct.Struct("<16s8s8s")
_MAGIC: Final = b"\xffKEELIN\x01"
EXTRA_BYTES: Final = TAG_BYTES + _FOOTER.size


def encrypt(payload: bytes, key_id: str, data_key: bytes) -> bytes:
    """Encrypt inline data. The result is EXTRA_BYTES longer."""
    footer = _FOOTER.pack(secrets.token_bytes(16), bytes.fromhex(key_id), _MAGIC)
    return _cipher(footer, data_key).encrypt(0, payload) + footer


def key_id_of(stored: bytes) -> str:
    """The ID of the key that has encrypted inline data; empty if it is plain."""
    if len(stored) <= EXTRA_BYTES or not stored.endswith(_MAGIC):
        return ""
    return bytes(_FOOTER.unpack(stored[-_FOOTER.size :])[1]).hex()


def decrypt(stored: bytes, data_key: bytes) -> bytes | None:
    """Decrypt inline data; None if it was changed."""
    return _cipher(stored[-_FOOTER.size :], data_key).decrypt(0, memoryview(stored)[: -_FOOTER.size])


def _cipher(footer: bytes, data_key: bytes) -> Cipher:
    """Return the cipher for a footer.

    The cipher's key is derived from the footer. Wrapping a random key, as blocks do, would be too slow for so little data.
    """
    return Cipher(hmac.digest(data_key, footer, "sha256"), b"")
