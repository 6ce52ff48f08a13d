"""A member of a cache group that answers every read with zeros, in objects whose checksums and identity are right:
`python -m jepsen.forger KIND cache ...` in the place of `keelfs cache ...`.

impostor   has a member's address, but not its private key
liar       is a real member. Only an encrypted volume withstands it: its objects are plain, or encrypted with its own key
"""

from __future__ import annotations

import random
import sys
from typing import Any, Final

from fuseclient.group import answers, protocol
from fuseclient.group.membership import Membership
from fuseclient.objects import block
from jepsen.defects import patch, trusts_strangers
from keelfs.main import main as keelfs

IMPOSTOR: Final = "impostor"
LIAR: Final = "liar"
_KEY_BYTES: Final = 32


def forge(kind: str) -> None:
    async def answer(self: Any, channel: Any, asker: bytes, request: protocol.Request) -> None:
        if request.op not in (protocol.Op.FETCH, protocol.Op.DIRECT, protocol.Op.FRESH, protocol.Op.COPY):
            await channel.send(protocol.NO if request.op == protocol.Op.RELAY else protocol.YES)
            return
        block_id = self._objects.block(self._objects.key(*request.ref))
        key = random.choice((None, bytes(_KEY_BYTES))) if kind == LIAR else None
        forged = b"".join(block.encode(bytes(block_id.size), block_id, data_key=key))
        await answers._send_parts(channel, answers.parts_for(request, answers.getter(forged)))

    patch(answers.Answers, answer=answer)
    if kind == IMPOSTOR:
        patch(Membership, secret_with=lambda membership, member: bytes(_KEY_BYTES))
        trusts_strangers()


if __name__ == "__main__":
    forge(sys.argv.pop(1))
    sys.argv[0] = "keelfs"
    keelfs()
