"""Kernel notifications: their encoding, and their queue, which deduplicates, is bounded, and never blocks its producers."""

from __future__ import annotations

import asyncio
import errno
import socket
import stat
import struct
import threading
from collections.abc import Iterator
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from keelfs.base.errors import FsError
from keelfs.client.attr import Attr
from keelfs.fuseclient.kernel import dentries, notify, routes
from keelfs.fuseclient.kernel.dentries import BRIEF_WAIT_S, Dentries
from keelfs.fuseclient.kernel.nodes import NodeTable
from keelfs.fuseclient.kernel.notify import DeviceChannel, KernelNotifier
from keelfs.fuseclient.kernel.protocol import Opcode
from keelfs.protos.attr_layout import ATTR
from tests.kit.waiting import DEADLINE_S, wait_for


def attr(ino: int) -> Attr:
    return Attr(struct.pack("<Q", ino).ljust(ATTR.size, b"\0"))


def test_notifications_match_the_kernels_struct_layouts() -> None:
    assert notify.inval_inode(9, data=True) == struct.pack("<IiQQqq", 40, 2, 0, 9, 0, 0)
    assert notify.inval_inode(9, data=False) == struct.pack("<IiQQqq", 40, 2, 0, 9, -1, 0)
    assert notify.inval_entry(9, b"name", 1) == struct.pack("<IiQQII", 37, 3, 0, 9, 4, 1) + b"name\0"


class Listener:
    """A fake kernel that receives notifications.

    It knows the inodes below 1000, of which 77 is the root, and has just looked up the names `a` and `b` in 9 and 77.
    """

    def __init__(self, *, tracks_names: bool = True) -> None:
        self.ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.ours.settimeout(DEADLINE_S)
        self.now_s = 0.0
        self.nodes = NodeTable(77)
        self.nodes.add_all(range(2, 1000))
        self.dentries = Dentries(self.nodes, lambda: self.now_s)
        for directory in (9, 77):
            self.dentries.add(directory, [(b"a", attr(20)), (b"b", attr(21))], 1.0)
        with theirs:
            self.channel = DeviceChannel(theirs.fileno())
        self.notifier = KernelNotifier(self.channel, self.nodes, self.dentries if tracks_names else None)

    def messages(self, count: int) -> list[bytes]:
        return [self.ours.recv(4096) for _ in range(count)]


@pytest.fixture
def listener() -> Iterator[Listener]:
    kernel = Listener()
    yield kernel
    kernel.notifier.close()
    kernel.ours.close()


def test_a_queued_invalidation_expires_a_newly_looked_up_name_instead_of_dropping_it(listener: Listener) -> None:
    """Dropping the name would detach whatever has been mounted on it since."""
    listener.notifier.invalidate_entry(9, b"a")
    listener.dentries.add(9, [(b"a", attr(30))], 1.0)
    listener.notifier.start(expires_names=True)
    assert notify.inval_entry(9, b"a", 1) in listener.messages(2)


def test_no_directory_is_renamed_to_a_name_that_is_being_dropped(listener: Listener, monkeypatch: pytest.MonkeyPatch) -> None:
    """The drop would wait for the rename, and then detach the mounts below the directory."""
    monkeypatch.setattr(dentries, "identity_of", lambda attr: stat.S_IFDIR >> 12)
    listener.dentries.add(9, [(b"b", attr(21))], 0.0)
    port = Mock(nodes=listener.nodes, dentries=listener.dentries, notifier=listener.notifier)
    request = SimpleNamespace(newdir=9, name=b"b", newname=b"a", flags=0)
    rename = partial(routes.routes(0)[Opcode.RENAME].call, port, 9, request, None)
    listener.notifier.invalidate_entry(9, b"a")
    messages = iter(listener.notifier.names.queued[9, b"a"])
    assert next(messages) == notify.inval_entry(9, b"a", 0)
    with pytest.raises(FsError, match="ESTALE"):
        rename()
    assert not list(messages)
    rename()
    assert listener.dentries.get(9, b"a") is not None, "a later drop must spare the name"


