"""The state of a mount that all routes share (routes.py)."""

from __future__ import annotations

import copy
import os
from collections.abc import Iterable
from typing import Final

from keelfs.base.bounded import BoundedMap
from keelfs.client.operations import (
    Caller,
    Operations,
)
from keelfs.client.statistics.meter import MountTotals
from keelfs.core.snapshots.namespace import is_list, is_live
from keelfs.fuseclient.kernel import codec
from keelfs.fuseclient.kernel.dentries import Dentries, Place, warn_of_limited_lifetime
from keelfs.fuseclient.kernel.nodes import NodeTable
from keelfs.fuseclient.kernel.notify import DeviceChannel, KernelNotifier
from keelfs.fuseclient.kernel.own_cuts import OwnCuts
from keelfs.fuseclient.kernel.programs import Programs
from keelfs.fuseclient.kernel.replies import Replies
from keelfs.fuseclient.kernel.size_resets import SizeResets
from keelfs.fuseclient.kernel.truncations import Truncations
from keelfs.protos.lease_times import CACHED_S

_CALLERS_MAX: Final = 1000


class RouteContext:
    """The parts of a mount that the routes use: its operations, its replies, and the inodes that the kernel references."""

    def __init__(
        self,
        operations: Operations,
        fd: int,
        *,
        suid: bool = False,
        totals: MountTotals | None = None,
        nodes: type[NodeTable] = NodeTable,
    ) -> None:
        """Create the context of a mount. `suid` is whether set-id bits take effect on it."""
        self.operations = operations
        self.root = operations.root
        self.nodes = nodes(operations.root)
        self.dentries = Dentries(self.nodes)
        self.notifier = KernelNotifier(DeviceChannel(fd), self.nodes, self.dentries)
        self.pages = self.notifier.pages
        self.last_pages = self.notifier.last_pages
        self.followed = self.last_pages.files
        self.aliases = self.notifier.files.aliases
        self.gated = self.notifier.gates.closed
        self.suid = suid
        self.caches_listings = False  # set by the driver, if the kernel supports it
        self.keeps_bypassed_pages = False  # the kernel drops no pages for a write with FOPEN_DIRECT_IO; set by the driver
        # The kernel checks changes of inode flags, and says whether a new ACL clears set-group-ID; set by the driver.
        self.checks_flags_and_acls = False
        self.strips_setgid = False  # the kernel decides whether a new file may be set-group-ID; set by the driver
        self.totals = totals or MountTotals()
        self.programs = Programs()
        self.set_id: set[int] = set()  # inodes that were sent with set-id bits
        #: By process ID: a moved directory and its former name, if the process's last lookup could not wait until that name was
        #: dropped.
        self.moved: BoundedMap[int, tuple[int, Place]] = BoundedMap(_CALLERS_MAX)
        self.truncations = Truncations()
        self.cuts = OwnCuts(lambda ino: self.notifier.files.start_barrier(ino) is not None)
        self.resets = SizeResets(self.notifier, operations)
        self.caches_names = self.nodes.is_exact and operations.entry_ttl_s > 0
        self.is_uncacheable = False
        # There are three encoders, which let the kernel cache nothing, only attributes, or both names and attributes.
        self._uncached = self._replies(0, 0)
        self._contended = self._replies(0, operations.attr_ttl_s)
        self._usual = self._replies(operations.entry_ttl_s, operations.attr_ttl_s)

    def _replies(self, entry_ttl_s: float, attr_ttl_s: float) -> Replies:
        """Return an encoder for replies with these cache lifetimes.

        The absence of a name is cached only in a tree that never changes (dentries.py).
        """
        negative_ttl_s = 0 if self.nodes.is_exact else entry_ttl_s
        # A mount of a single snapshot shows the inode numbers of the live tree. Other mounts must not: two versions of a file
        # would have the same device and inode number, and diff and cp would treat them as one file.
        is_one_snapshot = not is_live(self.root) and not is_list(self.root)
        encoder = Replies(
            entry_ttl_s=entry_ttl_s, attr_ttl_s=attr_ttl_s, negative_ttl_s=negative_ttl_s, live_numbers=is_one_snapshot
        )
        encoder.set_id = self.set_id
        if self.nodes.is_exact:
            encoder.on_attr = self.notifier.owners.note_sent
        return encoder

    def checked(self, ino: int, caller: Caller) -> Caller:
        """Return the caller of a change that the kernel has checked against its owner and group of the inode."""
        return caller._replace(checked_owner=self.notifier.owners.of(ino))

    def note_failure(self, ino: int, request: object) -> None:
        """Remember a failed or short direct WRITE. Other requests are ignored.

        The kernel may follow such a write with a truncation, which must be refused (truncations.py).
        """
        if isinstance(request, codec.Write) and request.mode & os.O_DIRECT:
            self.truncations.write_failed(ino, request.fh)

    def limit_name_lifetime(self, circumstance: str, limit_s: float = CACHED_S) -> None:
        """Limit the cache lifetime of names, for a mount that cannot always expire them by notification."""
        if self.caches_names and self._usual.entry_ttl_s > CACHED_S:
            warn_of_limited_lifetime(circumstance, limit_s)
        if self.caches_names and self._usual.entry_ttl_s > limit_s:
            self._usual = self._replies(limit_s, self.operations.attr_ttl_s)

    @property
    def replies(self) -> Replies:
        """The encoder to use now. Its replies are cacheable only if that is safe."""
        # A closed gate holds up path walks at a directory's GETATTR until its outdated names are dropped (gates.py). Cached
        # attributes would let the walks skip that GETATTR, so nothing is cacheable while a gate is closed.
        return self._usual if self.notifier.may_cache and not (self.is_uncacheable or self.gated) else self._uncached

    @property
    def may_have_old_acls(self) -> bool:
        """Whether `KernelNotifier.has_old_acls` can be true for any inode."""
        return self.notifier.has_inherited or (bool(self.notifier.old_acls) and self.operations.acl)

    def replies_about(self, ino: int) -> Replies:
        """Return the encoder for attributes. Each read that reaches a followed file's end must ask (last_pages.py)."""
        return self._uncached if ino in self.followed else self.replies

    def replies_in(self, directory: int) -> Replies:
        """Return the encoder for replies with names in this directory.

        Names are not cacheable in a contended directory, which is one that another mount has recently changed. They are likely
        to change again, and each invalidation would have to wait for the directory's lock (dentries.py).
        """
        usual = self.replies
        return self._contended if usual is self._usual and self.dentries.is_contended(directory) else usual

    def uncacheable(self) -> RouteContext:
        """Return a copy of this context whose replies the kernel does not cache, for an answer that may be out of date."""
        other = copy.copy(self)
        other.is_uncacheable = True
        return other

    def forget(self, pairs: Iterable[tuple[int, int]]) -> None:
        """Subtract the references that the kernel returns as (inode, count) pairs, and forget inodes that have none left."""
        evicted = self.nodes.forget(pairs)
        if evicted:
            if self.set_id:
                self.set_id.difference_update(evicted)
            if self.cuts.files:
                self.cuts.forget(evicted)
            self.resets.forget(evicted)
            self.notifier.forget(evicted)
            self.dentries.note_evicted(len(evicted))
            self.operations.forget(evicted)

    def close(self, ino: int, fh: int) -> None:
        """Release a file handle."""
        self.programs.closed(fh)
        self.operations.locks.release(ino, fh)
        if ino in self.followed and self.operations.io.open_size(ino) is None:  # a READ may have made the driver follow it
            self.last_pages.forget((ino,))
