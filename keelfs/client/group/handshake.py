"""Begins a connection: both members prove who they are, and agree on its keys (docs/internals/cache-group-protocol.md).

Each side makes an X25519 key for this connection alone. The proofs cover both of these and the choice of encryption, so nobody
on the path can replace them. Both functions raise MemberFailed.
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

#: By whether the member encrypts.
MAGICS: Final = {True: b"KEELGR3E", False: b"KEELGR3P"}
_MAGIC_BYTES: Final = 8
_PROOF_BYTES: Final = 32
_MISMATCH: Final = "only one of the two members has --no-group-encryption; give it to all members or to none"


async def greet(channel: MemberChannel, membership: GroupMembership, member: CacheMember, *, is_encrypted: bool) -> None:
    """Do the handshake on the side that connects."""
    magic, private = MAGICS[is_encrypted], X25519PrivateKey.generate()
    hello = magic + membership.key + private.public_key().public_bytes_raw()
    await channel.write(hello)
    its_magic = await channel.read(_MAGIC_BYTES)
    if its_magic != magic:
        raise MemberUnfit(_MISMATCH if its_magic in MAGICS.values() else "it does not follow the protocol")
    its_key, its_proof = await channel.read(KEY_BYTES), await channel.read(_PROOF_BYTES)
    said, secret = hello + member.key + its_key, membership.secret_with(member)
    if secret is None or not hmac.compare_digest(its_proof, proof(secret, b"server", said)):
        raise MemberUnfit("it cannot prove that it is this member")
    if is_encrypted:
        channel.sending, channel.receiving = _directions(private, its_key, said)
    await channel.write(proof(secret, b"client", said))


async def admit(channel: MemberChannel, membership: GroupMembership, *, is_encrypted: bool) -> CacheMember:
    """Do the handshake on the side that listens. Returns the member at the other end."""
    magic, its_magic = MAGICS[is_encrypted], await channel.read(_MAGIC_BYTES)
    if its_magic not in MAGICS.values():
        raise MemberFailed("it does not follow the protocol")
    key, its_key = await channel.read(KEY_BYTES), await channel.read(KEY_BYTES)
    member = await membership.find(key, channel.silence_s / 2) if its_magic == magic else None
    if member is None or (secret := membership.secret_with(member)) is None:
        await channel.write(magic)  # so that it can tell its operator why
        raise MemberFailed("it is not a member, or has another choice of encryption")
    private = X25519PrivateKey.generate()
    own_key = private.public_key().public_bytes_raw()
    said = magic + key + its_key + membership.key + own_key
    await channel.write(magic, own_key, proof(secret, b"server", said))
    if not hmac.compare_digest(await channel.read(_PROOF_BYTES), proof(secret, b"client", said)):
        raise MemberFailed("it cannot prove that it is this member")
    if is_encrypted:
        channel.receiving, channel.sending = _directions(private, its_key, said)
    return member


def proof(secret: bytes, role: bytes, said: bytes) -> bytes:
    """The proof that one side knows the members' secret. `said`: the magic number, and all four public keys."""
    return hmac.digest(secret, role + said, "sha256")


def _directions(private: X25519PrivateKey, its_key: bytes, said: bytes) -> tuple[RecordCipher, RecordCipher]:
    """The ciphers for the records from the side that connects, and for those to it."""
    try:
        secret = private.exchange(X25519PublicKey.from_public_bytes(its_key))
    except ValueError as error:
        raise MemberUnfit("its key for this connection is not valid") from error
    return RecordCipher(secret, b"client" + said), RecordCipher(secret, b"server" + said)
