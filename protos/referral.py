"""How a server says that another Raft group has to answer (docs/internals/groups.md)."""

from __future__ import annotations

from typing import Final

#: Of each group on a node: clients, administration, other nodes. The next group's follow them.
PORTS: Final = 3
#: The differences between the ports of any two of a node's 64 groups.
PORT_SHIFTS: Final = range(-63 * PORTS, 64 * PORTS, PORTS)
#: Of an End frame, and of a refused call.
REASON: Final = "elsewhere"
#: Trailers of a refused call: the group's number, and its admin addresses, comma-separated.
GROUP_KEY: Final = "keelfs-group"
ADDRESSES_KEY: Final = "keelfs-group-addresses"
#: In a call's metadata: the caller cannot reach the leader, so the node passes the call on (metaserver/admin/relay.py).
RELAY: Final = ("keelfs-relay", "1")
#: The caller follows referrals and finds the leader itself. With neither value, a node relays the public calls.
NO_RELAY: Final = (RELAY[0], "0")
#: For so long, a caller keeps using that node before it tries the leader again.
RELAY_S: Final = 60.0
