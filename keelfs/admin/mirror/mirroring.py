"""Makes a directory the first node of a mirror: a copy of the source's metadata, and the index from which to follow the source.

The source is told before the copy is made, so that it deletes nothing that the mirror will need. A directory in use (of a
mirror that is too far behind, or of a replaced source) stays unchanged until the new one is complete beside it. Then its server
is stopped, the old directory is renamed, and the new one takes its place. Nothing is deleted.

A mirror may be limited to some volumes: the others are removed from the copy.

A copy of a mirror is another mirror of the same source: that source is told, and the records come through the first mirror.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, closing
from pathlib import Path
from typing import NamedTuple

from keelfs.admin.node import group_directory, groups, local_plan, node_directory, node_grant, processes
from keelfs.admin.node.image_download import download
from keelfs.admin.node.node_settings import NodeSettings
from keelfs.admin.stores import mirror_store, store_owner
from keelfs.admin_client import AdminClient
from keelfs.base import link_guard
from keelfs.base.console import command, say
from keelfs.base.directory_syncs import sync_directory
from keelfs.base.errors import ClientError, failing_as
from keelfs.base.exit_codes import ExitCode
from keelfs.base.forked import Progress, silent
from keelfs.core import keys, machine
from keelfs.core.access.grant import NODE
from keelfs.core.cluster import mirror
from keelfs.core.cluster.catalog import FIRST
from keelfs.core.volumes import keep_only
from keelfs.metaserver import copy_guard
from keelfs.metaserver.store.layered import LayeredStore
from keelfs.objects.object_store import store_errors
from keelfs.objects.stores import open_store
from keelfs.protos import changelog_pb2
from keelfs.raft.image.file import ImageHeader

#: Opens a client for a cluster, by its administration addresses, separated by commas.
Connect = Callable[[str], AbstractContextManager[AdminClient]]


class Renewed(NamedTuple):
    index: int  # type: ignore[assignment]  # hides tuple.index, which is not needed here
    aside: Path


class OwnStore(NamedTuple):
    """The store in which a mirror keeps copies of the data: all, or only the data chosen by `only`. See mirror_store.py."""

    url: str
    only: tuple[str, ...] = ()
    adopt: bool = False


class _Plan(NamedTuple):
    """What all Raft groups of a mirror have in common. The fields are as in keelfs/core/cluster/mirror.py."""

    site: str
    own: OwnStore | None
    volumes: tuple[int, ...] = ()


def create(
    source: AdminClient,
    data: Path,
    made: NodeSettings,
    connect: Connect,
    progress: Progress = silent,
    own: OwnStore | None = None,
    chosen: Collection[str] = (),
) -> int:
    """Create the mirror, and return the source's index at which it begins. `chosen`: names of the volumes to mirror; empty =
    all. Raises ClientError; the same call again starts over."""
    node_directory.check_settings(data, made)
    clients = source.each_group()
    _require_one_group(chosen if len(clients) > 1 else ())
    for group, client in clients.items():
        with groups.named(group, clients):
            _require_followable(client)
    volumes = tuple(sorted(source.volume(name).id for name in chosen))
    if own is not None:
        mirror_store.take_ownership(own.url, _title(made), source.volumes(), adopt=own.adopt)
    plan = _Plan(node_directory.begin_restore(data), own, volumes)
    with node_directory.explained(data):
        copy_guard.protect(data)  # somebody may copy the directory before its first start
    for group, client in list(clients.items())[1:]:
        place = group_directory.path(data, group)
        if place.exists():  # from an earlier attempt, whose ID the source knows
            (place / node_directory.UNFINISHED_NAME).touch()
        with groups.named(group, [group]):
            _create(client, place, group_directory.settings(made, group), connect, progress, plan)
    return _create(source, data, made, connect, progress, plan)


def _title(made: NodeSettings) -> str:
    """How a mirror is named in its own store."""
    return f"{made.name} at {made.listen}"


def kept_store(owner: AdminClient, made: NodeSettings, url: str) -> OwnStore | None:
    """Make the store of a replaced source its own store as a mirror of `owner`. If that fails, warn and return None."""
    volumes = owner.volumes()
    if not url or any(url in store_owner.store_urls(volume) for volume in volumes):
        why = f"the new owner uses {url}" if url else "it had no store"
    else:
        try:
            with store_errors(f"{url} does not work"), closing(open_store(url)) as store:
                mirror_store.require_no_other(store, volumes)
            mirror_store.take_ownership(url, _title(made), volumes, adopt=True)
        except ClientError as error:
            why = str(error)
        else:
            say(f"the mirror keeps its copy of the data in {url}")
            return OwnStore(url)
    set_store = command("mirror", "store", "STORE", made.listen)
    say(f"warning: this site gets no copy of the data: {why}. Give it a store with: {set_store}")
    return None


def _require_one_group(chosen: Collection[str]) -> None:
    """Refuse a choice of volumes for a source with several Raft groups. The catalog's entries read the keys of any volume, so
    such a mirror would compute other results than its source. Raises ClientError."""
    if chosen:
        raise ClientError(
            "a mirror with --volume cannot follow a cluster with several Raft groups. Create a mirror of all volumes; with "
            "--store and --only, it copies the data of single volumes",
            exit_code=ExitCode.USAGE,
        )


def add_group(here: AdminClient, data: Path, made: NodeSettings, group: int, connect: Connect, progress: Progress) -> int:
    """Give a running mirror a Raft group that it lacks, with the store of its first group, `here`. Returns the index. Raises
    ClientError."""
    standing = here.mirror_status()
    if not standing.is_mirror or group == FIRST:
        raise ClientError("--group adds a further Raft group to a running mirror", exit_code=ExitCode.USAGE)
    _require_one_group(standing.volumes)
    plan = _Plan(standing.site, OwnStore(standing.store, tuple(standing.only_by_inode)) if standing.store else None)
    with connect(standing.through or standing.source) as source:
        _require_followable(client := source.of_group(group))
        return _create(
            client, group_directory.path(data, group), group_directory.settings(made, group), connect, progress, plan
        )


def _require_followable(source: AdminClient) -> None:
    """Raise ClientError if the cluster cannot be a source: it is halted, replaced, or mirrors only some volumes."""
    standing = source.mirror_status()
    if standing.halted:
        raise ClientError(
            f"the cluster in --source is a mirror that stopped following its source: {standing.trouble}. Give that source "
            f"instead: {standing.source}"
        )
    if standing.replaced_by:
        raise ClientError(
            f"the cluster in --source was replaced; mirror its successor, with --source-admin {standing.replaced_by}",
            exit_code=ExitCode.USAGE,
        )
    if standing.volumes:
        raise ClientError(
            f"the cluster in --source is a mirror of only {', '.join(standing.volumes)}; give its source instead: "
            f"{standing.source}",
            exit_code=ExitCode.USAGE,
        )


def _create(source: AdminClient, data: Path, made: NodeSettings, connect: Connect, progress: Progress, plan: _Plan) -> int:
    """Create the mirror of one Raft group."""
    standing, own, volumes = source.mirror_status(), plan.own, plan.volumes
    addresses = [member.admin for member in source.members().members if member.admin]
    cluster = node_directory.begin_restore(data)
    newest = source.changelog_stat()
    with _owner(source, connect) as owner:
        if made.tls is not None:
            node_grant.add(owner, made.name)
        report = changelog_pb2.ReportRequest(
            cluster=cluster,
            admins=made.told_admin,
            index=standing.index if standing.is_mirror else newest.last,
            now_ns=newest.now_ns,
            node=NODE + made.name if made.tls is not None else "",
            site=plan.site,
            announced=True,
            in_part=bool(volumes),
            own_store=own is not None,
        )
        owner.report_mirror(report)

    def become_mirror(store: LayeredStore, header: ImageHeader) -> None:
        here, found = ",".join(addresses), mirror.find(store)
        if found is not None:
            at = found._replace(through=here)
        else:
            at = mirror.Mirror(header.index, header.digest, machine.last_time(store), header.cluster_id, here)
        keeps = mirror.MirrorStoreRecord(own.url, at.index, at.now_ns, only=own.only) if own is not None else None
        store.put(keys.MIRROR, mirror.encode(at._replace(store=keeps, volumes=volumes, site=plan.site)))
        _write_down(store)
        if volumes:
            for _ in keep_only(store, volumes):
                _write_down(store)
            store.write_anew()

    file = data.with_name(f".{data.name}.image")
    try:
        download(source.save_image(), file, progress=progress)
        return node_directory.restore(file, data, made, prepare=become_mirror).index
    finally:
        file.unlink(missing_ok=True)


def _write_down(store: LayeredStore) -> None:
    store.mark_applied(store.index_applied)
    store.checkpoint()


@contextlib.contextmanager
def _owner(source: AdminClient, connect: Connect) -> Iterator[AdminClient]:
    """A client for the cluster that owns the data: `source` itself, or the cluster that it mirrors. Raises ClientError."""
    standing = source.mirror_status()
    if not standing.is_mirror:
        yield source
        return
    with connect(standing.source) as owner:
        yield owner


def renew(
    source: AdminClient,
    data: Path,
    made: NodeSettings,
    connect: Connect,
    progress: Progress = silent,
    own: OwnStore | None = None,
    chosen: Collection[str] = (),
) -> Renewed:
    """Create the mirror in place of a directory in use, and return the old directory's new path. A mirror keeps its store and
    volumes unless others are given. Raises ClientError; may be repeated."""
    data = data.absolute()
    if not data.is_dir() or data.is_symlink() or os.path.ismount(data):
        raise ClientError(
            f"{data} cannot be renamed, because it is a link, a mount point or not a directory", exit_code=ExitCode.USAGE
        )
    node_directory.require_original(data, "Rebuilding it would let the source delete data that the original mirror needs")
    before = {group: node_directory.cluster_id(place) for group, place in group_directory.chosen(data, None).items()}
    fresh = data.with_name(f"{data.name}.new")
    if fresh.exists():
        if not fresh.is_dir() or (any(fresh.iterdir()) and not (fresh / node_directory.UNFINISHED_NAME).exists()):
            raise ClientError(f"{fresh} exists; rename or remove it, and repeat the command")
        shutil.rmtree(fresh)
    with failing_as(f"cannot create {fresh}"):
        fresh.mkdir(0o700)  # at once, because in a shared directory another user could take the name
    was = node_directory.mirrored(data)
    if own is None and was is not None and was.store is not None:
        own = OwnStore(was.store.url, was.store.only, adopt=True)
    if not chosen and was is not None:
        chosen = [volume.name for volume in source.volumes() if volume.id in was.volumes]
    index = create(source, fresh, made, connect, progress, own, chosen)
    for place in (data, *local_plan.group_servers(data)):
        stop(place)
    aside = _free_name(data)
    link_guard.move_aside(data, aside)
    os.rename(fresh, data)
    sync_directory(data.parent, strict=True)
    with _owner(source, connect) as owner:
        for group, client in owner.each_group().items():
            try:
                if before.get(group):
                    client.forget_mirror(before[group], missing_ok=True)
            except ClientError as error:
                if error.errno != errno.EACCES:
                    raise
                say(f"the source still keeps data for the old mirror; ask for: {command('mirror', 'forget', before[group])}")
    return Renewed(index, aside)


def stop(data: Path) -> None:
    """Stop the server that runs in this directory, if there is one. Raises ClientError."""
    lock = group_directory.lock(data)
    if (pid := processes.holder(lock)) is None:
        return
    try:
        processes.end([lock])
    except PermissionError as error:
        why = f"the server on {data} (process {pid}) belongs to another user; stop it, and repeat the command"
        raise ClientError(why, exit_code=ExitCode.DENIED) from error
    if processes.holder(lock) is not None:  # the server was started again
        raise ClientError(f"the server on {data} (process {pid}) does not stop; stop it, and repeat the command")


def _free_name(data: Path) -> Path:
    number = 1
    while (aside := data.with_name(f"{data.name}.old-{number}")).exists():
        number += 1
    return aside
