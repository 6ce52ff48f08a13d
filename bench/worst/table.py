"""For each request, each operation of the service and each admin call: how to give it the worst input.

`names()` lists them all from the product's own tables. Each must have a row in WORST, or a reason in WITHOUT_ROW. A row is a
generator that builds its input and then yields. Only the code after the yield is measured, along with the background work that
it causes on the leader.
"""

from __future__ import annotations

import errno
import itertools
import json
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

from bench.programs import BenchError
from bench.worst.client import CALLS, ino_of
from bench.worst.inputs import CRED, QUOTA, TENANT, VOLUME, Inputs, largest_acl, long_name
from keelfs.base.exit_codes import ExitCode
from keelfs.core import entry as ops
from keelfs.core import keys, machine, model
from keelfs.core.access import grant as grants
from keelfs.core.inode import acl
from keelfs.core.lifecycle.rules import RULES_MAX
from keelfs.core.lock import locks
from keelfs.core.ops import compact_chunk, repair
from keelfs.core.ops.repair import digest
from keelfs.core.ops.snapshot import DIRECTORY_MAX
from keelfs.core.snapshots.catalog import slot_of
from keelfs.core.snapshots.namespace import list_of, number_in
from keelfs.metaserver.access import tokens
from keelfs.metaserver.admin import summaries, trash_admin
from keelfs.metaserver.lease import held_changes
from keelfs.metaserver.serving import entry_comparison
from keelfs.protocol import wire
from keelfs.protos import meta_pb2 as pb
from keelfs.tls.certificates import load_certificates

Row = Callable[[Inputs], Iterator[None]]
Fields = dict[str, Any]

_PUNCH, _ZERO, _COLLAPSE, _INSERT = 0x03, 0x10, 0x08, 0x20  # FALLOC_FL_*
_WIDE: Final = f"{TENANT}/wide".encode()


def names() -> list[str]:
    """Return the names of all requests, operations and admin calls. A client's operation is listed only as its request."""
    requests = [field.name for field in pb.Request.DESCRIPTOR.oneofs_by_name["op"].fields]
    carried = {name.replace("_", "") for name in requests}
    return [*requests, *[kind.__name__ for kind in machine.OPS if kind.__name__.lower() not in carried], *CALLS]


def _once(name: str, fields: Callable[[Inputs], Fields] = lambda _: {}) -> Row:
    """Build a row that sends one request or admin call."""

    def row(w: Inputs) -> Iterator[None]:
        arguments = fields(w)
        yield
        w.admin.call(name, **arguments) if name in CALLS else w.tenant.do(name, **arguments)

    return row


def _for_each_file(name: str, fields: Callable[[Inputs, int], Fields] = lambda _, ino: {"ino": ino}) -> Row:
    """Build a row that sends one request or admin call for each kind of large file."""

    def row(w: Inputs) -> Iterator[None]:
        requests = [fields(w, ino) for ino in w.shared_files]
        yield
        for arguments in requests:
            w.admin.call(name, **arguments) if name in CALLS else w.tenant.do(name, **arguments)

    return row


def _creating(name: str, **fields: Any) -> Row:
    named = name != "tmpfile"
    return _once(name, lambda w: {"parent": w.inheriting, "cred": CRED, **({"name": w.name()} if named else {}), **fields})


def _until_done(w: Inputs, name: str, **fields: Any) -> None:
    """Repeat a request until its response no longer sets `has_more`, as a large truncation requires."""
    while w.tenant.do(name, **fields).has_more:
        pass


# --- names ------------------------------------------------------------------------------------------------------------


def _unlink(w: Inputs) -> Iterator[None]:
    names = [*w.large_files(), w.name()]
    w.tenant.do("link", ino=w.linked, parent=w.bottom, name=names[-1])
    yield
    for name in names:
        w.tenant.do("unlink", parent=w.bottom, name=name, cred=CRED)


def _rmdir(w: Inputs) -> Iterator[None]:
    w.directory(w.inheriting, name := w.name())
    yield
    w.tenant.do("rmdir", parent=w.inheriting, name=name, cred=CRED)


