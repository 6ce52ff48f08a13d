"""How a server says that another Raft group has to answer (docs/internals/groups.md)."""

from __future__ import annotations

from typing import Final

#: Of an End frame, and of a refused call.
REASON: Final = "elsewhere"
#: Trailers of a refused call: the group's number, and its admin addresses, comma-separated.
GROUP_KEY: Final = "keelfs-group"
ADDRESSES_KEY: Final = "keelfs-group-addresses"
