"""Nodes and mounts that are broken on purpose, each in one way: `python -m jepsen.defects NAME server ...` in the place of
`keelfs server ...`.

A judge that has never found anything proves nothing. Each defect is a mistake that somebody could make, with the workload and
the nemesis that must find it. Nothing of this is in the product: the harness starts this file in the place of `keelfs`.
"""

from __future__ import annotations

import asyncio
import hmac
import os
import sys
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any, Final

SERVER: Final = "server"
MOUNT: Final = "mount"
_LATER_S: Final = 0.2
_SOME: Final = 50  # of so many operations one is mistreated


def patch(owner: Any, **parts: Any) -> None:
    for name, part in parts.items():
        getattr(owner, name)  # after a rename, the patch must fail rather than leave the code intact
        setattr(owner, name, part)


def never_syncs() -> None:
    """The log says that everything is durable, and keeps it in memory: what a power loss does to a node that forgot fsync."""
    from keelfs.raft.log.raft_log import RaftLog

    patch(RaftLog, durable_index=property(lambda log: log.last_index), dirty=property(lambda log: False))


def writes_to_memory() -> None:
    """The log is written without waiting for the disk, which only a power loss shows."""
    from keelfs.raft.log.disk import RealDisk

    def write(disk: Any, fd: int, data: bytes, offset: int) -> None:
        while data:
            count = os.pwrite(fd, data, offset)
            data, offset = data[count:], offset + count

    patch(RealDisk, write_durable=write)


def reads_alone() -> None:
    """A leader answers reads without asking whether it still leads, and never steps down by itself."""
    from keelfs.raft.consensus.node import RaftNode

    patch(
        RaftNode,
        read=lambda node, token: node.events.read_ready(token, node.commit_index),
        _check_quorum=lambda node, now: None,
    )


def commits_alone() -> None:
    """A leader takes for committed what it has on its own disk, and never steps down by itself."""
    from keelfs.raft.consensus.node import RaftNode

    def advance(node: Any) -> None:
        node.commit_index = max(node.commit_index, node.raft_log.durable_index)

    patch(RaftNode, _advance_commit=advance, _check_quorum=lambda node, now: None)


def forgets_answers() -> None:
    """What is sent again is done again."""
    from keelfs.core import keys, machine

    original = machine._apply_item

    def apply(txn: Any, version: int, times: Any, accounting: Any, item: Any, fence: Any) -> Any:
        if item.session and item.seq:
            txn.delete(keys.result(item.session, item.seq))
        return original(txn, version, times, accounting, item, fence)

    patch(machine, _apply_item=apply, find_result=lambda txn, session, seq: None)


def forgets_request_ids() -> None:
    """A new leader does not recognize the request IDs that the old one has seen."""
    from keelfs.core import receipts

    original, salt = receipts.ticket, os.urandom(8)
    patch(receipts, ticket=lambda request_id, arguments: original(salt + request_id, arguments))


def locks_for_all() -> None:
    """No lock is in the way of another one."""
    from keelfs.core.lock.locks import Lock

    patch(Lock, blocks=lambda lock, wanted: False)


def reaps_too_early() -> None:
    """A new leader removes files without a name before clients have said what they hold open."""
    from keelfs.metaserver.background.orphans import Orphans

    original = Orphans.load

    def load(orphans: Any, inodes: Any) -> None:
        original(orphans, inodes)
        orphans.end_grace()

    patch(Orphans, load=load)


def trusts_the_clock() -> None:
    """Things expire by the leader's clock, and the cluster's time never runs back."""
    from keelfs.metaserver.node_time import NodeTime

    def now_ns(node: Any) -> int:
        return int(max(node.clock_ns(), node._logged_ns()))

    patch(NodeTime, steady_ns=now_ns, wall_ns=now_ns)


def no_quotas() -> None:
    """Accounts are kept and never looked at."""
    from keelfs.core.space.accounting import UsageAccounting

    patch(UsageAccounting, _require=lambda *_: None)