def _rename(w: Inputs) -> Iterator[None]:
    source, target, directory_name = w.bottom, w.chains[1][-1], w.name()
    names = [*w.large_files(), w.name()]
    w.tenant.do("link", ino=w.linked, parent=source, name=names[-1])
    w.directory(source, directory_name)
    w.directory(target, directory_name)
    yield
    for name in names:  # each replaces the one before, which goes into the trash
        w.tenant.do("rename", parent=source, name=name, parent2=target, name2=names[0], cred=CRED)
    w.tenant.do(
        "rename", parent=source, name=directory_name, parent2=target, name2=directory_name, flags=ops.RENAME_EXCHANGE, cred=CRED
    )


def _junctions(w: Inputs) -> Iterator[None]:
    path = _WIDE + b"/" + w.name()
    yield
    w.admin.call("Admin.SetJunction", volume=VOLUME, path=path, target="other")
    w.admin.call("Admin.ListJunctions", volume=VOLUME)
    w.admin.call("Admin.SetJunction", volume=VOLUME, path=path)


def _policies(w: Inputs) -> Iterator[None]:
    """Expire checkpoints at the bottom of a chain, below a policy at its top."""
    top = {"volume": VOLUME, "path": b"%s/%s" % (TENANT.encode(), long_name(w.chains[0][0]))}
    suffix = w.name()[6:]
    for step in range(4):
        w.tenant.do("fallocate", ino=w.file(name=b"ckpt%d-" % step + suffix), length=1)
    yield
    w.admin.call("Admin.SetPolicy", **top, policy="; ".join(["remove name=ckpt* keep=1 unmodified=0s"] * RULES_MAX))
    for method in ("PreviewPolicy", "RunPolicies", "ListPolicies", "SetPolicy"):
        w.admin.call(f"Admin.{method}", **top)


