"""`keelfs`, with mounts that act as if the cluster had thousands: at a proxy, their leases rest while nothing is open."""

from __future__ import annotations

from jepsen.defects import patch
from keelfs.cli.main import main
from keelfs.client.session import placement

if __name__ == "__main__":
    patch(placement, CROWD=-1)
    main()
