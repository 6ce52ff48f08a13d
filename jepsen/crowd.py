"""Runs `keelfs` with mounts that act as in a crowd: they keep standby connections, and do not renew idle leases."""

from __future__ import annotations

from jepsen import defects
from keelfs.cli.main import main
from keelfs.client.session import placement


def patch() -> None:
    defects.patch(placement, CROWD=-1)


if __name__ == "__main__":
    patch()
    main()
