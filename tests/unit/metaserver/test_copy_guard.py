"""A server starts on a copy of a data directory only after the operator has confirmed it."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
from pathlib import Path

import pytest
import typer

from keelfs.admin.doctor.probes import machine
from keelfs.admin.doctor.scope import DataDirectory
from keelfs.admin.node.node_settings import NodeSettings
from keelfs.base.exit_codes import FsckExitCode, ServerExitCode
from keelfs.cli.commands.csi import meta
from keelfs.cli.commands.fsck import fsck
from keelfs.csi.meta import membership
from keelfs.metaserver import copy_guard
from keelfs.metaserver.config import ServerError
from tests.kit.servers.stream_peer import serving
from tests.kit.waiting import DEADLINE_S, until
from tests.unit.metaserver.archived import Bucket, flush


async def start(data: Path) -> None:
    async with serving(data, volume=False):
        pass


async def refusal(data: Path) -> str:
    with pytest.raises(ServerError, match="is a copy of a data directory") as refused:
        await start(data)
    assert refused.value.exit_code == ServerExitCode.CONFIG  # so that systemd does not try again
    return str(refused.value)


@pytest.fixture(params=["birth times", "only inode numbers"])
def _file_system(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "only inode numbers":
        monkeypatch.setattr(copy_guard, "_birth_ns", lambda _: 0)


@pytest.mark.full
@pytest.mark.usefixtures("_file_system")
async def test_a_copied_data_directory_starts_only_after_the_suggested_command(tmp_path: Path) -> None:
    await start(tmp_path / "data")
    copy = shutil.copytree(tmp_path / "data", tmp_path / "a copy")
    await refusal(copy)
    command = (await refusal(copy)).rpartition("run: ")[2]
    await asyncio.to_thread(subprocess.run, ["sh", "-c", command], check=True)
    for _ in range(2):
        await start(copy)
    await refusal(shutil.copytree(copy, tmp_path / "copy of the copy"))


async def test_doctor_reports_that_a_copied_data_directory_blocks_the_server_start(tmp_path: Path) -> None:
    await start(data := tmp_path / "data")
    copy = shutil.copytree(data, tmp_path / "copy")
    blockers = [machine._server(DataDirectory(path, "")).blocker for path in (data, copy)]
    assert blockers == ["", f"{copy} is a copy of a data directory"]


@pytest.mark.usefixtures("_file_system")
async def test_a_renamed_or_touched_data_directory_is_not_mistaken_for_a_copy(tmp_path: Path) -> None:
    await start(tmp_path / "data")
    moved = (tmp_path / "data").rename(tmp_path / "moved")
    os.utime(moved / copy_guard.FILE_NAME, (1, 1))
    (moved / copy_guard.FILE_NAME).chmod(0o660)
    await start(moved)


async def test_fsck_allows_only_metadata_checks_on_a_copied_data_directory(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    await start(tmp_path / "data")
    copy = shutil.copytree(tmp_path / "data", tmp_path / "copy")
    group = shutil.copytree(copy / "state", copy / "groups" / "2" / "state").parent
    for data, metadata_only, code in ((copy, True, 0), (copy, False, FsckExitCode.USAGE), (group, False, FsckExitCode.USAGE)):
        with pytest.raises(typer.Exit) as caught:
            await asyncio.to_thread(fsck, data=data, group=1, metadata_only=metadata_only, processes=1)
        assert caught.value.exit_code == code
    assert "is a copy of a data directory" in capsys.readouterr().err


async def test_a_server_refuses_to_start_if_its_copy_guard_file_is_damaged(tmp_path: Path) -> None:
    (tmp_path / copy_guard.FILE_NAME).write_bytes(b"\xff" * 1000)
    await refusal(tmp_path)


@pytest.mark.full
async def test_a_server_refuses_a_copy_of_a_freshly_restored_data_directory(tmp_path: Path) -> None:
    bucket = Bucket(tmp_path / "bucket")
    async with bucket.served(tmp_path / "lost") as site:
        await flush(site)
    await bucket.restore(tmp_path / "restored")
    await refusal(shutil.copytree(tmp_path / "restored", tmp_path / "copy"))
    await start(tmp_path / "restored")


async def test_a_pod_with_a_copied_data_directory_waits_for_confirmation_before_joining(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    messages: list[str] = []
    monkeypatch.setattr(meta, "say", messages.append)
    monkeypatch.setattr(meta, "_RETRY_DELAY_S", 0.01)
    monkeypatch.setattr(membership, "prepare", lambda data, *_: "too early" if copy_guard.is_copy(data) else "prepared")
    guard = tmp_path / copy_guard.FILE_NAME
    guard.write_text("1 1\n")
    monkeypatch.setattr(membership, "settings_of", lambda pod, *_: NodeSettings(pod, "", "", ""))
    (values := tmp_path / "values.json").write_text("{}")
    paths = (*[tmp_path] * 5, values, tmp_path / "sites", tmp_path / "name", tmp_path / "key")
    joining = asyncio.create_task(asyncio.to_thread(meta.join, "keelfs-meta-1", *paths, namespace="storage"))
    try:
        await until(lambda: messages, "the pod to say what it waits for")
    finally:
        guard.unlink()
        await asyncio.wait_for(joining, DEADLINE_S)
    assert messages[0].endswith(f"kubectl -n storage exec keelfs-meta-1 -c join -- rm {guard}")
    assert messages[1:] == ["prepared"]
