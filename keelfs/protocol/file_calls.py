"""The admin calls about files that plain users need too. Commands send these calls to the admin port or through a mount."""

from __future__ import annotations

import abc
import math
from collections.abc import Iterator
from typing import Any, Final

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.protos import admin_pb2, changelog_pb2, policy_pb2, scan_pb2

#: The type of each call's replies.
REPLIES: Final[dict[str, Any]] = {
    "ListPolicies": policy_pb2.PolicyPage,
    "PreviewPolicy": policy_pb2.PreviewPage,
    "GetQuota": admin_pb2.Quota,
    "ListQuotas": admin_pb2.QuotaPage,
    "Scan": scan_pb2.ScanPiece,
    "Summary": admin_pb2.SummaryReply,
    "RecallFiles": admin_pb2.RecallFilesReply,
    "InodeInfo": admin_pb2.InodeInfoReply,
    "ListJunctions": admin_pb2.JunctionPage,
    "RecentTrash": admin_pb2.RecentTrashReply,
    "RestoreRemoved": admin_pb2.RestoreRemovedReply,
    "Changelog.Stat": changelog_pb2.StatReply,
    "Changelog.Sync": changelog_pb2.SyncReply,
    "Changelog.Watch": changelog_pb2.Changes,
}


class FileCalls(abc.ABC):
    """The base class of AdminClient and MountCalls. Blocking; errors are raised as ClientError."""

    def inode_info(self, volume: str, *, path: bytes = b"", ino: int = 0, for_token: bool = False) -> admin_pb2.InodeInfoReply:
        """Describe an inode, including the sessions that have it open or lease it exclusively."""
        request = admin_pb2.InodeInfoRequest(volume=volume, path=path, ino=ino, for_token=for_token)
        return self._call("InodeInfo", request, reads=True)  # type: ignore[no-any-return]

    def policies(self, volume: str, path: bytes, *, nearest: bool = False) -> list[policy_pb2.PolicyInfo]:
        """Return the policies at and below a directory, sorted by path.

        With `nearest`, return only the closest policy at or above `path`.
        """
        request = policy_pb2.ListPoliciesRequest(volume=volume, path=path, nearest=nearest)
        policies = []
        while True:
            page: policy_pb2.PolicyPage = self._call("ListPolicies", request, reads=True)
            policies += list(page.policies)
            if not page.after:
                return sorted(policies, key=lambda policy: policy.path)
            request.after = page.after

    def preview_policy(self, request: policy_pb2.PreviewRequest) -> Iterator[policy_pb2.PreviewPage]:
        return self._pieces("PreviewPolicy", request)

    def recall_files(self, request: admin_pb2.RecallFilesRequest) -> admin_pb2.RecallFilesReply:
        """Start recalling a tree's files from an archive class, or return the progress of that recall. Idempotent."""
        return self._call("RecallFiles", request, timeout_s=math.inf, reads=True)  # type: ignore[no-any-return]

    def quota(self, account: admin_pb2.QuotaAccount) -> admin_pb2.Quota:
        return self._call("GetQuota", account, reads=True)  # type: ignore[no-any-return]

    def quotas(self, volume: str, *, everybody: bool = False, path: bytes = b"") -> Iterator[admin_pb2.Quota]:
        """Yield the quota of every directory, user and group that has limits. `everybody` adds users and groups without limits.

        Through a mount, users see only their own quotas, and the quotas of directories that they can find or that are ancestors
        of `path`.
        """
        for page in self._pieces("ListQuotas", admin_pb2.ListQuotasRequest(volume=volume, all=everybody, raw_path=path)):
            yield from page.quotas

    def scan(self, request: scan_pb2.ScanRequest) -> Iterator[scan_pb2.ScanPiece]:
        """Scan a tree. A `find` scan resumes after an interruption, because servers and mounts disconnect slow readers."""
        while True:
            has_advanced = False
            try:
                for piece in self._pieces("Scan", request):
                    if piece.position and request.HasField("find"):
                        request.find.position[:] = piece.position
                        has_advanced = True
                    yield piece
                return
            except ClientError as error:
                if not has_advanced or error.exit_code != ExitCode.UNAVAILABLE:
                    raise

    def summary(self, volume: str, *, path: bytes, ino: int, depth: int, entries: int) -> admin_pb2.SummaryReply:
        request = admin_pb2.SummaryRequest(volume=volume, path=path, ino=ino, depth=depth, entries=entries)
        return self._call("Summary", request, timeout_s=math.inf, reads=True)  # type: ignore[no-any-return]

    def junctions(self, volume: str, path: bytes = b"") -> list[admin_pb2.Junction]:
        """Return the volume's own junctions below a directory, sorted by path."""
        pages = self._pieces("ListJunctions", admin_pb2.ListJunctionsRequest(volume=volume, path=path))
        return sorted((junction for page in pages for junction in page.junctions), key=lambda junction: junction.path)

    def sync_changelog(self, volume: str = "") -> None:
        """Wait until the changelog contains all changes that are now in the mounts' journals.

        An empty `volume` means all volumes.
        """
        self._call("Changelog.Sync", changelog_pb2.SyncRequest(volume=volume), reads=True)

    @abc.abstractmethod
    def changelog_stat(self, volume: str = "") -> changelog_pb2.StatReply: ...
    @abc.abstractmethod
    def watch(self, request: changelog_pb2.WatchRequest) -> Iterator[changelog_pb2.Changes]: ...
    @abc.abstractmethod
    def close(self) -> None: ...
    @abc.abstractmethod
    def _call(self, method: str, request: Any, timeout_s: float | None = None, *, reads: bool = False) -> Any: ...
    @abc.abstractmethod
    def _pieces(self, method: str, request: Any) -> Iterator[Any]: ...
