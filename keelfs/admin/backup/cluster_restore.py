"""Rebuilds a cluster, or one of its Raft groups, in a data directory. Offline.

    1. Refuse if the old cluster still answers.
    2. Rebuild the state of each group.
    3. Refuse if the backups have grown meanwhile, or a volume's store names an owner that answers.
    4. Log what makes each state a new cluster's: skip the numbers that the old one may have used, and follow a store that has
       another address. The server applies these entries at its first start, so its changelog continues the archive's.
    5. Record the new cluster as the owner of the archive, and of each volume's objects.
    6. Check that the stores have the data of all files. If that takes too long, report it as a problem.

A file marks the directory until the end, and no server starts on it. After an interruption, the same command starts over.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final

from keelfs.admin.backup import later_revocations
from keelfs.admin.backup.rehearsal import run_fsck
from keelfs.admin.backup.replay import ArchiveReplay, FurtherGroups, LogEndsEarly
from keelfs.admin.backup.source import OpenedArchive, last_writer, why_outdated
from keelfs.admin.backup.volume_restore import moved_store
from keelfs.admin.fsck.findings import Findings
from keelfs.admin.fsck.run import FsckOptions, OutOfTime
from keelfs.admin.node import group_directory, node_directory, revoking
from keelfs.admin.node.node_directory import explained
from keelfs.admin.node.node_settings import NodeSettings
from keelfs.admin.stores import store_owner
from keelfs.base.console import command
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.forked import Progress
from keelfs.base.wording import time_text
from keelfs.client.session.tls import ClientTlsFiles
from keelfs.core import entry as ops
from keelfs.core import keys, machine, numbers, reads
from keelfs.core.cluster import backups, catalog, forks, succession
from keelfs.core.cluster.catalog import FIRST
from keelfs.core.errors import CorruptState
from keelfs.core.model import Volume
from keelfs.metaserver import copy_guard
from keelfs.metaserver.backup.archiver import keep_end
from keelfs.metaserver.backup.restore_plan import RecoveryTarget
from keelfs.metaserver.replica import distances
from keelfs.metaserver.replica.applier import Applier
from keelfs.metaserver.replica.writes import Writes
from keelfs.metaserver.settings import store_lost
from keelfs.objects import ownership, sharing
from keelfs.objects.object_store import ObjectStore, ObjectStoreError
from keelfs.objects.ownership import Owner
from keelfs.objects.stores import open_store
from keelfs.objects.volume_settings import VolumeSettings
from keelfs.protos import changelog_pb2
from keelfs.raft.cluster.replicator import running_alone

#: Limits of the check of a Raft group's data. Users wait for the restore, whereas fsck can run beside them.
CHECK_S: Final = 60.0
CHECKED_STATE_BYTES_MAX: Final = 256 << 20

_INSTEAD: Final = (
    "Stop it for good first. To rehearse, use `keelfs backup verify`; to get files back, restore one volume into a running "
    "cluster. --force goes on anyway, and makes the other cluster read-only"
)
_NAMED_MAX: Final = 20
_OF_OTHERS: Final = frozenset({group_directory.GROUPS, group_directory.STARTED, *node_directory.NO_DATA})


@dataclass(frozen=True, slots=True)
class ClusterRestoreOptions:
    """What to restore. `node`: None for a single server. `group`: only this Raft group; 0 = all. `until_ns`: a time of day; 0 =
    the latest state. `force`: even if the old cluster may run, or a group has no backup."""

    data: Path
    node: NodeSettings | None = None
    group: int = 0
    until_ns: int = 0
    force: bool = False

    @property
    def tls(self) -> ClientTlsFiles | None:
        """The new node's certificate. The old cluster can be asked with it, on a machine that has no other."""
        node = self.node
        return ClientTlsFiles.given(node.tls_ca, node.tls_cert, node.tls_key) if node is not None else None


