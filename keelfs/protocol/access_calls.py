"""The admin calls that grant and revoke access."""

from __future__ import annotations

import abc
from typing import Any

from keelfs.protos import admin_pb2


class AccessCalls(abc.ABC):
    """A base class of AdminClient. Blocking; errors are raised as ClientError."""

    def add_grant(self, grant_json: str) -> admin_pb2.AddGrantReply:
        return self._call("AddGrant", admin_pb2.AddGrantRequest(grant_json=grant_json))  # type: ignore[no-any-return]

    def revoke_token(self, text: str) -> bool:
        """Revoke a token, and return whether it was already revoked."""
        return bool(self._call("RevokeToken", admin_pb2.RevokeTokenRequest(token=text)).was_revoked)

    def revoke_grant(self, request: admin_pb2.RevokeGrantRequest) -> list[str]:
        """Revoke grants, and return them as JSON."""
        return list(self._call("RevokeGrant", request).grants_json)

    def evict_session(self, volume: str, session: int) -> str:
        """Expire a session, and return its client's name."""
        return str(self._call("EvictSession", admin_pb2.EvictSessionRequest(volume=volume, session=session)).client)

    def dismiss_lost_changes(self, volume: str, session: int) -> str:
        """End the record of a session's lost changes, and return its client's name."""
        return str(self._call("DismissLostChanges", admin_pb2.DismissLostChangesRequest(volume=volume, session=session)).client)

    def missing_copies(self, index: int = 0) -> admin_pb2.MissingCopiesReply:
        """Ask whether the backups and mirrors have all changes up to `index`. 0 means all changes so far."""
        return self._call("MissingCopies", admin_pb2.MissingCopiesRequest(index=index), reads=True)  # type: ignore[no-any-return]

    def release_ballast(self) -> bool:
        """Have the node free its reserved disk space so that it can log a revocation. Return whether its disk was full."""
        return bool(self._call("ReleaseBallast", admin_pb2.ReleaseBallastRequest()).was_full)

    @abc.abstractmethod
    def _call(self, method: str, request: Any, timeout_s: float | None = None, *, reads: bool = False) -> Any: ...
