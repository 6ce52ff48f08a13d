"""Simulates token revocations that fail because the log is full.

Call `prepare` before the servers start. They log all other operations as usual.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Any, Final

from jepsen import defects
from tests.kit.real.cluster import Cluster
from tests.kit.real.zygote import INHERITED_PATCH

_FLAG: Final = "KEELFS_TEST_LOG_IS_FULL"


def prepare(cluster: Cluster) -> None:
    """Patch the servers before they start."""
    for server in cluster.nodes.values():
        server.env[INHERITED_PATCH] = f"{server.env.get(INHERITED_PATCH, '')} {__name__}"
        server.env[_FLAG] = str(_flag(cluster))


def _flag(cluster: Cluster) -> Path:
    return cluster.home / "log-is-full"


class SuspendedTokens:
    """Suspends two new tokens for a URL. It then revokes one of them again, as the error advises."""

    def __init__(self, cluster: Cluster, url: str) -> None:
        self._cluster, self._url = cluster, url
        self._files = {name: cluster.home / f"{name}.token" for name in ("unsaved", "saved")}
        _flag(cluster).touch()
        for file in self._files.values():
            cluster.keelfs("token", "create", url, "--ttl", "90d", "--out", file)  # a test may have skipped weeks
            assert "could not be saved" in cluster.keelfs("token", "revoke", file, cluster.address, check=False).stderr
        _flag(cluster).unlink()
        cluster.keelfs("token", "revoke", self._files["saved"], cluster.address)

    def refused(self) -> set[str]:
        """Return the tokens ("unsaved", "saved") that the cluster refuses as revoked. Asserts that the others work."""
        revoked = set()
        for name, file in self._files.items():
            process = self._cluster.keelfs("trash", "list", self._url, "--token-file", file, check=False)
            if process.returncode:
                assert "was revoked" in process.stderr, process.stderr
                revoked.add(name)
        return revoked


def patch() -> None:
    from keelfs.core.entry import Result, RevokeToken
    from keelfs.metaserver.replica.writes import Writes

    original = Writes.submit

    def submit(writes: Writes, item: Any, request: bytes | None, done: Any, *args: Any, **kwargs: Any) -> None:
        if isinstance(item.op, RevokeToken) and os.path.exists(os.environ[_FLAG]):
            done(Result(errno.ENOSPC, "no space for the log"))
        else:
            original(writes, item, request, done, *args, **kwargs)

    defects.patch(Writes, submit=submit)
