"""What a caller with mount grants may see and change in admin calls, including those of sessions (session_calls.py).

A path is compared with the grants before it is looked up, and an inode outside them is reported as missing. So no answer
reveals what exists outside (invariant A2).
"""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Callable
from dataclasses import dataclass, replace

from keelfs.base.printable import quoted
from keelfs.core import footprint, reads
from keelfs.core.access.grant import ALL_VOLUMES, Grant, Mode, components
from keelfs.core.context import gone
from keelfs.core.entry import QUOTA_DIRECTORY, QUOTA_GROUP, QUOTA_USER, Cred
from keelfs.core.errors import FsError
from keelfs.core.inode.permission import EXEC, READ
from keelfs.core.model import Inode
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.access.caller import RemoteCaller
from keelfs.metaserver.access.policy import Denied, covering_grant
from keelfs.metaserver.access.subtree import Subtree
from keelfs.metaserver.changelog.paths import Trail
from keelfs.metaserver.replica.quota_accounts import OwnedAccount
from keelfs.protocol import wire
from keelfs.protos import admin_pb2


@dataclass(frozen=True, slots=True)
class GrantScope:
    """A mount grant and its directory in one volume. `named` is a path that the caller gave, and so already knows."""

    txn: ReadTxn
    grant: Grant
    volume: str
    subtree: Subtree
    is_session: bool = False  # the call came through a session or with a token, perhaps for a plain user (see Tenant)
    named: bytes = b""
    has_volume: bool = False  # the caller is, or is a user of, a mount whose grant is for the whole volume

    @property
    def limits_users(self) -> bool:
        """Whether permissions can hide a part of the directory."""
        return bool(self.grant.users) and 0 not in self.grant.users

    def can_list_path(self, path: bytes) -> bool:
        """Whether the grant's users could find this path by listing directories."""
        if not self.grant.covers(self.volume, path):
            return False
        inode = reads.getattr(self.txn, self.subtree.top)
        names, known_names = self.names_below(path), self.names_below(self.named)
        for depth, name in enumerate(names, 1):
            if not self.subtree.permits(inode, EXEC if names[:depth] == known_names[:depth] else READ | EXEC):
                return False
            try:
                inode = reads.lookup(self.txn, inode.ino, name)
            except FsError:
                return False
            if self.subtree.hides(inode):
                return False
        return True

    def shows_usage(self, inode: Inode) -> bool:
        """Whether the grant's users may learn an inode's usage. For a directory they must be able to list it, as for du(1)."""
        return (not inode.is_dir or self.subtree.permits(inode, READ | EXEC)) and not self.subtree.hides(inode)

    def require_usage_shown(self, inode: Inode) -> None:
        if not self.shows_usage(inode):
            raise Denied("you may not list this directory, so its usage is hidden; check its mode and owner")

    def is_own(self, identity: str) -> bool:
        """Whether `identity` belongs to the caller or to one of the caller's tokens.

        This is always false for a call through a session or with a token, because several users may share its identity.
        """
        return not self.is_session and RemoteCaller(identity).name == self.grant.name

    def knows_machine(self, identity: str) -> bool:
        """Whether the caller may learn the host name of a mount with this identity. Tenants of directories are kept apart."""
        return self.has_volume or RemoteCaller(identity).name == self.grant.name

    def along_named(self) -> list[int]:
        """Return the inodes along the path `named`, from the grant's directory on, as far as it exists for the caller."""
        inodes: list[int] = [self.subtree.top]
        with contextlib.suppress(FsError):
            for name in self.names_below(self.named):
                if self.subtree.hides(inode := reads.lookup(self.txn, inodes[-1], name)):
                    break
                inodes.append(inode.ino)
        return inodes

    def shows(self, trail: Trail) -> bool:
        """Whether a path in the changelog was inside the grant at the time of the change."""
        if self.subtree.top not in trail.through:
            return False
        if trail.path:
            return self.grant.covers(self.volume, trail.path)
        top = _top(self.txn, self.volume, self.grant)
        return top is not None and top.ino == self.subtree.top

    def resolve(self, path: bytes) -> Inode:
        """The inode at a path that the grant covers. Raises FsError, Denied."""
        inode = reads.getattr(self.txn, self.subtree.top)
        names = components(path)
        skipped = len(components(self.grant.path))
        reads.require_same_volume(self.txn, inode, names, skipped)
        for depth in range(skipped + 1, len(names) + 1):
            if inode.is_dir and not self.subtree.may_enter(inode.ino):
                raise Denied("the grant's users may not search a directory of this path; check its mode and owner")
            inode = reads.require_same_volume(self.txn, reads.lookup_in_path(self.txn, inode.ino, names, depth), names, depth)
            if self.subtree.hides(inode):
                raise reads.missing_path(names[:depth])
        return inode

    def names_below(self, path: bytes) -> list[bytes]:
        return components(path)[len(components(self.grant.path)) :]


