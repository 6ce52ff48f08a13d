"""Defects that a run must find, planted as the `patch` of a Process (tests/kit/real/cluster.py).

Jepsen's defects can be planted too. A defect affects only the programs that the test starts itself: the servers of the first
Raft group, and the mounts without takeover.
"""

from __future__ import annotations

import os
from types import SimpleNamespace
from typing import Any, Final

from jepsen import defects
from jepsen.defects import MOUNT, SERVER
from tests.kit.real.cluster import Cluster

_NAME: Final = "SYSTEM_TEST_DEFECT"


def frees_what_snapshots_keep() -> None:
    """A snapshot does not count as a user of its data, so the objects that only it needs are deleted."""
    from keelfs.core.snapshots.preserving import Preserver

    defects.patch(Preserver, _own_slices=lambda preserver, chunk: None)


def moves_lose_times() -> None:
    """A move to another Raft group sets each file's mtime to its ctime, which fsck cannot detect."""
    from keelfs.core import codec, keys
    from keelfs.core.cluster import move_keys

    original = move_keys.changes

    def changes(*arguments: Any) -> Any:
        for key, value in original(*arguments):
            if key[:1] == keys.INODE and value is not None:
                inode = codec.decode_inode(keys.number_at(key), value)
                yield key, codec.encode_inode(inode._replace(mtime_ns=inode.ctime_ns))
            else:
                yield key, value

    defects.patch(move_keys, changes=changes)


def misses_writes() -> None:
    """A mount ignores the invalidations that other mounts' writes cause, and applies all others."""
    from keelfs.client.files.metadata_cache import MetadataCache

    original = MetadataCache._changed

    defects.patch(MetadataCache, _changed=lambda cache, ino, data: data or original(cache, ino, data))


def forgets_lost_backups() -> None:
    """After the state has gone back in time, `gc` and the delete queue ignore the backups that only the store lists."""
    from keelfs.metaserver.backup.volume_backups import VolumeBackups

    defects.patch(VolumeBackups, kept_below=lambda backups, number: 0)


def ignores_clock_jumps() -> None:
    """Policies measure ages by the time of day alone."""
    from keelfs.core.lifecycle.clock import Cutoffs

    defects.patch(Cutoffs, before=lambda cutoffs, age_ns: cutoffs.wall_ns - age_ns)


def ignores_reads() -> None:
    """Rules with `unused=` ignore reads, and treat a file's last change as its last use."""
    from keelfs.core.lifecycle.uses import UseMap

    defects.patch(UseMap, read_ns=lambda uses, ino: 0)


def keeps_one_more() -> None:
    """Rules with `keep=N` keep N + 1 entries."""
    from keelfs.core.lifecycle import series

    original = series._Newest

    defects.patch(series, _Newest=lambda keep: original(keep + 1))


def resumes_late() -> None:
    """A reader that has stopped within an entry continues with the next entry."""
    from keelfs.metaserver.changelog import places

    original = places.locate

    defects.patch(places, locate=lambda log, cursor: original(log, cursor if cursor.record else cursor._replace(item=0)))


def resumes_in_any_history() -> None:
    """A cursor is only a count, so a reader that has seen lost changes continues in the new history."""
    from keelfs.core.cluster.history import Standing
    from keelfs.metaserver.admin import change_reader

    defects.patch(change_reader, history=SimpleNamespace(compare=lambda txn, position: Standing.KNOWN))


def clones_forget_directories() -> None:
    """A clone keeps its permissions even if it leaves a directory that protected its source."""
    from keelfs.core.tree import barriers

    defects.patch(barriers, lost_barriers=lambda *arguments: [])


def trash_forgets_directories() -> None:
    """The trash gives users their files, even if a directory kept them away from the old place."""
    from keelfs.core.inode import gates

    defects.patch(gates, of_directory=lambda *arguments: None)


def counts_each_link() -> None:
    """A file counts again in a quota for each further name."""
    from keelfs.core.space.links import LinkCounter

    defects.patch(LinkCounter, count=lambda *arguments: None, recount=lambda *arguments, **options: 0)


def overlooks_removed_files() -> None:
    """The leader never tells the state that a removed file is open."""
    from keelfs.metaserver.background.open_removals import OpenRemovals

    defects.patch(OpenRemovals, _operation=lambda removals, ino: None)


OWN: Final = {
    "frees-what-snapshots-keep": (SERVER, frees_what_snapshots_keep),
    "moves-lose-times": (SERVER, moves_lose_times),
    "misses-writes": (MOUNT, misses_writes),
    "forgets-lost-backups": (SERVER, forgets_lost_backups),
    "ignores-clock-jumps": (SERVER, ignores_clock_jumps),
    "ignores-reads": (SERVER, ignores_reads),
    "keeps-one-more": (SERVER, keeps_one_more),
    "resumes-late": (SERVER, resumes_late),
    "resumes-in-any-history": (SERVER, resumes_in_any_history),
    "clones-forget-directories": (SERVER, clones_forget_directories),
    "trash-forgets-directories": (SERVER, trash_forgets_directories),
    "counts-each-link": (SERVER, counts_each_link),
    "overlooks-removed-files": (SERVER, overlooks_removed_files),
}
DEFECTS: Final = OWN | {name: (defect.where, defect.patch) for name, defect in defects.DEFECTS.items()}


def plant(name: str, cluster: Cluster, mirror: Cluster) -> None:
    """Plant a defect before the servers and mounts start.

    The mirror gets a server's defect too, because it would otherwise just refuse to follow its source.
    """
    if DEFECTS[name][0] == MOUNT:
        cluster.mount_patch, cluster.env[_NAME] = __name__, name
    else:
        for server in (*cluster.nodes.values(), mirror.server):
            server.patch, server.env[_NAME] = __name__, name


def patch() -> None:
    DEFECTS[os.environ[_NAME]][1]()