def _resolve(w: Inputs) -> Fields:
    chain = list(w.numbers(ops.INODE_IDS, min(w.depth - 1, wire.PATH_BYTES_MAX // 2)))
    pairs = itertools.pairwise([w.top, *chain])
    w.tenant.all(("mkdir", {"parent": parent, "name": b"d", "mode": 0o777, "ino": ino}) for parent, ino in pairs)
    return {"start": w.top, "path": b"/".join([b"d"] * len(chain))}


def _acquire_lease(w: Inputs) -> Iterator[None]:
    directories = [w.directory(w.top) for _ in range(2)]  # deep directories get no lease
    heavy = w.large_files(directories[0])
    w.tenant.all(
        ("mknod", {"parent": directories[1], "name": long_name(number), "mode": 0o100644}) for number in range(w.links // 8)
    )
    holder = w.session(leases=True, acknowledges=True)  # only such a session gets leases
    yield
    for ino in [*directories, w.bottom, w.wide]:
        holder.do("acquire_lease", allowed=errno.EAGAIN, ino=ino, entries_max=1 << 20)
    for ino, name in zip(directories, (next(iter(heavy)), long_name(0)), strict=True):  # the loads of partial leases
        holder.do("acquire_lease", allowed=errno.EAGAIN, ino=ino, partial=True)
        holder.do("load_entries", allowed=errno.EAGAIN, ino=ino, name=name, entries_max=1 << 20, list_after=0)
        holder.do("reserve_headroom", allowed=errno.EAGAIN, owners=range(4))
        holder.do("rotate_lease", ino=ino)
    holder.close()


def _log_held(w: Inputs) -> Iterator[None]:
    parent, count = w.directory(w.top), held_changes.CHANGES_MAX
    holder = w.session(leases=True, acknowledges=True)
    first = holder.do("allocate_ids", kind=ops.INODE_IDS, count=count).first_id
    changes = []
    for index in range(count):
        mknod = pb.MkNod(parent=parent, name=long_name(index), mode=0o100644, ino=first + index)
        change = pb.Request(mknod=mknod, at_ns=time.time_ns(), after=index, first_change=index + 1, last_change=index + 1)
        changes.append(change.SerializeToString())
    yield
    holder.do("acquire_lease", ino=parent, entries_max=1)  # only now, because nobody renews it or answers recalls in between
    for start in range(0, count, wire.REQUESTS_MAX):
        holder.send(early=changes[start : start + wire.REQUESTS_MAX])
    if not holder.do("log_held").last_change:
        raise BenchError("the leader has held no change")
    holder.close()


# --- contents ---------------------------------------------------------------------------------------------------------


def _commit_slices(w: Inputs) -> Iterator[None]:
    def overwriting(ino: int, chunks: int, size: int) -> Callable[[int], Fields]:
        def fields(count: int) -> Fields:
            numbers = enumerate(w.numbers(ops.SLICE_IDS, count))
            slices = [{"chunk": index % chunks, "slice": number, "size": size, "len": size} for index, number in numbers]
            return {"ino": ino, "slices": sorted(slices, key=lambda piece: piece["chunk"])}

        return fields

    makers = [overwriting(w.fragmented(), 4, size) for size in (1 << 15, model.CHUNK_BYTES)]
    makers += [overwriting(ino, w.chunks, model.CHUNK_BYTES) for ino in (w.sparse(), w.linked)]
    yield
    for fields in makers:
        w.largest("commit_slices", fields, wire.SLICES_MAX)


def _finished_files(w: Inputs, parent: int, count: int, owners: int) -> list[Fields]:
    numbers = enumerate(zip(w.numbers(ops.INODE_IDS, count), w.numbers(ops.SLICE_IDS, count), strict=True))
    common = {"parent": parent, "chmod": 0o640, "preallocated": 1 << 20, "cred": CRED if count == 1 else {}}
    return [
        {
            **common,
            "name": long_name(f"f{ino}"),
            "ino": ino,
            "uid": index % owners,
            "data": {"slice": slice_id, "size": 2, "len": 1},
        }
        for index, (ino, slice_id) in numbers
    ]


def _create_file(w: Inputs) -> Iterator[None]:
    files = [_finished_files(w, parent, 1, 1)[0] for parent in (w.top, w.inheriting)]
    yield
    for file in files:
        w.tenant.do("create_file", **file)


def _run(w: Inputs) -> Iterator[None]:
    def files(parent: int, owners: int, count: int) -> Fields:
        return {"steps": [{"create_file": file} for file in _finished_files(w, parent, count, owners)]}

    def directories(parent: int, count: int) -> Fields:
        name = {"parent": parent, "name": long_name("passing")}
        return {"steps": [{"mkdir": name}, {"rmdir": name}] * max(count // 2, 1)}

    parents = (w.top, w.inheriting)
    yield
    for parent in parents:
        for fields in (partial(files, parent, 1), partial(files, parent, ops.STEPS_MAX), partial(directories, parent)):
            w.largest("run", fields, ops.STEPS_MAX)


def _setattr(w: Inputs) -> Iterator[None]:
    inodes = [*w.large_files().values(), w.linked]
    yield
    for ino in inodes:
        w.tenant.do("setattr", ino=ino, valid=ops.SetAttrValid.UID, uid=1, cred=CRED)
        _until_done(w, "setattr", ino=ino, valid=ops.SetAttrValid.SIZE, size=0)
    w.tenant.do("setattr", ino=w.inheriting, valid=ops.SetAttrValid.MODE, mode=0o757)


def _fallocate(w: Inputs) -> Iterator[None]:
    inodes = [w.fragmented(), w.fragmented(chunks=1), w.sparse(), w.sparse(chunks=256), w.linked]
    yield
    for ino in inodes:
        for mode in (_INSERT, _COLLAPSE):  # the shift of a large file is refused
            w.tenant.attempt("fallocate", ino=ino, mode=mode, offset=0, length=4096)
        for mode in (0, _ZERO, _PUNCH):
            w.largest("fallocate", lambda size, ino=ino, mode=mode: {"ino": ino, "mode": mode, "length": size}, w.sparse_bytes)  # type: ignore[misc]


def _copy_range(w: Inputs) -> Iterator[None]:
    sources, targets = w.shared_files[1:3], [w.fragmented(), w.sparse(), w.linked]
    yield
    for source in sources:
        for target in targets:
            w.tenant.do("copy_range", allowed=errno.EFBIG, ino=source, ino2=target, offset2=1, length=w.sparse_bytes)


def _extents(w: Inputs, ino: int) -> list[model.Extent]:
    extents = w.tenant.do("read_slices", ino=ino, chunks=1).extents
    return [model.Extent(extent.pos, extent.len, extent.slice, extent.off, extent.size, extent.inline) for extent in extents]


def _first_slice(w: Inputs) -> Fields:
    return {"ino": w.shared_files[1], "slice": _extents(w, w.shared_files[1])[0].slice}


def _compact_chunk(w: Inputs) -> Iterator[None]:
    def fields(count: int) -> Fields:
        part = extents[:count]
        places = {"pos": [extent.pos for extent in part], "len": [extent.length for extent in part]}
        return {"ino": ino, "slice": next(w.numbers(ops.SLICE_IDS, 1)), "digest": compact_chunk.digest(part), **places}

    extents = _extents(w, ino := w.fragmented(chunks=1))
    yield
    w.largest("compact_chunk", fields, wire.PLACES_MAX)


def _repack(w: Inputs) -> Iterator[None]:
    def fields(count: int) -> Fields:
        copies = [{"slice": extent.slice, "len": 1, "to": offset} for offset, extent in enumerate(extents[:count])]
        chunks = {"inodes": [ino] * count, "chunks": range(count)}
        return {"slice": next(w.numbers(ops.SLICE_IDS, 1)), "size": count, "copies": copies, **chunks}

    ino = w.sparse(chunks=1024)
    responses = w.tenant.all(("read_slices", {"ino": ino, "first_chunk": chunk, "chunks": 1}) for chunk in range(1024))
    extents = [response.extents[0] for response in responses]
    yield
    w.largest("repack", fields, len(extents))


def _deletes(w: Inputs) -> Iterator[None]:
    _until_done(w, "setattr", ino=w.sparse(), valid=ops.SetAttrValid.SIZE, size=0)
    yield
    pending = [deletion.slice for _ in range(4) for deletion in w.root.do("take_deletes", limit=1 << 20).pending_deletions]
    w.root.do("finish_deletes", slices=pending[: wire.FINISHED_MAX])


def _note_reads(w: Inputs) -> Fields:
    inodes = [ino for pair in zip(*map(reversed, w.chains), strict=True) for ino in pair]
    return {"inodes": inodes[: wire.READS_MAX], "atime_ns": 1 << 62, "used": inodes[: wire.READS_MAX]}


def _setxattr(w: Inputs) -> Iterator[None]:
    attributed, linked = w.shared_files[0], w.linked
    yield
    w.tenant.do("setxattr", allowed=errno.ENOSPC, ino=attributed, name=b"user.more", value=b"")
    w.tenant.do("setxattr", ino=linked, name=acl.ACCESS, value=largest_acl(6), cred=CRED)


def _removexattr(w: Inputs) -> Fields:
    w.tenant.do("setxattr", ino=w.linked, name=b"user.large", value=bytes(model.XATTR_VALUE_MAX))
    return {"ino": w.linked, "name": b"user.large", "cred": CRED}


# --- sessions and locks -----------------------------------------------------------------------------------------------


def _locks(w: Inputs) -> Iterator[None]:
    """Exercise the lock requests with the most locks and waiters. Closing the holder's session wakes all waiters."""
    holder, waiter = w.session(), w.session()
    ino = w.locked(holder)
    whole_file = {"ino": ino, "type": locks.F_RDLCK, "last": locks.LAST}
    waiter.all(("set_lock", whole_file | {"owner": owner, "wait": True}) for owner in range(locks.WAITERS_MAX))
    yield
    waiter.do("get_lock", **whole_file)
    waiter.do("lock_wait", seq=waiter.seq)
    waiter.do("cancel_lock", seq=waiter.seq)
    holder.do("set_lock", ino=ino, owner=0, type=locks.F_UNLCK, last=locks.LAST)
    holder.close()
    waiter.close()


def _close_session(w: Inputs) -> Iterator[None]:
    session = w.session()
    w.locked(session)
    opened = session.all((("tmpfile", {"parent": w.top, "mode": 0o600}) for _ in range(w.links // 4)), acknowledge=False)
    session.all((("set_lock", {"ino": ino_of(response), "type": locks.F_WRLCK}) for response in opened), acknowledge=False)
    yield
    session.close()


def _evict_session(w: Inputs) -> Iterator[None]:
    session = w.session()
    w.locked(session)
    yield
    w.admin.call("Admin.EvictSession", volume=VOLUME, session=session.attached.session)
    session.drop()


def _open_session(w: Inputs) -> Iterator[None]:
    original = w.session()
    inodes = [*range(w.chains[0][0], w.chains[0][0] + wire.OPEN_INODES_MAX)]
    yield
    w.session(session=original.attached.session, secret=original.attached.secret, open_inodes=inodes).close()
    original.drop()


def _allocate_ids(w: Inputs) -> Iterator[None]:
    session = w.session()
    firsts = [response.first_id for response in session.all([("allocate_ids", {"kind": ops.SLICE_IDS, "count": 1024})] * 256)]
    yield
    session.do("allocate_ids", kind=ops.SLICE_IDS, count=wire.ALLOCATION_MAX // 2, returned=firsts)
    session.close()


# --- work in the background -------------------------------------------------------------------------------------------


def _reap(w: Inputs) -> Iterator[None]:
    names, holder = w.large_files(), w.session()
    holder.all(("open", {"ino": ino}) for ino in names.values())
    w.admin.call("Admin.SetVolume", name=VOLUME, settings_json=json.dumps({"trash_days": 0}))
    w.tenant.all(("unlink", {"parent": w.bottom, "name": name}) for name in names)
    w.admin.call("Admin.SetVolume", name=VOLUME, settings_json=json.dumps({"trash_days": 1}))
    yield
    holder.close()


def _clone(w: Inputs) -> Iterator[None]:
    inodes = [*w.shared_files, w.top]
    yield
    for ino in inodes[:-1]:
        w.tenant.do("clone", ino=ino, parent=w.chains[1][-1], name=w.name(), cred=CRED)
    w.root.do("clone", ino=w.top, parent=w.root.attached.root, name=b"clone")


def _readdir(w: Inputs) -> Iterator[None]:
    yield
    for first_chunks in (False, True):
        w.tenant.do("readdir", ino=w.wide, limit=4096, packed_limit=4096, attrs=True, first_chunks=first_chunks, cred=CRED)
    w.tenant.do("readdir", ino=w.wide, limit=4096, attrs=True, from_name=b"-" * 255, cred=CRED)


def _snapshots(w: Inputs) -> Iterator[None]:
    """Give the deepest directory the maximum number of snapshots, and each ancestor one. A change must preserve them all."""
    directories = [w.bottom] * (min(w.links, DIRECTORY_MAX) - 1) + w.chains[0][:-1]
    responses = w.root.all(("create_snapshot", {"ino": ino, "name": w.name()}) for ino in directories)
    yield
    responses.append(w.root.do("create_snapshot", name=w.name(), ino=w.bottom, cred=CRED))
    w.file()
    w.tenant.do("list_snapshots", ino=w.bottom)
    w.tenant.do("measure_snapshot", ino=w.bottom, number=responses[0].snapshot)
    w.tenant.do("get_schedule", ino=w.bottom)
    w.tenant.do("compare_entries", parent=w.bottom, parent2=w.bottom, names=[b"."] * entry_comparison.NAMES_MAX)
    w.tenant.do("list_changed", ino=number_in(slot_of(responses[0].snapshot), w.bottom))
    w.tenant.do("readdir", ino=list_of(w.bottom), attrs=True)
    for release in (False, True):
        w.root.do("hold_snapshot", number=responses[0].snapshot, hold="job", release=release)
    for hourly in (24, 0):
        w.root.do("schedule_snapshots", hourly=hourly, ino=w.bottom, cred=CRED)
    w.root.all(("delete_snapshot", {"number": response.snapshot}) for response in responses)


def _remove_tree(w: Inputs) -> Iterator[None]:
    yield
    w.admin.call("Admin.RemoveTree", volume=VOLUME, path=b"clone", skip_trash=True)


def _restore(w: Inputs) -> Iterator[None]:
    names = [w.name() for _ in range(trash_admin.MOVES_MAX // 4)]  # each is a step of its own at that depth
    w.tenant.all(("mknod", {"parent": w.top, "name": name, "mode": 0o100644}) for name in names)
    w.tenant.all(("unlink", {"parent": w.top, "name": name}) for name in names)
    moves = [
        {"directory": page.directory, "entry": entry.entry, "parent": w.bottom, "name": entry.name}
        for page in w.admin.call("Admin.ListTrash", volume=VOLUME)
        for entry in page.entries
        if entry.parent == w.top
    ]
    yield
    w.admin.call("Admin.Restore", volume=VOLUME, moves=moves[: trash_admin.MOVES_MAX])


def _restore_removed(w: Inputs) -> Iterator[None]:
    names = [w.name() for _ in range(trash_admin.MOVES_MAX // 4)]
    w.tenant.all(("mknod", {"parent": w.bottom, "name": name, "mode": 0o100644}) for name in names)
    w.tenant.all(("unlink", {"parent": w.bottom, "name": name}) for name in names)
    yield
    w.admin.call("Admin.RestoreRemoved", volume=VOLUME, paths=[b""])


def _evict(w: Inputs) -> Iterator[None]:
    w.tenant.all(("unlink", {"parent": w.bottom, "name": name}) for name in w.large_files())
    yield
    for budget in (1, 0):
        w.admin.call("Admin.SetQuota", account={"volume": VOLUME, "number": w.top}, trash_bytes=budget, trash_inodes=budget)
        w.leader.settle()


def _revoked_token(w: Inputs) -> Iterator[None]:
    limit, certs = grants.Grant(TENANT, grants.Role.MOUNT, VOLUME, _WIDE), w.leader.plan.certs
    chain, key = load_certificates(certs / f"{TENANT}.crt"), (certs / f"{TENANT}.key").read_bytes()
    token = tokens.create(limit, "job", time.time(), 3600, chain, key)
    yield
    w.admin.call("Admin.RevokeToken", token=token)


def _grants(w: Inputs) -> Iterator[None]:
    grant = grants.Grant(TENANT, grants.Role.MOUNT, VOLUME, _WIDE)
    yield
    w.admin.call("Admin.AddGrant", grant_json=grants.encode(grant))
    w.admin.call("Admin.RevokeGrant", name=TENANT, role="mount", volume=VOLUME, path=_WIDE)


def _digest(w: Inputs) -> Iterator[None]:
    yield
    w.admin.call("Admin.Digest", index=w.admin.call("Admin.MarkDigest")[0].index, timeout_ms=300_000)


def _follow(w: Inputs) -> Iterator[None]:
    last = w.admin.call("Changelog.Stat")[0]
    yield
    for batch in w.admin.stream("Changelog.Follow", after=max(last.first - 1, 0)):
        if batch.last >= last.last:
            break


def _repair(w: Inputs) -> Iterator[None]:
    """Add keys, and remove them again."""
    added = [keys.xattr(w.top, b"user.%d" % number) for number in range(repair.CHANGES_MAX)]
    yield
    w.admin.call("Admin.Repair", changes=[{"key": key, "value": b"x"} for key in added])
    w.admin.call("Admin.Repair", changes=[{"key": key, "expected": digest(b"x"), "remove": True} for key in added])


def _back_up(w: Inputs) -> Iterator[None]:
    """Write the first base, then make an earlier backup, and delete it."""
    key = w.leader.plan.directory / "recovery.key"
    yield
    w.leader.keelfs("backup", "setup", w.leader.node.listen, "--store", w.store, "--recovery-key", str(key))
    [backup] = w.admin.call("Admin.RunBackup", volume=VOLUME)
    w.admin.call("Admin.KeptForBackups", volume=VOLUME)
    w.admin.call("Admin.KeptData", volume=VOLUME)
    w.admin.call("Admin.DeleteBackup", volume=VOLUME, uuid=backup.uuid, name=backup.name)


def _load(w: Inputs) -> Iterator[None]:
    """Restore the backup as a new volume, on which the next row runs fsck.

    The result is partial, because the slices have no objects.
    """
    url = w.leader.url("restored")
    yield
    w.leader.keelfs("backup", "restore", w.leader.url(VOLUME), url, allowed=ExitCode.PARTIAL)


def _destroy(w: Inputs) -> Iterator[None]:
    w.leader.keelfs("fsck", w.leader.url("restored"), "--metadata-only")
    yield
    w.admin.call("Admin.DestroyVolume", name="restored", force=True)


def _in_volume(name: str, field: str = "volume", **fields: Any) -> Row:
    return _once(name, lambda _: {field: VOLUME, **fields})


def _rows(names: str, row: Row) -> dict[str, Row]:
    return dict.fromkeys(names.split(), row)


#: In the order in which they run. Names that share a row are measured together.
WORST: Final[dict[str, Row]] = {
    "lookup": _once("lookup", lambda w: {"parent": w.bottom, "name": b"linked", "cred": CRED, "hold": True}),
    **{name: _for_each_file(name) for name in ("getattr", "listxattr", "statfs")},
    "access": _for_each_file("access", lambda _, ino: {"ino": ino, "mask": 4, "cred": CRED}),
    "open": _for_each_file("open", lambda _, ino: {"ino": ino, "flags": 2, "want_slices": True, "cred": CRED}),
    "read_slices": _for_each_file("read_slices", lambda _, ino: {"ino": ino, "chunks": 64, "owners": True}),
    "read_digests": _once("read_digests", _first_slice),
    "check_blocks": _once("check_blocks", _first_slice),
    "getxattr": _once("getxattr", lambda w: {"ino": w.inheriting, "name": acl.ACCESS, "cred": CRED}),
    "readlink": _once(
        "readlink", lambda w: {"ino": ino_of(w.tenant.do("symlink", parent=w.bottom, name=w.name(), target=b"x" * 4095))}
    ),
    "readdir": _readdir,
    "resolve": _once("resolve", _resolve),
    "reserve_quota": _for_each_file("reserve_quota", lambda _, ino: {"ino": ino, "needed": 1, "wanted": 1 << 20}),
    "create": _creating("create", mode=0o644),
    "mkdir": _creating("mkdir", mode=0o755),
    "mknod": _creating("mknod", mode=0o010644),
    "symlink": _creating("symlink", target=b"x" * model.SYMLINK_MAX),
    "tmpfile": _creating("tmpfile", mode=0o644),
    "link": _for_each_file("link", lambda w, ino: {"ino": ino, "parent": w.chains[1][-1], "name": w.name(), "cred": CRED}),
    "unlink": _unlink,
    "rmdir": _rmdir,
    "rename": _rename,
    "list_removed": _once("list_removed"),
    "admin_call": _once("admin_call", lambda _: {"method": "Changelog.Stat"}),  # the other methods have their own rows
    **_rows("create_snapshot list_snapshots measure_snapshot get_schedule", _snapshots),
    **_rows("list_changed compare_entries hold_snapshot delete_snapshot schedule_snapshots", _snapshots),
    **_rows("acquire_lease load_entries reserve_headroom rotate_lease SetClaims", _acquire_lease),
    "log_held": _log_held,
    "create_file": _create_file,
    "run": _run,
    **_rows("commit_slices Recharge", _commit_slices),
    "setattr": _setattr,
    "fallocate": _fallocate,
    "copy_range": _copy_range,
    "compact_chunk": _compact_chunk,
    "repack": _repack,
    **_rows("take_deletes finish_deletes", _deletes),
    "note_reads": _once("note_reads", _note_reads),
    "setxattr": _setxattr,
    "removexattr": _once("removexattr", _removexattr),
    "set_flags": _for_each_file("set_flags", lambda _, ino: {"ino": ino, "flags": 0x40, "cred": CRED}),
    **_rows("set_lock get_lock lock_wait cancel_lock", _locks),
    "allocate_ids": _allocate_ids,
    "OpenSession": _open_session,
    "CloseSession": _close_session,
    "Admin.EvictSession": _evict_session,
    "Reap": _reap,
    "Sweep": _evict,
    **_rows("clone clone_progress GrowClone", _clone),
    **_rows("Admin.RemoveTree RemoveTree DropClone", _remove_tree),
    "Admin.Restore": _restore,
    "Admin.RestoreRemoved": _restore_removed,
    **{name: _in_volume(name) for name in ("Admin.ListTrash", "Admin.Dump", "Activity.Overview", "Activity.Mounts")},
    "Admin.RecentTrash": _in_volume("Admin.RecentTrash", search=b"x"),
    "Admin.InodeInfo": _for_each_file("Admin.InodeInfo", lambda _, ino: {"volume": VOLUME, "ino": ino}),
    **_rows(
        "Admin.SetQuota SetQuota",
        _once("Admin.SetQuota", lambda w: {"account": {"volume": VOLUME, "number": w.bottom}, **QUOTA}),
    ),
    **_rows("Admin.SetPolicy SetPolicy Expire Admin.PreviewPolicy Admin.RunPolicies Admin.ListPolicies", _policies),
    **_rows("Admin.SetJunction SetJunction Admin.ListJunctions", _junctions),
    "Admin.GetQuota": _once("Admin.GetQuota", lambda w: {"volume": VOLUME, "number": w.bottom}),
    "Admin.ListQuotas": _in_volume("Admin.ListQuotas", all=True),
    "Admin.Summary": _in_volume("Admin.Summary", depth=summaries.DEPTH_MAX, entries=summaries.ENTRIES_MAX),
    "Admin.Scan": _in_volume("Admin.Scan", find={"details": True}),
    "Admin.GetVolume": _in_volume("Admin.GetVolume", "name"),
    **_rows("Admin.SetVolume SetVolume", _in_volume("Admin.SetVolume", "name", settings_json='{"trash_days": 2}')),
    **_rows("Admin.AddGrant AddGrant Admin.RevokeGrant RevokeGrant", _grants),
    **_rows("Admin.RevokeToken RevokeToken", _revoked_token),
    **{f"Admin.{name}": _once(f"Admin.{name}") for name in ("Status", "ListVolumes", "ListGrants", "OwnGrants", "Members")},
    **{f"Admin.{name}": _once(f"Admin.{name}") for name in ("Checkpoint", "SlicesInUse", "SaveImage")},
    **{f"Admin.{name}": _once(f"Admin.{name}") for name in ("MissingCopies", "ReleaseBallast")},
    **_rows("Admin.MarkDigest Admin.Digest", _digest),
    "Activity.History": _in_volume("Activity.History", span_s=1 << 30),
    **{name: _once(name) for name in ("Activity.Timeline", "Activity.NearlyFull", "Changelog.Stat", "Changelog.Sync")},
    "Changelog.Watch": _in_volume("Changelog.Watch", path=_WIDE, once=True),
    "Changelog.Follow": _follow,
    **_rows("Admin.Repair Repair", _repair),
    **_rows("Admin.SetBackups SetBackups Admin.RunBackup Admin.KeptForBackups Admin.KeptData Admin.DeleteBackup", _back_up),
    **_rows("Admin.BeginLoad BeginLoad Admin.LoadNodes LoadNodes Admin.FinishLoad FinishLoad", _load),
    **_rows("Admin.DestroyVolume DestroyVolume", _destroy),
}

WITHOUT_ROW: Final = {
    "no client can make their input large": (
        *(
            "confirm",
            "await_acknowledged",
            "return_quota",
            "join_group",
            "Admin.CreateVolume",
            "CreateVolume",
            "Admin.Finalize",
            "Admin.KeepLeadership",
        ),
        *("RaiseFormat", "Admin.AddMember", "Admin.PromoteMember", "Admin.RemoveMember", "Admin.TransferLeadership"),
        *("EndMirror", "TurnMirror", "NoteMirror", "ForgetMirror", "Fence", "MirrorStore", "MirrorSource", "Admin.Introduce"),
        *("Admin.NoteStall", "report_owner", "SkipNumbers", "Admin.GetBackups", "Admin.NoteRehearsal", "NoteRehearsal"),
        *("NoteLag", "Admin.ReleaseDeletions", "ReleaseDeletions"),
        *("judge_marks", "offer_mark", "Admin.JudgeMarks"),
        *("Admin.ListGroups", "Admin.SetGroup", "Admin.ReadCatalog", "Admin.SetPlace", "SetGroup", "SetPlace", "JoinCatalog"),
        *[name for name in CALLS if name.startswith("Mirror.")],
    ),
    "they need S3 and concern one block, and `check_blocks` makes the same checks": (
        "probe_store",
        "file_urls",
        "slice_urls",
        "read_block",
    ),
    "it needs a store; one step is the first half of `compact_chunk`, and the rest is paced": ("check_copy",),
    "they carry the requests about snapshots above": ("Admin.ReadSnapshots", "Admin.ChangeSnapshots", "Admin.RestoreSnapshot"),
    "only servers send their keys, in batches of a bounded size": (
        *("Admin.MoveVolume", "Admin.AbortMove", "Admin.GetMove"),
        *("Admin.MoveStep", "LeaveVolume", "ReceiveVolume", "RaiseNumbers"),
    ),
    "they need a store with classes; the walk is paced, and a batch has 64 slices": ("Admin.RecallFiles", "ChangeClasses"),
    "they walk a volume's snapshots, which is paced": ("Admin.ListDumps", "Admin.ReleaseDump"),
    "it only waits for the store": ("Admin.FlushBackups",),
    "a receipt has a bounded size, and a step deletes 500 of them": ("settle", "ExpireReceipts"),
    "a step writes 1,024 small keys, or looks up 32 directories": (
        *("NoteLostChanges", "TrimLostChanges"),
        "Admin.DismissLostChanges",
    ),
    "it rewrites one record of a bounded size": ("NoteSession", "NoteTenant"),
    "a step reads 500 entries and directories, and the rest of one way": ("RecordWays",),
    "it charges the directories above one file, as a create does": ("CountRemoved",),
    "it applies one of the entries above": ("MirrorRecord",),
}
