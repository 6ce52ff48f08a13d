"""The check finds the same violations when it is divided into parts and processes, and uses little memory."""

from __future__ import annotations

import contextlib
import os
import signal
import tracemalloc
from collections.abc import Iterator
from pathlib import Path

import pytest

from keelfs.admin.fsck.temporary_files import TemporaryFiles
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.forked import Processes
from keelfs.core.invariants import State, Violation, violations
from keelfs.core.invariants.sorting import Sorted
from keelfs.core.invariants.workspace import Workspace
from keelfs.metaserver.store.layered import LayeredStore
from tests.kit.servers.checking import edit
from tests.kit.servers.corruptions import ALL
from tests.kit.servers.fsck_scene import Scene


def violations_in(scene: Scene, workspace: Workspace) -> list[Violation]:
    with contextlib.closing(LayeredStore.open(scene.data / "state", create=False)) as store:
        return sorted(violations(State(store, workspace)))


@pytest.mark.sampled(8)
@pytest.mark.parametrize("name", ALL)
def test_the_part_size_does_not_change_the_findings(scene: Scene, name: str) -> None:
    edit(scene, ALL[name])
    assert violations_in(scene, Workspace(1)) == violations_in(scene, Workspace(3)) == violations_in(scene, Workspace()) != []


@pytest.mark.full
def test_the_number_of_processes_does_not_change_the_findings(scene: Scene) -> None:
    edit(scene, *list(ALL.values())[::3])
    assert violations_in(scene, TemporaryFiles(Processes(3), 8)) == violations_in(scene, Workspace()) != []


def test_columns_and_sorted_records_use_little_memory() -> None:
    workspace = TemporaryFiles(Processes(), 100)
    tracemalloc.start()
    try:
        column, records = workspace.column("Q", 100_000), Sorted(workspace, 64)
        with records.adding() as add:
            for number in range(5000):
                add(number * 7 % 5000)
        assert tracemalloc.get_traced_memory()[1] < 100_000
    finally:
        tracemalloc.stop()
    assert (len(column), list(records), records.last_below(70)) == (100_000, list(range(5000)), 69)


def test_fsck_suggests_setting_tmpdir_if_the_temporary_disk_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "writev", lambda fd, parts: 3)
    with pytest.raises(ClientError, match="set TMPDIR"):
        TemporaryFiles(Processes()).runs().append(memoryview(b"run"))


@pytest.mark.parametrize(("fate", "text"), [("killed", "signal 9"), ("refused", "^away$"), ("bug", "ZeroDivisionError")])
def test_a_failed_worker_fails_the_check_and_stops_the_other_workers(fate: str, text: str) -> None:
    def work(part: str) -> Iterator[int]:
        yield from range(2000)
        if part == "hangs":
            signal.pause()
        if part == "killed":
            os.kill(os.getpid(), signal.SIGKILL)
        if part == "refused":
            raise ClientError("away", exit_code=ExitCode.UNAVAILABLE)
        yield 1 // 0

    children = Path(f"/proc/self/task/{os.getpid()}/children")
    before = set(children.read_text().split())
    with pytest.raises(ClientError, match=text) as caught:
        list(Processes(2).map("", work, ["hangs", fate]))
    assert (caught.value.exit_code == ExitCode.UNAVAILABLE) == (fate == "refused")
    assert set(children.read_text().split()) <= before