@dataclass(slots=True)
class RestoredCluster:
    """A restore's result. `wall_ns`: the time of day of the last change, by Raft group. `remarks`: what the user should know.
    `problems`: what is missing or does not work yet."""

    wall_ns: dict[int, int] = field(default_factory=dict)
    volumes: int = 0
    remarks: list[str] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)

    def summary(self) -> list[str]:
        """The lines that tell the user which state was restored, and the remarks."""
        names = {group: f"Raft group {group}" if len(self.wall_ns) > 1 else "it" for group in self.wall_ns}
        times = [f"{names[group]} has all changes up to {time_text(ns)[:19]} UTC" for group, ns in self.wall_ns.items()]
        return [*times, *dict.fromkeys(self.remarks), revoking.undone_warning("after that time")]


@dataclass(frozen=True, slots=True)
class _Data:
    """Where a restored volume has its objects, and who owned them, by prefix. `trouble`: why that is not known."""

    volume: Volume
    url: str
    is_moved: bool
    owners: dict[str, Owner | None]
    trouble: str = ""


def restore(source: OpenedArchive, wanted: ClusterRestoreOptions, progress: Progress) -> RestoredCluster:
    """Restore a cluster, or one Raft group, from an archive. Raises ClientError and ObjectStoreError."""
    archive, done = source.archive, RestoredCluster()
    if not wanted.force:
        _require_abandoned(source, wanted)
    _prepare(wanted)
    with contextlib.ExitStack() as stack:
        replays, directories, stores = dict[int, ArchiveReplay](), dict[int, Path](), _Stores(stack)

        def rebuild(group: int) -> ArchiveReplay:
            directories[group] = directory = _begin_group(wanted.data, group)
            archive.create()  # its record may be lost. And credentials that only read must fail now, not after the replay
            replays[group] = stack.enter_context(
                ArchiveReplay(archive, RecoveryTarget(group, None, wanted.until_ns), directory, progress)
            )
            try:
                replays[group].run()
            except LogEndsEarly as damage:
                if wanted.group or {one.group for one in archive.bases()} == {group}:
                    raise
                advice = f"restore them one by one with --group N, and give only group {group} that --until"
                raise ClientError(f"{damage}. That takes all Raft groups back. To avoid this, {advice}") from damage
            done.wall_ns[group] = replays[group].wall_ns
            return replays[group]

        first = rebuild(wanted.group or FIRST)
        further = FurtherGroups([], [], {}) if wanted.group else first.further_groups()
        if (losses := further.losses()) and not wanted.force:
            raise ClientError(f"{losses[0]}. Add --force to restore the others")
        done.problems += losses
        for group in further.restored:
            rebuild(group)
        gone = _moved_away(source, wanted.group) if wanted.group else set()
        data = {
            group: [_data_of(source, one, it, stores) for it in _volumes(one) if _settings(it).uuid not in gone]
            for group, one in replays.items()
        }
        if not wanted.force:
            _require_stopped(wanted, list(replays.values()), [one for some in data.values() for one in some], stores)
        for group, replay in replays.items():
            changes = _changes(source, replay, data[group])
            if wanted.until_ns:
                changes += (revocations := later_revocations.find(archive, replay.store, replay.position))
                done.remarks += later_revocations.describe(revocations)
            if group == FIRST and not wanted.group:
                changes += _register_groups(wanted, replay, further)
            asyncio.run(_log(directories[group], replay, changes, done))
        for group, replay in replays.items():
            about = changelog_pb2.ArchivedTimeline(created_ns=time.time_ns(), epoch=succession.epoch(replay.store))
            archive.add_timeline(group, node_directory.cluster_id(directories[group]), about)
            _take_ownership(wanted, directories[group], replay, data[group], stores, done)
            if wanted.until_ns and replay.has_more():  # before any leader starts, because another may own these volumes now
                keep_end(archive, group)
        for group, replay in replays.items():
            _check_data(replay, data[group], progress, done)
        if any(first.store.scan(keys.MIRRORED_BY)):
            done.remarks.append(
                "the mirrors cannot follow a restored cluster; rebuild each with `keelfs mirror create --replace`"
            )
    for group in further.left_out:
        keep_end(archive, group)
        done.remarks.append(f"Raft group {group} is left out, because the cluster did not have it in this state")
    for group in sorted(directories, reverse=True):  # the server starts on the first group's directory
        node = wanted.node and group_directory.settings(wanted.node, group)
        if group == FIRST:  # somebody may copy the directory before its first start
            with explained(directories[group]):
                copy_guard.protect(directories[group])
        node_directory.finish_restore(directories[group], node)
    return done