def numbers_again() -> None:
    """The number of the youngest file is given once more when that file is gone."""
    from keelfs.core import keys, numbers

    original = numbers.counter

    def counter(txn: Any, key: bytes) -> int:
        number = original(txn, key)
        return number - 1 if key == keys.NEXT_INO and txn.get(keys.inode(number - 1)) is None else number

    patch(numbers, counter=counter)


class _Forgetful:
    """A transaction that reads, and writes nothing."""

    def __init__(self, txn: Any) -> None:
        self.get, self.scan = txn.get, txn.scan

    def put(self, key: bytes, value: bytes) -> None: ...
    def delete(self, key: bytes) -> None: ...


def drops_writes() -> None:
    """One attribute of fifty is acknowledged and not stored."""
    from keelfs.core import entry, machine

    original = machine.OPS[entry.SetXattr]

    def apply(txn: Any, ctx: Any, op: Any) -> Any:
        return original.apply(txn if ctx.version % _SOME else _Forgetful(txn), ctx, op)

    machine.OPS[entry.SetXattr] = original._replace(apply=apply)


def skips_changes() -> None:
    """One entry of fifty is not told to those who follow the changelog."""
    from keelfs.metaserver.admin.change_descriptions import Describer

    original = Describer.changes

    async def changes(describer: Any, record: Any) -> AsyncIterator[Any]:
        async for change in original(describer, record):
            if change.index % _SOME:
                yield change

    patch(Describer, changes=changes)


def answers_behind() -> None:
    """A mirror answers a mount that wants `strong` reads without asking how far its source is."""
    from keelfs.metaserver.mirror.forwarded_session import ForwardedSession

    original = ForwardedSession.__init__

    def init(relay: Any, *words: Any, strong: bool, **options: Any) -> None:
        original(relay, *words, strong=False, **options)

    patch(ForwardedSession, __init__=init)


def answers_from_old_state() -> None:
    """A proxy acts on the leader's frames at once, and answers from a state that has not reached the leader's."""
    from keelfs.metaserver.proxy.uplink import Uplink

    original = Uplink.frame

    def frame(uplink: Any, received: Any) -> None:
        received.index = 0
        original(uplink, received)

    patch(Uplink, frame=frame)


def reads_without_lease() -> None:
    """A proxy answers reads from its own state without a shared lease."""
    from keelfs.metaserver.proxy.shared_leases import SharedLeases

    patch(SharedLeases, defers=lambda *_, **__: False)


def saves_no_data() -> None:
    """A snapshot keeps the old names and attributes of files, but not their old data."""
    from keelfs.core import keys
    from keelfs.core.snapshots import preserving

    original = preserving._needs_saving

    patch(preserving, _needs_saving=lambda of, key, old, new: key[:1] != keys.CHUNK and original(of, key, old, new))


def overlooks_leases() -> None:
    """A leader creates a snapshot without asking leaseholders for their unsent changes."""
    from keelfs.metaserver.lease import admission

    original = admission._sums_up

    patch(admission, _sums_up=lambda stream, kind, message: kind != "create_snapshot" and original(stream, kind, message))


def leaves_changes_behind() -> None:
    """The source of a move does not send what has changed between its last round and the pause."""
    from keelfs.metaserver.groups.departure import Departure

    original = Departure._send_rest

    def send_rest(departure: Any, *words: Any) -> Any:
        departure._take_changed()
        return original(departure, *words)

    patch(Departure, _send_rest=send_rest)


def reaps_on_arrival() -> None:
    """The target of a move removes files without a name before the mounts have said what they hold open."""
    from keelfs.metaserver.leader.background_work import BackgroundWork

    original = BackgroundWork.begin_grace

    def begin_grace(work: Any, volume: int) -> None:
        original(work, volume)
        work.end_grace()

    patch(BackgroundWork, begin_grace=begin_grace)


def hears_nothing() -> None:
    """A mount does not listen when it is told that others have changed something."""
    from keelfs.client.files.metadata_cache import MetadataCache

    original = MetadataCache.notified

    def notified(knowledge: Any, notification: Any) -> None:
        if not str(notification.WhichOneof("what")).startswith("inval"):
            original(knowledge, notification)

    patch(MetadataCache, notified=notified)


