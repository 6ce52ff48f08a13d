"""Decides whether an existing directory may get the contents of a removed one. A later tenant may have the same path."""

from __future__ import annotations

from functools import cached_property
from typing import Final

from keelfs.core import keys
from keelfs.core.access import grant_table
from keelfs.core.entry import Cred
from keelfs.core.inode.inode_flags import JUNCTION, TENANT, TRASH
from keelfs.core.inode.permission import EXEC, READ, WRITE, allowed
from keelfs.core.model import Inode
from keelfs.core.snapshots.namespace import WithSnapshots
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.access import directories
from keelfs.metaserver.access.trash_rights import TrashRights
from keelfs.metaserver.activity import claims

_NOBODY: Final = 0xFFFFFFFF  # no user has this number


class Merges:
    """Answers for one restore."""

    def __init__(self, txn: ReadTxn, rights: TrashRights) -> None:
        self._txn = txn
        self._rights = rights

    def is_possible(self, removed: Inode, present: Inode) -> bool:
        if not (removed.is_dir and present.is_dir) or present.flags & (TRASH | JUNCTION):
            return False
        return self._rights.permits(present, EXEC) and not self.is_foreign(removed, present)

    def is_foreign(self, removed: Inode, present: Inode) -> bool:
        """Whether the two may be different parties': one of them is or was a tenant's, or they have other owners."""
        if not (removed.is_dir and present.is_dir):
            return False
        return self.is_tenants(removed) or self.is_tenants(present) or self._is_of_stranger(removed, present)

    def is_tenants(self, directory: Inode) -> bool:
        """A grant or a claim that nobody has used yet has not marked its directory."""
        is_claim = self._txn.get(keys.xattr(directory.ino, claims.MARK)) is not None
        return bool(directory.flags & TENANT) or is_claim or directory.ino in self._granted

    def _is_of_stranger(self, removed: Inode, present: Inode) -> bool:
        """Whether root would give files to an owner or a group that had no part in them. Others could move them there too."""
        is_same = present.uid == removed.uid if present.uid else present.gid in (0, removed.gid)
        if is_same or self._rights.cred.uid:
            return False
        return not allowed(self._txn, removed, READ | WRITE | EXEC, Cred(present.uid or _NOBODY, present.gid))

    @cached_property
    def _granted(self) -> set[int]:
        view = WithSnapshots(self._txn)
        grants = (grant for grant in grant_table.all_grants(self._txn) if directories.has_directory(grant) and grant.path)
        return {found.directory.ino for grant in grants if (found := directories.find(view, grant)) is not None}