def _check_data(replay: ArchiveReplay, data: Sequence[_Data], progress: Progress, done: RestoredCluster) -> None:
    """Check that the objects of the restored volumes exist. An incomplete check is a problem too, because nothing else shows
    whether the old cluster has deleted data from a full store."""
    reachable = frozenset(place.volume.id for place in data if not place.trouble)  # the others are reported anyway
    limited = partial(_progress_until, time.monotonic() + CHECK_S, progress)
    try:
        if replay.store.stat().used_bytes > CHECKED_STATE_BYTES_MAX:
            raise OutOfTime("it would take too long")
        findings = run_fsck(replay.store, None, limited, FsckOptions(only_objects_of=reachable))
    except (ClientError, OSError, CorruptState) as error:  # the check must not prevent the restore
        findings = Findings(trouble=[str(error)])
    for why in findings.trouble[:1]:
        done.problems.append(
            f"files may lack their data, and the check is incomplete: {why}. Run `keelfs fsck URL` after the start"
        )
    if findings.counts:
        paths = sorted({path for finding in findings.found for path in finding.paths})[:_NAMED_MAX]
        files = f"These files give EIO, so remove them, or take them from an earlier backup: {', '.join(paths)}"
        examples = files if paths else f"For example, {findings.found[0].text}"
        done.problems.append(
            f"the store lacks data, which was deleted after the restored state, or was lost. {examples}. "
            "`keelfs fsck URL` lists all losses"
        )


@contextlib.contextmanager
def _progress_until(deadline_s: float, progress: Progress, title: str) -> Iterator[Callable[[int, int], None]]:
    """Show the progress of a listing, and end it at a deadline."""

    def advance(count: int, total: int) -> None:
        require_time()
        show(count, total)

    def require_time() -> None:
        if time.monotonic() >= deadline_s:
            raise OutOfTime(f"it was stopped after {CHECK_S:.0f} s")

    require_time()
    with progress(title) as show:
        yield advance


def _require_abandoned(source: OpenedArchive, wanted: ClusterRestoreOptions) -> None:
    archive = source.archive
    if why := why_outdated(archive):
        raise ClientError(f"{why}. Restore those, or add --force")
    for group in [wanted.group] if wanted.group else sorted({one.group for one in archive.bases()}):
        writer = last_writer(archive, group)
        if writer is not None and (address := store_owner.answering(writer.admins, writer.cluster_id, wanted.tls)):
            raise ClientError(f"the cluster of these backups still runs, at {address}. {_INSTEAD}")


def _require_stopped(
    wanted: ClusterRestoreOptions, replays: Sequence[ArchiveReplay], data: Sequence[_Data], stores: _Stores
) -> None:
    if not wanted.until_ns and any(one.has_more() for one in replays):
        raise ClientError(f"the backups have grown during the restore, so their cluster still runs. {_INSTEAD}")
    own = {node_directory.cluster_id(group_directory.path(wanted.data, catalog.own_group(one.store))) for one in replays}
    owners = {
        (owner.cluster, owner.admins): (owner, prefix, one.url)
        for one in data
        for prefix, owner in one.owners.items()
        if owner is not None and owner.cluster not in own and owner.volume == _settings(one.volume).uuid
    }
    for owner, prefix, url in owners.values():
        if why := store_owner.why_alive(owner, stores.get(url), wanted.tls):
            raise ClientError(f"{ownership.NotOwner(prefix, owner)}, which may still run ({why}). {_INSTEAD}")