def closes_too_early() -> None:
    """A mount answers fsync, close and rename before the data is stored; that is done a moment later."""
    from keelfs.client.files.file_table import FileTable
    from keelfs.client.files.namespace import Namespace

    original = FileTable._store_remaining

    async def later(io: Any, file: Any) -> None:
        await asyncio.sleep(_LATER_S)
        await original(io, file)

    patch(FileTable, flush=lambda *_: None, fsync=lambda *_: None, _store_remaining=later)
    patch(Namespace, _store_named=lambda *_: asyncio.sleep(0))


def acknowledges_too_early() -> None:
    """A mount acknowledges the changes of others before its kernel has dropped the old state."""
    from keelfs.client.session.acknowledger import Acknowledger
    from keelfs.fuseclient.kernel.notify import KernelNotifier

    write = KernelNotifier._write

    def write_late(*arguments: Any) -> bool:
        """Harmless by itself. Without it, the kernel nearly always wins the race against the other mount."""
        time.sleep(0.02)
        return write(*arguments)

    def take(acknowledger: Any, frame: Any) -> None:
        acknowledger._pending[frame.notice] = True
        acknowledger._report()

    patch(Acknowledger, take=take)
    patch(KernelNotifier, _write=write_late)


def returns_too_early() -> None:
    """A mount returns a leased directory, and answers fsync, and only sends its changes a moment later."""
    from keelfs.client.lease.journal import Journal
    from keelfs.client.session.sender import RequestSender

    original = RequestSender.write_back

    async def later(sender: Any, request: Any) -> Any:
        await asyncio.sleep(_LATER_S)
        return await original(sender, request)

    patch(Journal, when_answered=lambda journal, last, then: then())
    patch(RequestSender, write_back=lambda sender, request: asyncio.ensure_future(later(sender, request)))


def ignores_recalls() -> None:
    """A mount answers a recall, and goes on using the directory as its own."""
    from keelfs.client.lease.held_directories import HeldDirectories

    patch(HeldDirectories, recall=HeldDirectories._give_back)


def sends_backwards() -> None:
    """A mount sends the changes in its leased directories in the wrong order."""
    from keelfs.client.lease.journal import Journal

    original = Journal.add

    def add(journal: Any, made: Any, kind: str, *rest: Any) -> None:
        """A new directory overtakes the changes that wait for a pack. It names none of them, so the service cannot tell."""
        original(journal, made, "link" if kind == "mkdir" else kind, *rest)  # no batch takes a link
        if kind == "mkdir" and journal._queue and not journal.has_failed:
            journal._ship(made.request, [journal._queue.pop()])

    patch(Journal, add=add)


def creates_ahead() -> None:
    """A mount sends a create ahead of the file's data, and `close` does not wait."""
    from keelfs.client.lease.batcher import Batcher

    patch(Batcher, add=lambda *_: None)


def trusts_strangers() -> None:
    """A member of a cache group does not check the proof of the other side, nor the digests that would reveal its blocks."""
    from keelfs.client.group import handshake

    patch(handshake, hmac=SimpleNamespace(digest=hmac.digest, compare_digest=lambda one, other: True))
    trusts_members()


def trusts_members() -> None:
    """A mount verifies the blocks of its cache group only against themselves, and not against their digests."""
    from keelfs.client.group.cache_group import CacheGroup
    from keelfs.objects import block

    original = CacheGroup._proven_trailer

    def trusting(group: Any, ref: Any, digest: bytes, end: bytes) -> Any:
        length = block.hashes_bytes(ref.size)
        return original(group, ref, block.digest_of(end[:-length], end[-length:], ref.size), end)

    patch(CacheGroup, _proven_trailer=trusting)


def waits_for_members() -> None:
    """A mount waits a minute for a silent member of its cache group."""
    from keelfs.client.group.peers import Peers

    original = Peers.__init__

    def patient(peers: Any, membership: Any, settings: Any, threads: Any) -> None:
        original(peers, membership, replace(settings, silence_s=60.0, deadline_s=60.0), threads)

    patch(Peers, __init__=patient)


