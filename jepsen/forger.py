"""A malicious member of a cache group. It answers every read with zeros, in objects with valid checksums and identity.

Run `python -m jepsen.forger KIND cache ...` instead of `keelfs client cache ...`. The kinds are:

- impostor: has a member's address, but not its private key.
- liar: a real member. Its objects are plain or encrypted with its own key, and come with matching hashes.
- trickler: a real member that sends ten bytes a second.
"""

from __future__ import annotations

import asyncio
import random
import sys
from typing import Any, Final

from jepsen.defects import patch, trusts_strangers
from keelfs.cli.main import main as keelfs
from keelfs.client.group import answers, protocol
from keelfs.client.group.membership import GroupMembership
from keelfs.objects import block

IMPOSTOR: Final = "impostor"
LIAR: Final = "liar"
TRICKLER: Final = "trickler"
_KEY_BYTES: Final = 32
_ENCRYPTED_FRACTION: Final = 0.1  # of a liar's answers


def forge(kind: str) -> None:
    async def answer(self: Any, channel: Any, asker: bytes, request: protocol.BlockRequest) -> None:
        if request.op not in (
            protocol.MemberOp.FETCH,
            protocol.MemberOp.DIRECT,
            protocol.MemberOp.FRESH,
            protocol.MemberOp.COPY,
        ):
            await channel.send(protocol.NO if request.op == protocol.MemberOp.RELAY else protocol.YES)
            return
        while kind == TRICKLER:  # until the reader closes the connection
            await protocol.send_part(channel, request.answer_bytes_max, b"\0")
            await asyncio.sleep(0.1)
        block_id = self._holdings._objects.block(self._holdings._objects.key(*request.ref))
        key = bytes(_KEY_BYTES) if kind == LIAR and random.random() < _ENCRYPTED_FRACTION else None
        data = block.encode(bytes(block_id.size), block_id, data_key=key)
        forged = b"".join([data, block.prove(data, block_id).hashes])
        await protocol.send_data(channel, protocol.parts_for(request, protocol.getter(forged)))

    patch(answers.Responder, answer=answer)
    if kind == IMPOSTOR:
        patch(GroupMembership, secret_with=lambda membership, member: bytes(_KEY_BYTES))
        trusts_strangers()


if __name__ == "__main__":
    forge(sys.argv.pop(1))
    sys.argv[0] = "keelfs"
    keelfs()