def _prepare(wanted: ClusterRestoreOptions) -> None:
    """Refuse a data directory that is in use, and clear what an interrupted restore has left."""
    data = wanted.data
    if wanted.node is not None:
        node_directory.check_settings(data, wanted.node)
    with explained(data):
        if not wanted.group:
            if (data / group_directory.STARTED).exists():
                why = f"{data} is not empty: it has Raft groups. Use an empty directory, or restore one group with --group"
                raise ClientError(why, exit_code=ExitCode.USAGE)
            node_directory.begin_restore(data)
            shutil.rmtree(data / group_directory.GROUPS, ignore_errors=True)
        else:
            _require_same_kind(wanted)
        if wanted.group == FIRST and data.is_dir() and set(os.listdir(data)) <= _OF_OTHERS:
            (data / node_directory.UNFINISHED_NAME).touch()  # so that the directory counts as empty


def _begin_group(data: Path, group: int) -> Path:
    """Make the directory of a group an empty one with an identity."""
    directory = group_directory.path(data, group)
    with explained(data):
        node_directory.begin_restore(directory)
        for name in ("wal", "changelog"):
            shutil.rmtree(directory / name, ignore_errors=True)
    return directory


def _require_same_kind(wanted: ClusterRestoreOptions) -> None:
    """Raise ClientError unless the groups in the data directory will all be a node's, or all a single server's."""
    for group in {FIRST, *group_directory.further(wanted.data)} - {wanted.group}:
        other = group_directory.path(wanted.data, group)
        is_whole = group_directory.lock(other).parent.exists() and not (other / node_directory.UNFINISHED_NAME).exists()
        if is_whole and node_directory.is_node(other) != (wanted.node is not None):
            why = "a single server; leave out" if wanted.node is not None else "a node of a cluster; give its"
            raise ClientError(f"{wanted.data} belongs to {why} --name and --listen", exit_code=ExitCode.USAGE)