def ignores_claims() -> None:
    """Others may change a directory as soon as its lease is revoked."""
    from keelfs.metaserver.lease.claims import Claims

    patch(Claims, blocker=lambda *_: 0)


def archives_late() -> None:
    """The leader uploads its log to the backups only once a minute."""
    from keelfs.metaserver.backup import archiver

    patch(archiver, INTERVAL_S=60.0)


@dataclass(frozen=True, slots=True)
class Defect:
    """`where`: in which processes. `workload`, `nemesis` and `mounts_at`: the run that must find it."""

    name: str
    where: str
    workload: str
    nemesis: str
    patch: Callable[[], None]
    mounts_at: str = "leader"  # through proxies, answers come later, which can hide a defect of something else

    @property
    def what(self) -> str:
        """The first paragraph of what the patch says of itself."""
        return " ".join((self.patch.__doc__ or "").split())


_ALL: Final = (
    Defect("never-syncs", SERVER, "names", "kill-all", never_syncs),
    Defect("writes-to-memory", SERVER, "names", "power", writes_to_memory),
    Defect("reads-alone", SERVER, "register", "cut-leader", reads_alone),
    Defect("commits-alone", SERVER, "names", "cut-leader", commits_alone),
    Defect("forgets-answers", SERVER, "renames", "deaf-client", forgets_answers),
    Defect("forgets-request-ids", SERVER, "grpc", "kill-leader", forgets_request_ids),
    Defect("locks-for-all", SERVER, "locks", "none", locks_for_all),
    Defect("reaps-too-early", SERVER, "unlinked", "kill-leader", reaps_too_early),
    Defect("trusts-the-clock", SERVER, "times", "clock-days", trusts_the_clock),
    Defect("no-quotas", SERVER, "bank", "none", no_quotas),
    Defect("numbers-again", SERVER, "numbers", "none", numbers_again),
    Defect("drops-writes", SERVER, "register", "none", drops_writes),
    Defect("skips-changes", SERVER, "changes", "none", skips_changes),
    Defect("answers-behind", SERVER, "mirrors", "mirror", answers_behind),
    Defect("answers-from-old-state", SERVER, "coherence", "none", answers_from_old_state, mounts_at="all"),
    Defect("reads-without-lease", SERVER, "coherence", "none", reads_without_lease, mounts_at="all"),
    Defect("saves-no-data", SERVER, "snapshots", "none", saves_no_data),
    Defect("overlooks-leases", SERVER, "snapshots", "none", overlooks_leases),
    Defect("ignores-claims", SERVER, "lock-names", "cut-client", ignores_claims),
    Defect("leaves-changes-behind", SERVER, "names", "move", leaves_changes_behind),
    Defect("reaps-on-arrival", SERVER, "unlinked", "move", reaps_on_arrival),
    Defect("archives-late", SERVER, "restores", "lose-cluster", archives_late),
    Defect("hears-nothing", MOUNT, "names", "none", hears_nothing),
    Defect("closes-too-early", MOUNT, "versions", "none", closes_too_early),
    Defect("acknowledges-too-early", MOUNT, "coherence", "none", acknowledges_too_early),
    Defect("returns-too-early", MOUNT, "coherence", "none", returns_too_early),
    Defect("ignores-recalls", MOUNT, "coherence", "none", ignores_recalls),
    Defect("sends-backwards", MOUNT, "crash-order", "kill-client", sends_backwards),
    Defect("creates-ahead", MOUNT, "crash-order", "kill-client", creates_ahead),
    Defect("trusts-strangers", MOUNT, "models", "group-impostor", trusts_strangers),
    Defect("trusts-members", MOUNT, "models", "group-liar", trusts_members),
    Defect("waits-for-members", MOUNT, "models", "group-freeze", waits_for_members),
)
DEFECTS: Final = {defect.name: defect for defect in _ALL}


def main() -> None:
    """`keelfs` with its own arguments, after the patch."""
    from keelfs.cli.main import main as keelfs

    name, *words = sys.argv[1:]
    defect = DEFECTS[name]
    if words and words[0] == defect.where:
        defect.patch()
    sys.argv = ["keelfs", *words]
    keelfs()


if __name__ == "__main__":
    main()
