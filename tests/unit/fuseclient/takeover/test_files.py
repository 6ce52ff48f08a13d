"""The files of a state directory, without a mount: the records' slots, the sockets, the status."""

from __future__ import annotations

import contextlib
import errno
import os
import signal
import socket
import threading
import time
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from keelfs.base.errors import ClientError
from keelfs.csi.sidecar import mounter
from keelfs.fuseclient.takeover import descriptors, kinds, slots
from keelfs.fuseclient.takeover.holder import Holder, HolderPlan
from keelfs.fuseclient.takeover.records import RECORDS_FILE, open_records
from keelfs.fuseclient.takeover.slots import DamagedRecords, Slots
from keelfs.fuseclient.takeover.status import STATUS_FILE, HolderState, HolderStatus, read_status, write_status


def contents(path: Path) -> list[tuple[int, bytes, bytes]]:
    with contextlib.closing(Slots(path)) as file:
        return [(record.kind, record.head, file.data(record.slot)) for record in file.load()]


def test_records_of_every_size_are_loaded_in_order(tmp_path: Path) -> None:
    sizes = [1 << 20, 0, *(17 * 2**k + more for k in (3, 4, 8, 15) for more in (-26, -25, -24))]
    expected = [(1 + at, b"head", os.urandom(size)) for at, size in enumerate(sizes)]
    with contextlib.closing(Slots(tmp_path / "j")) as file:
        for order, (kind, head, data) in enumerate(expected):
            file.drop(file.put(99, order, b"", bytes(len(data))))
            file.put(kind, order, head, data)
    assert contents(tmp_path / "j") == expected


def test_a_trimmed_slab_is_reused_for_another_record_size(tmp_path: Path) -> None:
    with contextlib.closing(Slots(tmp_path / "j")) as file:
        for slot in [file.put(1, 1, b"", b"\xff" * (1 << 20)) for _ in range(10)]:
            file.drop(slot)
        file.trim()
        assert (tmp_path / "j").stat().st_blocks * 512 < 2 << 20
        file.put(2, 2, b"small")
    assert contents(tmp_path / "j") == [(2, b"small", b"")]


def test_takeover_records_are_valid_again_after_dropping_a_record_that_did_not_fit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_space(*_: int) -> None:
        raise OSError("no space")

    with contextlib.closing(Slots(tmp_path / "j")) as file:
        file.put(1, 1, b"kept")
        monkeypatch.setattr(os, "posix_fallocate", no_space)
        missing = file.put(2, 2, b"", bytes(5000))
        with pytest.raises(DamagedRecords, match="no room"):
            contents(tmp_path / "j")
        file.drop(missing)
    assert contents(tmp_path / "j") == [(1, b"kept", b"")]


@pytest.mark.parametrize("at", range(0, 28, 3))
def test_a_corrupted_record_is_detected(tmp_path: Path, at: int) -> None:
    with contextlib.closing(Slots(tmp_path / "j")) as file:
        slot = file.put(1, 1, b"head", b"data")
    with (tmp_path / "j").open("r+b") as file:
        os.pwrite(file.fileno(), b"\x55", slot + at)
    with pytest.raises(DamagedRecords):
        contents(tmp_path / "j")


@pytest.mark.parametrize("step", [-1, 1])
def test_takeover_records_of_another_format_are_refused_but_not_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: int
) -> None:
    with monkeypatch.context() as other:
        other.setattr(slots, "FORMAT_VERSION", slots.FORMAT_VERSION + step)
        Slots(tmp_path / RECORDS_FILE).close()
    for _ in range(2):
        with pytest.raises(ClientError, match="the release that wrote it"):
            open_records(tmp_path, continues=True)


@pytest.mark.parametrize(("kind", "is_lost"), [(kinds.OPTIONAL, False), (kinds.OPTIONAL - 1, True)])
def test_only_optional_records_of_a_later_release_are_ignored(tmp_path: Path, kind: int, is_lost: bool) -> None:
    with contextlib.closing(Slots(tmp_path / RECORDS_FILE)) as later:
        later.put(kind, 1, b"new")
    records = open_records(tmp_path, continues=True)
    records.slots.close()
    assert (records.top.changes.loss_slot is not None) == is_lost


def test_fetching_the_fuse_descriptor_refuses_other_descriptors_and_symlinks(tmp_path: Path) -> None:
    (folder := tmp_path / ("long" * 40)).mkdir()
    with descriptors.listen(folder / "s") as listener, open(os.devnull) as wrong:
        assert (folder / "s").stat().st_mode & 0o777 == 0o600
        (folder / "link").symlink_to("s")
        with pytest.raises(OSError, match="not a socket"):
            descriptors.connect(folder / "link", 1)
        listener.settimeout(60)
        (giving := threading.Thread(target=descriptors.give, args=(listener, wrong.fileno()))).start()
        assert descriptors.fetch(folder / "s", 60) is None
        giving.join()


@pytest.mark.usefixtures("deep_recursion")
def test_a_hostile_status_file_is_ignored(tmp_path: Path) -> None:
    write_status(tmp_path, status := HolderStatus(HolderState.SERVING, takeovers=2))
    assert read_status(tmp_path) == status
    (path := tmp_path / STATUS_FILE).rename(tmp_path / "other")
    for make in (lambda: path.symlink_to("other"), lambda: os.mkfifo(path), lambda: path.write_text("[" * 100_000)):
        make()
        assert read_status(tmp_path) is None
        path.unlink()


def test_a_directory_in_place_of_the_status_file_leaks_no_descriptor(tmp_path: Path) -> None:
    (tmp_path / "status.json").mkdir()
    assert read_status(tmp_path) is None
    assert not [fd for fd in Path("/proc/self/fd").iterdir() if Path(os.path.realpath(fd)) == tmp_path / "status.json"]


@pytest.mark.parametrize(("mode", "is_own"), [(0o1777, True), (0o770, True), (0o700, False)])
def test_a_state_directory_that_another_user_can_write_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: int, is_own: bool
) -> None:
    tmp_path.chmod(mode)
    monkeypatch.setattr(os, "geteuid", lambda: tmp_path.stat().st_uid + (not is_own))
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    monkeypatch.setattr(Holder, "_acquire", lambda _: False)
    unused: Any = None
    with pytest.raises(ClientError, match="other users can write"):
        Holder(HolderPlan(tmp_path, unused, tmp_path / "mnt", "1"), unused).run()
    assert not os.listdir(tmp_path)


@pytest.mark.parametrize("socket_name", ["holder", "control", "mounter"])
def test_a_listener_pauses_when_it_has_no_descriptor_for_a_client(tmp_path: Path, socket_name: str) -> None:
    unused: Any = None
    holder = Holder(HolderPlan(tmp_path, unused, tmp_path / "mnt", "1"), unused)
    with contextlib.ExitStack() as stack:
        giving, control, spare = (
            stack.enter_context(descriptors.listen(tmp_path / name)) for name in ("holder", "control", "mounter")
        )
        holder._fd, holder._listeners = 0, [giving, control]
        stack.enter_context(descriptors.connect(tmp_path / socket_name, 60))
        stack.enter_context(mock.patch.object(socket.socket, "accept", side_effect=OSError(errno.EMFILE, "no descriptors")))
        began_s = time.monotonic()
        holder._wait(0)
        mounter._send_fd_if_requested(spare, 0, 0)
        assert time.monotonic() - began_s >= descriptors.ACCEPT_PAUSE_S