@dataclass(frozen=True, slots=True)
class Tenant:
    """A caller and its mount grants. Every method may raise Denied or FsError.

    A call through a session must name files by their paths. It may come from a plain user, who could otherwise reach files by
    guessing inode numbers.
    """

    txn: ReadTxn
    name: str
    grants: tuple[Grant, ...]
    session_top: int = 0  # if the caller is a session: the inode of its grant's directory
    sees_owners: bool = False  # whether the caller may see the quota accounts of its grants' users and groups
    # For a caller with a token, the grants before the token narrowed them to `grants`. Empty without a token.
    wider: tuple[Grant, ...] = ()

    @property
    def is_session(self) -> bool:
        """Whether the restrictions of sessions apply. They also apply to tokens, which must reveal no more than on a mount."""
        return bool(self.session_top or self.wider)

    def scopes(self, volume: str) -> list[GrantScope]:
        """Return a scope for each grant whose directory exists in the volume, the longest path first.

        The scopes are valid only until the state changes.
        """
        grants = self._restricted_to(f"for volume {volume[:80]!r}", lambda grant: grant.volume in (volume, ALL_VOLUMES)).grants
        tops = {grant: _top(self.txn, volume, grant) for grant in grants}
        scopes = [
            GrantScope(self.txn, grant, volume, Subtree(self.txn, grant, top), self.is_session)
            for grant, top in tops.items()
            if top is not None and self.session_top in (0, top.ino) and self._is_within_reach(volume, grant, top)
        ]
        return sorted(scopes, key=lambda scope: (-len(scope.grant.path), scope.grant.volume != volume))

    def _is_within_reach(self, volume: str, grant: Grant, top: Inode) -> bool:
        """Whether a token's directory `top` is reachable under the wider grant that the token narrows. True without a token.

        Otherwise a token could bypass a directory that the grant's users may not search (see `Permits.outer_grants`).
        """
        if not self.wider:
            return True
        if (outer := covering_grant(self.wider, volume, grant.path)) is None:
            return False
        outer_top = _top(self.txn, volume, outer)
        return outer_top is not None and Subtree(self.txn, outer, outer_top).contains(top)

    def find(self, volume: str, path: bytes, ino: int = 0) -> tuple[Inode, GrantScope]:
        """Find an inode by number, or by path if `ino` is 0, and return it with the scope that covers it."""
        if len(path) > wire.PATH_BYTES_MAX:
            raise FsError(errno.ENAMETOOLONG, f"the path is longer than {wire.PATH_BYTES_MAX} bytes")
        if ino:
            inode = None if self.session_top else footprint.find(self.txn, ino)
            for scope in self.scopes(volume):
                if inode is not None and scope.subtree.contains(inode):
                    return inode, scope
            raise gone(ino)
        scope = self.scope_of(volume, path)
        return scope.resolve(path), scope

    def scope_of(self, volume: str, path: bytes) -> GrantScope:
        """Return the scope that covers a path, which need not exist."""
        for scope in self._restricted_to("for this path", lambda grant: grant.covers(volume, path)).scopes(volume):
            return replace(scope, named=path, has_volume=self.sees_owners or not scope.grant.path)
        raise FsError(errno.ENOENT, "the grant's directory does not exist")

    def account(self, account: admin_pb2.QuotaAccount, path: bytes, *, changes: bool) -> int:
        """Check a request about an account. Returns its number: an inode, a uid or a gid."""
        if changes and self.wider:
            raise Denied("a token cannot change quotas; use a certificate whose grant has --quotas")
        if account.kind != QUOTA_DIRECTORY:
            is_whole = any(scope.subtree.is_whole for scope in self.scopes(account.volume))
            if changes or not (is_whole or (account.kind, account.number) in self.owners(account.volume)):
                raise Denied("you have no access to this quota, which applies to the whole volume; ask an administrator")
            return account.number
        inode, scope = self.find(account.volume, path, account.number)
        if scope.is_session:
            scope.require_usage_shown(inode)
        if changes and not any(
            candidate.grant.quotas and candidate.grant.mode is Mode.READ_WRITE and candidate.subtree.may_enter(inode.parent)
            for candidate in self.scopes(account.volume)
        ):
            raise Denied(f"{self.name} needs a read-write grant with --quotas for a directory above this one")
        return inode.ino

    def owners(self, volume: str) -> list[tuple[int, int]]:
        """Return the (kind, number) of the tenant's own user and group accounts, if it is limited to seeing these."""
        grants = [
            scope.grant for scope in self.scopes(volume) if scope.limits_users and (self.sees_owners or not scope.grant.path)
        ]
        users = {(QUOTA_USER, uid) for grant in grants for uid in grant.users}
        return sorted(users | {(QUOTA_GROUP, gid) for grant in grants for gid in grant.groups})

    def accounts(self, volume: str, accounts: list[OwnedAccount]) -> list[OwnedAccount]:
        """Return those of `accounts` that this tenant may see when it lists quotas."""
        subtrees = [scope.subtree for scope in self.scopes(volume)]
        if any(subtree.is_whole for subtree in subtrees):
            return accounts
        directories = [account for account in accounts if account.kind == QUOTA_DIRECTORY]
        return [account for account in directories if any(subtree.may_enter(account.number) for subtree in subtrees)]

    def remover(self, request: admin_pb2.RemoveTreeRequest, claimed: Cred) -> Cred:
        """Check a request to remove a tree, and return the credentials with which it is removed."""
        volume, parent_path = request.volume, request.path.strip(b"/").rpartition(b"/")[0]
        writer = self._restricted_to(
            "to remove this path", lambda grant: grant.mode is Mode.READ_WRITE and grant.covers(volume, parent_path)
        )
        grant = writer.find(volume, request.path)[1].grant
        if request.skip_trash and grant.path:
            raise Denied("only a grant for the whole volume may bypass the trash; leave out --skip-trash")
        if not grant.users:
            return claimed
        if not grant.squash and request.uid not in grant.users:
            raise Denied(f"the grant does not allow changes as uid {request.uid}")
        return Cred(grant.users[0] if grant.squash else request.uid, grant.groups[0], grant.groups)

    def _restricted_to(self, purpose: str, matches: Callable[[Grant], bool]) -> Tenant:
        matching = tuple(filter(matches, self.grants))
        if not matching and self.is_session:  # `keelfs grant show` would not show what limits a token or a mount
            raise Denied(f"{'this token' if self.wider else self.name} has no grant {purpose}; name a path in its directory")
        if not matching:
            raise Denied(f"{self.name} has no grant {purpose}; `keelfs grant show {quoted(self.name)}` lists its grants")
        return replace(self, grants=matching)


def _top(txn: ReadTxn, volume: str, grant: Grant) -> Inode | None:
    try:
        top = reads.resolve(txn, reads.volume_by_name(txn, volume).root, grant.path)
    except FsError:
        return None
    return top if top.is_dir else None