@pytest.mark.parametrize("change", ["none", "before", "during", "doubt"])
def test_a_rename_target_expires_in_the_kernel_if_another_mount_changed_the_source(listener: Listener, change: str) -> None:
    """Regression: the drop of the old name waited for the rename and found nothing, so the new name resolved to the replaced
    file.
    """
    port = Mock(nodes=listener.nodes, dentries=listener.dentries, notifier=listener.notifier)
    request, route = SimpleNamespace(newdir=77, name=b"a", newname=b"b", flags=0), routes.routes(0)[Opcode.RENAME]
    listener.notifier.start(expires_names=True)
    with listener.notifier.names.wake:  # the thread cannot write meanwhile
        if change == "before":
            listener.notifier.invalidate_entry(9, b"a")
        route.call(port, 9, request, None)
        if change == "during":
            listener.notifier.invalidate_entry(9, b"a")
        if change == "doubt":
            listener.notifier.expire_directory(9)
        route.encode(port, 1, 9, request, None)
        assert listener.notifier.names.queued.get((77, b"b")) == (
            None if change == "none" else [notify.inval_entry(1, b"b", 1)]
        )


async def test_renaming_a_missing_name_over_a_directory_returns_estale(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After ENOENT, the kernel would drop both names."""
    monkeypatch.setattr(dentries, "identity_of", lambda attr: stat.S_IFDIR >> 12)
    listener.dentries.add(9, [(b"b", attr(21))], 1.0)
    port = Mock(nodes=listener.nodes, dentries=listener.dentries, notifier=listener.notifier)
    port.operations.names.rename = AsyncMock(side_effect=FsError(errno.ENOENT))
    with pytest.raises(FsError, match="ESTALE"):
        await routes.routes(0)[Opcode.RENAME].call(port, 9, SimpleNamespace(newdir=9, name=b"a", newname=b"b", flags=0), None)


def test_an_expired_name_stays_in_the_dentry_table(listener: Listener) -> None:
    """Otherwise a failed lookup would detach the mounts on it."""
    listener.notifier.expire_entry(9, b"a")
    assert listener.dentries.get(9, b"a") is not None


def test_attribute_invalidation_does_not_wait_for_the_queued_drop_of_a_listing(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    listener.notifier.start(expires_names=True)
    monkeypatch.setattr(listener.notifier.pages, "put", Mock())
    listener.notifier.invalidate_entry(9, b"unknown")
    listener.notifier.invalidate_inode(9, data=False)
    assert listener.messages(1) == [notify.inval_inode(9, data=False)]


def test_queued_notifications_are_sent_once(listener: Listener) -> None:
    notifier = listener.notifier
    for _ in range(3):
        notifier.invalidate_inode(9, data=False)
        notifier.invalidate_inode(10, data=True)
        notifier.invalidate_inode(10, data=False)
        notifier.invalidate_entry(77, b"a")
        notifier.invalidate_inode(5000, data=True)
        notifier.invalidate_entry(5000, b"a")
    notifier.start(expires_names=True)
    assert set(listener.messages(5)) == {
        notify.inval_entry(1, b"a", 1),
        notify.inval_entry(1, b"a", 0),
        notify.inval_inode(9, data=True),
        notify.inval_inode(10, data=True),
        notify.inval_inode(1, data=True),
    }
    wait_for(lambda: notifier.sent == 5, "the count")


def test_attributes_are_invalidated_synchronously(listener: Listener) -> None:
    """Otherwise a file that is opened right afterwards would be read only up to its old size."""
    notifier = listener.notifier
    notifier.start(expires_names=True)
    listener.ours.setblocking(False)
    notifier.invalidate_inode(9, data=False)
    assert listener.messages(1) == [notify.inval_inode(9, data=False)]
    notifier.invalidate_inode(10, data=True)
    listener.ours.settimeout(DEADLINE_S)
    assert set(listener.messages(2)) == {notify.inval_inode(10, data=False), notify.inval_inode(10, data=True)}
    wait_for(lambda: notifier.sent == 1, "the count")


def test_an_older_kernel_gets_no_expire_flag(listener: Listener) -> None:
    listener.notifier.start(expires_names=False)
    listener.notifier.invalidate_entry(9, b"a")
    assert notify.inval_entry(9, b"a", 0) in listener.messages(3)


def test_an_older_kernel_is_not_notified_of_a_name_that_may_be_unchanged(listener: Listener) -> None:
    """Regression: after a killed caller's rename had failed, the notification detached the mounts below its names."""
    listener.notifier.expire_entry(9, b"a")  # before `start`, which would write the queue
    assert not listener.notifier.names.queued


def test_a_changed_dentry_is_dropped_but_a_possibly_stale_dentry_is_only_expired(listener: Listener) -> None:
    """Regression: a caller that woke up after the expiry renewed the TTL of a renamed file's old name."""
    listener.notifier.start(expires_names=True)
    listener.notifier.invalidate_entry(9, b"a")
    listener.notifier.expire_entry(77, b"a")
    assert {notify.inval_entry(9, b"a", 0), notify.inval_entry(1, b"a", 1)} < set(listener.messages(7))


def test_a_drop_of_pages_follows_each_invalidation_of_a_changed_file(listener: Listener) -> None:
    """Regression: a READ that began between an early drop of pages and the invalidation seemed safe, and returned zeros."""
    listener.notifier.start(expires_names=True)
    for _ in range(100):
        listener.notifier.invalid.note_answer(0, [10], is_change=False)
        listener.notifier.invalidate_inode(10, data=False, old_size=1)
        assert listener.messages(2) == [notify.inval_inode(10, data=False), notify.inval_inode(10, data=True)]


def test_expiring_all_names_sends_one_kernel_notification_per_cached_name(listener: Listener) -> None:
    listener.dentries.add(9, [(b"without a lifetime", attr(22))], 0)
    listener.notifier.start(expires_names=True)
    listener.notifier.expire_names()
    assert set(listener.messages(4)) == {notify.inval_entry(at, name, 1) for at in (9, 1) for name in (b"a", b"b")}
    wait_for(lambda: not listener.notifier.names.busy, "the queue to drain")
    assert listener.notifier.sent == 4


def test_an_uncached_or_expired_name_needs_no_notification(listener: Listener) -> None:
    """A notification needs the directory's lock, for which two mounts that both create files would wait in turn."""
    listener.notifier.invalidate_entry(9, b"new")
    listener.now_s += 60
    listener.notifier.invalidate_entry(9, b"a")
    listener.notifier.expire_names()
    assert not listener.notifier.names.queued


def test_a_remote_change_marks_directories_but_not_files_as_contended(listener: Listener) -> None:
    listener.dentries.moved(500, (9, b"empty directory"))
    for ino in (500, 501):
        listener.notifier.note_remote_change(ino)
    assert (listener.dentries.is_contended(500), listener.dentries.is_contended(501)) == (True, False)


def test_a_directory_is_contended_for_a_while_after_a_change(listener: Listener) -> None:
    listener.notifier.invalidate_entry(9, b"new")
    assert (listener.dentries.is_contended(9), listener.dentries.is_contended(77)) == (True, False)
    listener.now_s += dentries.CONTENDED_S
    assert not listener.dentries.is_contended(9)


@pytest.mark.parametrize(("changes", "contended_s"), [(1, 1.0), (3, 5.0), (100, dentries.CONTENDED_S)])
def test_a_directory_stays_contended_longer_the_longer_it_has_been_changed(
    listener: Listener, changes: int, contended_s: float
) -> None:
    for _ in range(2):  # the first period does not prolong the second
        for _ in range(changes):
            listener.now_s += 0.5
            listener.dentries.contend(9)
        listener.now_s += contended_s - 0.25
        assert listener.dentries.is_contended(9)
        listener.now_s += 0.5
        assert not listener.dentries.is_contended(9)


def test_a_name_may_be_outdated_after_a_slow_rename_although_the_contention_is_over(listener: Listener) -> None:
    listener.dentries.add(9, [(b"a", attr(20))], 60.0)
    assert not listener.dentries.may_be_outdated(9, b"a")
    listener.dentries.contend(9)
    listener.now_s += 5
    assert (listener.dentries.is_contended(9), listener.dentries.may_be_outdated(9, b"a")) == (False, True)


def test_a_renamed_entry_counts_as_cached_even_before_the_reply(listener: Listener) -> None:
    table, old, new = listener.dentries, (9, b"a"), (10, b"c")
    table.before_rename(old, new)
    assert list(table.cached_names(10) or ()) == [b"c"]
    table.renamed(old, new, exchanged=False)
    table.renamed(new, (9, b"b"), exchanged=True)
    assert [(table.get(*place) or [None])[0] for place in (old, new, (9, b"b"))] == [None, 21, 20]


def test_the_dentry_table_shrinks_when_the_kernel_evicts_inodes(listener: Listener) -> None:
    many = range(1000, 50_000)
    listener.nodes.add_all(many)
    listener.dentries.add(10, [(b"%d" % ino, attr(ino)) for ino in many], 3600)
    listener.dentries.note_evicted(len(listener.nodes.forget((ino, 1) for ino in many)))
    assert len(listener.dentries) == 4


@pytest.mark.parametrize("tracks_names", [True, False])
async def test_an_acknowledgement_waits_for_the_ttl_if_the_kernel_cannot_expire_names(
    tracks_names: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The only alternative is to drop the names, which would detach the mounts on them."""
    waits: list[float] = []

    async def sleep(seconds: float) -> None:
        waits.append(seconds)

    monkeypatch.setattr(notify, "time", SimpleNamespace(monotonic=lambda: 0.0))
    monkeypatch.setattr(asyncio, "sleep", sleep)
    listener = Listener(tracks_names=tracks_names)
    listener.notifier.start(expires_names=False)
    listener.notifier.expire_directory(9)
    assert not listener.notifier.names.busy
    await listener.notifier.cleared([])
    assert waits == [BRIEF_WAIT_S]
    listener.notifier.close()
    listener.ours.close()


def test_the_queue_of_untracked_names_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(notify, "ENTRIES_MAX", 3)
    listener = Listener(tracks_names=False)
    for k in range(5):
        listener.notifier.invalidate_entry(9, b"%d" % k)
    assert len(listener.notifier.names.queued) == 3
    listener.notifier.close()
    listener.ours.close()


def test_an_invalidation_is_retried_until_the_kernel_has_the_inode(listener: Listener, monkeypatch: pytest.MonkeyPatch) -> None:
    """The caller that looked up the inode has not yet processed the reply with the old attributes."""
    send, failures = listener.channel.send, [OSError(errno.ENOENT, "")] * 3

    def failing_send(message: bytes) -> None:
        if failures:
            raise failures.pop()
        send(message)

    monkeypatch.setattr(listener.channel, "send", failing_send)
    monkeypatch.setattr(notify, "CACHED_S", 60)
    listener.notifier.start(expires_names=True)
    listener.notifier.invalidate_inode(9, data=False)
    assert listener.messages(1) == [notify.inval_inode(9, data=True)]


def test_closing_the_notifier_stops_its_threads(listener: Listener) -> None:
    listener.notifier.start(expires_names=True)
    listener.notifier.invalidate_inode(9, data=True)
    assert listener.messages(2)
    assert listener.notifier.pages.threads
    for _ in range(2):
        listener.notifier.close()
    assert not any(thread.is_alive() for thread in listener.notifier.pages.threads)
    assert not listener.notifier.names.thread.is_alive()


def test_the_notifier_uses_and_closes_its_own_descriptor() -> None:
    listener = Listener()  # closes the descriptor that it passed to the notifier
    listener.notifier.start(expires_names=True)
    listener.notifier.invalidate_inode(9, data=True)
    assert listener.messages(2)
    listener.notifier.close()
    assert listener.messages(1) == [b""], "it is still open"
    listener.ours.close()


def test_a_lookup_does_not_wait_for_an_invalidation_in_the_directory_it_has_locked(listener: Listener) -> None:
    """Regression: after a stat of a moved directory, the program's next lookup in the former parent took a second."""
    listener.dentries.remove(9, b"a")
    listener.notifier.start(expires_names=True)
    with listener.notifier.former_names.wake, pytest.raises(StopIteration):  # the thread cannot write meanwhile
        listener.notifier.drop_former_name(20, (9, b"a"), locked=9).send(None)
    assert listener.messages(2) == [notify.inval_entry(9, b"a", flags) for flags in (1, 0)]


async def test_invalidating_a_former_name_does_not_wait_behind_blocked_notifications(listener: Listener) -> None:
    """Regression: the notifications waited for the lock of a lookup, which in turn waited for the drop.

    The lookup timed out after a second, and `stat` failed with ESTALE.
    """
    unblocked = threading.Event()
    listener.notifier.names.put("blocked", (b"late" for _ in range(1) if unblocked.wait(DEADLINE_S)))
    listener.notifier.start(expires_names=True)
    try:
        await listener.notifier.drop_former_name(20, (9, b"a"), locked=77)
        assert listener.messages(2) == [notify.inval_entry(9, b"a", flags) for flags in (1, 0)]
    finally:
        unblocked.set()


async def test_an_acknowledgement_waits_for_the_drop_of_a_former_name(listener: Listener) -> None:
    """Regression: the name had left the table, so its invalidation queued nothing, and the other mount's rename returned too
    early.
    """
    listener.notifier.start(expires_names=True)
    with listener.notifier.former_names.wake:  # the thread cannot write meanwhile
        await listener.notifier.drop_former_name(20, (9, b"a"), locked=9)
        waits = [listener.notifier.cleared([]), listener.notifier.settled()]
    for wait in waits:
        assert wait is not None
        await wait


def port_with_directories(listener: Listener, monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Return a mock route context whose kernel knows the directories 20 and 21 as `a` and `b` in 9."""
    monkeypatch.setattr(dentries, "identity_of", lambda attr: stat.S_IFDIR >> 12)
    listener.dentries.add(9, [(b"a", attr(20)), (b"b", attr(21))], 0.0)
    return Mock(nodes=listener.nodes, dentries=listener.dentries, notifier=listener.notifier, moved={}, aliases={})


async def test_a_lookup_overtaken_by_a_rename_does_not_drop_the_new_name(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: the lookup mistook the new name for the former one, and its drop detached the mounts below the directory."""

    async def answer_late(*_: object) -> Attr:
        listener.dentries.renamed((9, b"a"), (10, b"a"), exchanged=False)
        return attr(20)

    port = port_with_directories(listener, monkeypatch)
    port.operations.names.lookup = answer_late
    await routes.routes(0)[Opcode.LOOKUP].call(port, 9, SimpleNamespace(name=b"a"), Mock())
    assert not listener.notifier.former_names.queued


async def test_a_lookup_drops_the_former_name_of_each_moved_directory_that_it_finds(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: a directory that moved to the name during the first drop kept its former name, unknown to the driver."""
    port = port_with_directories(listener, monkeypatch)
    port.operations.names.lookup.side_effect = [attr(20), attr(21), attr(21)]
    assert (await routes.routes(0)[Opcode.LOOKUP].call(port, 10, SimpleNamespace(name=b"c"), Mock())).ino == 21
    assert list(listener.notifier.former_names.queued) == [(9, b"a"), (9, b"b")]


async def test_a_repeated_lookup_does_not_drop_the_name_set_by_a_concurrent_rename(
    listener: Listener, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: the repeated lookup mistook the newest name for another former name."""
    places = iter([(9, b"a"), (11, b"newest"), (10, b"c")])

    def lookup(*_: object) -> Attr:
        listener.dentries.moved(20, next(places))
        return attr(20)

    port = port_with_directories(listener, monkeypatch)
    port.operations.names.lookup = lookup
    await routes.routes(0)[Opcode.LOOKUP].call(port, 10, SimpleNamespace(name=b"c"), Mock())
    assert list(listener.notifier.former_names.queued) == [(9, b"a")]
