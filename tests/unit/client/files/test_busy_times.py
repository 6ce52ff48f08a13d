"""How a mount combines the times of a busy directory with answers that arrive in any order."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from keelfs.client.attr import Attr, AttrFields, mode_of, times_of
from keelfs.client.cache import attr_cache
from keelfs.client.cache.attr_cache import AttrCache
from keelfs.protos import meta_pb2 as pb
from keelfs.protos.attr_layout import ATTR
from keelfs.protos.lease_times import BUSY_TIMES_S
from tests.kit.client.local_meta import LocalMeta
from tests.kit.client.local_mount import NS, Kernel, mount
from tests.kit.waiting import until

INO = 5


def directory(version: int, mode: int = 0o755, mtime_s: int | None = None, ino: int = INO) -> Attr:
    """A directory whose times are its version in seconds."""
    fields = AttrFields._make([0] * len(AttrFields._fields))
    times = {"mtime_s": mtime_s or version, "ctime_s": version}
    return Attr(ATTR.pack(*fields._replace(ino=ino, mode=0o40000 | mode, nlink=2, parent=1, version=version, **times)))


def mtime_s(attr: Attr | None) -> int | None:
    return None if attr is None else times_of(attr)[1] // NS


class Timed(AttrCache):
    def __init__(self) -> None:
        self.now_s = 0.0
        super().__init__(clock=lambda: self.now_s)
        self.put(INO, directory(1), self.tick)


def test_times_expire_and_the_other_attributes_stay() -> None:
    cache = Timed()
    cache.note_busy(directory(2, mode=0o700))  # other mounts may not show that mode yet
    assert (mtime_s(cache.get(INO)), mode_of(cache.get(INO))) == (2, 0o40755)
    cache.now_s += BUSY_TIMES_S
    assert cache.get(INO) is None
    cache.note_busy(directory(3))
    assert mtime_s(cache.get(INO)) == 3


def test_an_answer_that_was_held_back_does_not_extend_the_times() -> None:
    cache = Timed()
    tick = cache.tick
    cache.note_busy(directory(2))
    cache.now_s += BUSY_TIMES_S
    cache.put(INO, directory(2), tick)
    assert cache.get(INO) is None


def test_an_older_answer_changes_the_mode_but_does_not_turn_the_times_back() -> None:
    cache = Timed()
    tick = cache.tick
    cache.note_busy(directory(3))
    for attr in (cache.put(INO, directory(2, mode=0o700), tick), cache.get(INO)):
        assert (mtime_s(attr), mode_of(attr)) == (3, 0o40700)


def test_only_an_answer_to_a_later_request_makes_the_times_last() -> None:
    cache = Timed()
    cache.note_busy(directory(2))
    cache.set_atime(INO, 9 * NS)
    cache.now_s += BUSY_TIMES_S
    assert cache.get(INO) is None
    cache.put(INO, directory(3), cache.tick)
    cache.now_s += 1000
    assert mtime_s(cache.get(INO)) == 3


def test_times_that_the_same_log_entry_has_replaced_are_not_renewed() -> None:
    cache = Timed()
    cache.put(INO, directory(2, mtime_s=77), cache.tick)
    cache.note_busy(directory(2))
    assert cache.get(INO) is None


def test_times_do_not_last_when_there_are_too_many_busy_directories(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attr_cache, "_BUSY_MAX", 2)
    cache = Timed()
    for ino in range(INO, INO + 3):
        cache.note_busy(directory(2, ino=ino))
    assert cache.get(INO) is None


def test_a_new_stream_shows_no_times_of_the_old_one() -> None:
    """The state may have gone back."""
    cache = Timed()
    cache.note_busy(directory(9))
    cache.clear()
    assert mtime_s(cache.put(INO, directory(2), cache.tick)) == 2


@pytest.mark.parametrize("drop", [lambda cache: cache.drop(INO), lambda cache: cache.drop_children(1), AttrCache.clear])
def test_the_times_of_a_removed_directory_do_not_go_back(drop: Callable[[AttrCache], object]) -> None:
    cache = Timed()
    cache.note_busy(directory(2))
    drop(cache)
    assert mtime_s(cache.former.get(INO)) == 2


async def test_the_times_of_the_root_do_not_go_back_while_the_mount_is_cut_off() -> None:
    fs = mount(LocalMeta())
    fs.cache.learn(directory(2, ino=fs.root).raw, fs.cache.attrs.tick)
    fs.cache.notified(pb.Notification(busy_directory=pb.BusyDirectory(ino=fs.root, attr=directory(3, ino=fs.root).raw)))
    assert mtime_s(fs.cache.root_attr) == 3


async def test_the_kernel_drops_the_times_until_the_last_ones_have_expired(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attr_cache, "BUSY_TIMES_S", 0.01)
    fs, now_s = mount(LocalMeta()), 0.0
    fs.attach_kernel(kernel := Kernel())
    monkeypatch.setattr(fs.cache.attrs, "_clock", lambda: now_s)
    for version in (2, 3):
        fs.cache.notified(pb.Notification(busy_directory=pb.BusyDirectory(ino=INO, attr=directory(version).raw)))
    assert (kernel.inodes, kernel.remote_changes) == ([(INO, False)], {INO})
    await until(lambda: len(kernel.inodes) > 2)
    now_s = 1.0
    kernel.inodes.clear()
    await until(lambda: not fs.cache._expiring)
    assert kernel.inodes == [(INO, False)]