class _Stores:
    """Opens each store once."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self._stack = stack
        self._opened: dict[str, ObjectStore] = {}
        self.failed: dict[str, str] = {}  # why, by URL

    def get(self, url: str) -> ObjectStore:
        """The store at a URL, opened at its first use. Raises ObjectStoreError."""
        if url not in self._opened:
            self._opened[url] = self._stack.enter_context(contextlib.closing(open_store(url, create=False)))
        return self._opened[url]


def _volumes(replay: ArchiveReplay) -> Iterator[Volume]:
    return (one for one in reads.volumes(replay.store) if one.is_live and not catalog.is_outdated(replay.store, one.id))


def _moved_away(source: OpenedArchive, group: int) -> set[str]:
    """The uuids of the volumes that only other Raft groups have by now. An older state of this one must not adopt them."""
    latest, _ = source.archive.volumes()
    return {one.uuid for one in latest} - {one.uuid for one in latest if one.group == group}


def _settings(volume: Volume) -> VolumeSettings:
    return VolumeSettings.parse(volume.settings_json)


def _data_of(source: OpenedArchive, replay: ArchiveReplay, volume: Volume, stores: _Stores) -> _Data:
    settings, moved = _settings(volume), moved_store(source, replay.store, volume)
    url = moved or settings.store_url
    if url not in stores.failed:  # thousands of volumes must not each wait for it
        try:
            owners = {prefix: ownership.read(stores.get(url), prefix) for prefix in settings.objects(volume.name).owned()}
            return _Data(volume, url, bool(moved), owners)
        except ObjectStoreError as error:
            stores.failed[url] = str(error)
    return _Data(volume, url, bool(moved), {}, stores.failed[url])


def _changes(source: OpenedArchive, replay: ArchiveReplay, data: Sequence[_Data]) -> list[ops.Op]:
    """The operations of step 4."""
    used = [min(owner.next_slice, forks.FLOOR_MAX) for one in data for owner in one.owners.values() if owner is not None]
    ahead = max(max(used, default=0) - numbers.counter(replay.store, keys.NEXT_SLICE), 0)  # of an earlier restore
    changes: list[ops.Op] = [ops.SkipNumbers(distances.of_fork(), is_fork=True), ops.SkipNumbers(ahead)]
    settings = backups.settings(replay.store)
    if settings is not None and settings.archive == source.archive.id and settings.store != source.url:
        changes.append(replace(settings, store=source.url).op())
    for one in data:
        changed = {"store": one.url} if one.is_moved else {}
        if store_lost(one.volume.settings_json) and _has_its_records(one):
            changed["store_lost"] = ""
        changes += [ops.SetVolume(one.volume.id, json.dumps(changed))] if changed else []
    return changes


def _register_groups(wanted: ClusterRestoreOptions, first: ArchiveReplay, further: FurtherGroups) -> list[ops.Op]:
    """Make the catalog agree with the restored groups. Those without a backup begin empty, on this node."""
    known, founder = {one.number for one in catalog.groups(first.store)}, node_directory.node_id(wanted.data)
    changes: list[ops.Op] = [ops.SetGroup(number, (), founder, draining=False) for number in further.missing]
    if not known and further.restored:
        changes += [ops.JoinCatalog(FIRST, ()), ops.SetGroup(FIRST, (), "", draining=False)]
    return changes + [ops.SetGroup(one, (), "", draining=False) for one in further.restored if one not in known]


async def _log(directory: Path, replay: ArchiveReplay, changes: Sequence[ops.Op], done: RestoredCluster) -> None:
    store = replay.store
    with explained(directory):
        async with running_alone(directory, Applier(store)) as replicator:
            writes = Writes(replicator, store, partial(machine.last_time, store), wall_ns=time.time_ns)
            for op in changes:
                if (result := await writes.call(op)).errno:
                    done.problems.append(f"a setting could not follow the restore: {result.detail}")


def _has_its_records(data: _Data) -> bool:
    return bool(data.owners) and all(
        one is not None and one.volume == _settings(data.volume).uuid for one in data.owners.values()
    )


def _take_ownership(
    wanted: ClusterRestoreOptions,
    directory: Path,
    replay: ArchiveReplay,
    data: Sequence[_Data],
    stores: _Stores,
    done: RestoredCluster,
) -> None:
    node = wanted.node and group_directory.settings(wanted.node, catalog.own_group(replay.store))
    owner = Owner(
        cluster=node_directory.cluster_id(directory),
        volume="",
        admins=node.told_admin if node is not None else "",
        host=socket.gethostname(),
        since_s=int(time.time()),
        next_slice=numbers.counter(replay.store, keys.NEXT_SLICE),
        archive=backups.archive_id(replay.store),
    )
    for one in data:
        name, trouble = one.volume.name, one.trouble
        done.volumes += 1
        if one.is_moved:
            done.remarks.append(f"volume {name} uses {one.url} now, in place of {_settings(one.volume).store_url}")
        try:
            for prefix, former in one.owners.items() if _has_its_records(one) else ():
                if former is not None and former.archive not in ("", owner.archive):
                    sharing.declare(stores.get(one.url), prefix, former.archive, owner.next_slice - 1)
                    done.problems.append(
                        f"the store of volume {name} names the backups {former.archive}, and not these. If those are newer, "
                        "restore them instead; their data is kept until you delete them"
                    )
                ownership.write(stores.get(one.url), prefix, replace(owner, volume=_settings(one.volume).uuid, name=name))
        except ObjectStoreError as error:
            trouble = str(error)
        remedy = command("volume", "claim", f"keel://SERVER/{name}")
        if trouble:
            done.problems.append(f"volume {name} is read-only, because its store fails: {trouble}. Then run: {remedy}")
        elif None in one.owners.values():
            done.problems.append(
                f"{one.url} has no record of volume {name}. Either the volume was destroyed later, and its data is gone, or "
                "the store is incomplete; check it with `keelfs fsck`"
            )
        elif not _has_its_records(one):
            done.problems.append(f"volume {name} is read-only, because another volume has its objects now; see: {remedy}")
