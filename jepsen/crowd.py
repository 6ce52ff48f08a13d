"""`keelfs`, with mounts that act as if the cluster had thousands: they keep standby connections, and idle leases rest."""

from __future__ import annotations

from jepsen import defects
from keelfs.cli.main import main
from keelfs.client.session import placement


def patch() -> None:
    defects.patch(placement, CROWD=-1)


if __name__ == "__main__":
    patch()
    main()
