"""Begins a connection: both members prove who they are, and agree on its keys (docs/internals/cache-group-protocol.md).

Each side generates an ephemeral X25519 key. The proofs cover both ephemeral keys and the choice of encryption, so an attacker
on the network cannot replace them. `greet` and `admit` raise MemberFailed.
"""

from __future__ import annotations

import hmac
from typing import Final

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from keelfs.client.group.channel import MemberChannel, MemberFailed, MemberUnfit
from keelfs.client.group.membership import GroupMembership
from keelfs.client.group.placement import CacheMember
from keelfs.client.group.records import RecordCipher
from keelfs.protos.group_limits import KEY_BYTES

#: The magic numbers, keyed by whether the member encrypts its connections.
MAGICS: Final = {True: b"KEELGR3E", False: b"KEELGR3P"}
_MAGIC_BYTES: Final = 8
_PROOF_BYTES: Final = 32
_MISMATCH: Final = "only one of the two members has --no-group-encryption; give it to all members or to none"


async def greet(channel: MemberChannel, membership: GroupMembership, member: CacheMember, *, is_encrypted: bool) -> None:
    """Do the handshake on the side that connects."""
    magic, private = MAGICS[is_encrypted], X25519PrivateKey.generate()
    hello = magic + membership.key + private.public_key().public_bytes_raw()
    await channel.write(hello)
    peer_magic = await channel.read(_MAGIC_BYTES)
    if peer_magic != magic:
        raise MemberUnfit(_MISMATCH if peer_magic in MAGICS.values() else "it does not follow the protocol")
    peer_key, peer_proof = await channel.read(KEY_BYTES), await channel.read(_PROOF_BYTES)
    transcript, secret = hello + member.key + peer_key, membership.secret_with(member)
    if secret is None or not hmac.compare_digest(peer_proof, proof(secret, b"server", transcript)):
        raise MemberUnfit("it cannot prove that it is this member")
    if is_encrypted:
        channel.sending, channel.receiving = _derive_ciphers(private, peer_key, transcript)
    await channel.write(proof(secret, b"client", transcript))


async def admit(channel: MemberChannel, membership: GroupMembership, *, is_encrypted: bool) -> CacheMember:
    """Do the handshake on the side that listens. Returns the member at the other end."""
    magic, peer_magic = MAGICS[is_encrypted], await channel.read(_MAGIC_BYTES)
    if peer_magic not in MAGICS.values():
        raise MemberFailed("it does not follow the protocol")
    key, peer_key = await channel.read(KEY_BYTES), await channel.read(KEY_BYTES)
    member = await membership.find(key, channel.silence_s / 2) if peer_magic == magic else None
    if member is None or (secret := membership.secret_with(member)) is None:
        await channel.write(magic)  # lets the peer report the reason to its operator
        raise MemberFailed("it is not a member, or has another choice of encryption")
    private = X25519PrivateKey.generate()
    own_key = private.public_key().public_bytes_raw()
    transcript = magic + key + peer_key + membership.key + own_key
    await channel.write(magic, own_key, proof(secret, b"server", transcript))
    if not hmac.compare_digest(await channel.read(_PROOF_BYTES), proof(secret, b"client", transcript)):
        raise MemberFailed("it cannot prove that it is this member")
    if is_encrypted:
        channel.receiving, channel.sending = _derive_ciphers(private, peer_key, transcript)
    return member


def proof(secret: bytes, role: bytes, transcript: bytes) -> bytes:
    """Return the proof that one side knows the shared secret. `transcript` is the magic number and all four public keys."""
    return hmac.digest(secret, role + transcript, "sha256")


def _derive_ciphers(private: X25519PrivateKey, peer_key: bytes, transcript: bytes) -> tuple[RecordCipher, RecordCipher]:
    """Return the ciphers for the two directions: client to server, and server to client."""
    try:
        secret = private.exchange(X25519PublicKey.from_public_bytes(peer_key))
    except ValueError as error:
        raise MemberUnfit("its key for this connection is not valid") from error
    return RecordCipher(secret, b"client" + transcript), RecordCipher(secret, b"server" + transcript)
