"""The wording of command output: complete sentences, tables without escape sequences, and plain permission errors."""

from __future__ import annotations

import contextlib
import errno
import os
import re
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import typer
from typer.testing import CliRunner

from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.cli import main, outage_notice
from keelfs.cli.commands import info, policy, status
from keelfs.client.blocks.cache_settings import CacheSettings
from keelfs.client.volume_url import VolumeUrl
from keelfs.core import footprint
from keelfs.fuseclient.mount import MountConfig
from keelfs.protos import admin_pb2
from keelfs.protos.attr_layout import ATTR
from tests.command_reference import COMMANDS


def test_a_permission_error_is_not_reported_as_a_bug(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def refuse(_names: Any) -> Any:
        raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), "/data/meta/state/keelfs.lock")

    monkeypatch.setattr(main, "_load", refuse)
    monkeypatch.setattr(sys, "argv", ["keelfs", "down", "/data"])
    with pytest.raises(SystemExit) as raised:
        main.main()
    assert raised.value.code == ExitCode.DENIED
    stderr = capsys.readouterr().err
    assert stderr == "keelfs: /data/meta/state/keelfs.lock: permission denied; run the command as the owner, or as root\n"


def test_file_info_prints_one_line_per_object(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    extent = admin_pb2.ExtentInfo(len=9, slice=1, objects=["main/1_0", "main/1_1"])
    reply = admin_pb2.InodeInfoReply(attr=bytes(ATTR.size), chunks=[admin_pb2.ChunkInfo(extents=[extent])])
    client = SimpleNamespace(inode_info=lambda *_, **__: reply, close=lambda: None)
    monkeypatch.setattr(info, "calls_for", lambda *_: client)
    info.info("/film", url="keel://host/vol")
    lines = [line.split() for line in capsys.readouterr().out.splitlines()]
    assert lines[-2:] == [["0", "0", "9", "B", "1", "main/1_0"], ["main/1_1"]]


@pytest.mark.parametrize(("leased", "words"), [(b"/film", "host:/mnt"), (b"/", "host:/mnt, with the directory /")])
def test_file_info_names_the_holder_of_an_exclusive_lease(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], leased: bytes, words: str
) -> None:
    reply = admin_pb2.InodeInfoReply(attr=bytes(ATTR.size), paths=[b"/film"], leased_to="host:/mnt", leased_directory=leased)
    client = SimpleNamespace(inode_info=lambda *_, **__: reply, close=lambda: None)
    monkeypatch.setattr(info, "calls_for", lambda *_: client)
    info.info("/film", url="keel://host/vol")
    assert [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()][-1] == f"exclusive to {words}"


@pytest.mark.parametrize(
    ("facts", "line"),
    [
        ({}, "leases 0 inodes shared; 0 directories held exclusively; 0 recalled"),
        ({"leases_recalled": 1}, "leases 0 inodes shared; 0 directories held exclusively; 1 recalled"),
        (
            {"directories_leased": 1, "leases_recalled": 3, "slowest_recall_ms": 40, "slowest_recall_client": "host:/mnt"},
            "leases 0 inodes shared; 1 directory held exclusively; 3 recalled, the slowest in 40 ms from host:/mnt",
        ),
    ],
)
def test_status_summarizes_leases_and_recalls(capsys: pytest.CaptureFixture[str], facts: dict[str, Any], line: str) -> None:
    status.show_server(admin_pb2.StatusReply(role="leader", **facts))
    assert line in [" ".join(text.split()) for text in capsys.readouterr().out.splitlines()]


@pytest.mark.parametrize(
    ("kind", "limits", "warns"),
    [
        (1, {"bytes": 1 << 40}, False),
        (1, {"bytes": 2 * footprint.WINDOW_BYTES - 1}, True),
        (2, {"grace_s": 1}, False),
        (0, {"bytes": 2 * footprint.WINDOW_BYTES}, False),
        (0, {"soft_bytes": 2 * footprint.WINDOW_BYTES - 1}, True),
        (0, {"inodes": 2 * footprint.WINDOW_CHANGES * footprint.CHANGE_INODES}, False),
        (0, {"inodes": 2 * footprint.WINDOW_CHANGES * footprint.CHANGE_INODES - 1}, True),
    ],
)
def test_quota_set_warns_if_the_limit_is_too_small_for_exclusive_leases(
    monkeypatch: pytest.MonkeyPatch, kind: int, limits: Any, warns: bool
) -> None:
    quota, volume = admin_pb2.Quota(kind=kind, limits=limits), admin_pb2.Volume(settings_json="{}")
    client: Any = SimpleNamespace(set_quota=lambda _: quota, volume=lambda _: volume)
    monkeypatch.setattr("keelfs.rpc.admin_client.cluster_client", lambda *_: contextlib.nullcontext(client))
    result = CliRunner().invoke(main.make_app(["quota"]), ["quota", "set", "keel://host/vol", "--grace", "1s"])
    assert (result.exit_code, "exclusive leases" in result.stderr) == (0, warns)


@pytest.mark.parametrize(("options", "sync"), [(("async",), False), (("sync", "async"), False), (("async", "sync"), True)])
def test_the_last_of_the_sync_and_async_mount_options_wins(options: tuple[str, ...], sync: bool) -> None:
    config = MountConfig(
        url=VolumeUrl.parse("keel://host/vol"), mountpoint=Path(), cache=CacheSettings((Path(),), 0), options=options
    )
    assert config.mount_options().sync == sync


def test_help_shows_words_instead_of_python_types() -> None:
    helps = {name: command.get_help(typer.Context(command)) for name, command in COMMANDS.items()}
    assert {name: type_names for name, text in helps.items() if (type_names := re.findall(r"<[\w\[\] ]+>", text))} == {}
    for words in ("[OPTIONS] DIR [MOUNTPOINT]", "--nodes COUNT", "--store STORE", "<direct|presigned>"):
        assert words in helps["keelfs up"]
    assert "--grace DURATION" in helps["keelfs quota set"]


def test_file_info_shows_a_count_of_caching_clients_if_their_names_are_hidden(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    reply = admin_pb2.InodeInfoReply(attr=bytes(ATTR.size), shared_by=1)
    client = SimpleNamespace(inode_info=lambda *_, **__: reply, close=lambda: None)
    monkeypatch.setattr(info, "calls_for", lambda *_: client)
    info.info("/film", url="keel://host/vol")
    assert capsys.readouterr().out.split()[-4:] == ["cached", "by", "1", "client"]


@pytest.mark.parametrize("cold", ["move=GLACIER unused=365d", "move=GLACIER unused=90d name=*.tar"])
@pytest.mark.parametrize("warm", ["move=GLACIER_IR unused=90d", "move=GLACIER_IR unmodified=90d"])
def test_a_policy_move_rule_shadowed_by_a_later_rule_is_refused(cold: str, warm: str) -> None:
    with pytest.raises(ClientError, match="would never apply"):
        policy.policy_text([cold, warm])
    assert policy.policy_text([warm, cold]) == f"{warm}; {cold}"
    assert policy.policy_text([cold, warm, "user=0"])


def test_backup_restore_with_listen_requires_a_name(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    words = ["backup", "restore", f"file://{tmp_path}", "--data", str(tmp_path / "meta"), "--listen", "127.0.0.1:7420"]
    monkeypatch.setattr(sys, "argv", ["keelfs", *words])
    with pytest.raises(SystemExit):
        main.main()
    assert "--listen needs --name" in capsys.readouterr().err


def test_a_short_reconnection_is_not_reported_as_an_outage(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    poll_results = [["short", "long"], ["long"], ["short", "long"]]
    monkeypatch.setattr(outage_notice, "_unreachable_at", lambda _: poll_results.pop())
    outage_notice._report_outages(["find"], SimpleNamespace(wait=lambda _: not poll_results))  # noqa: SLF001
    stderr = capsys.readouterr().err
    assert (stderr.count("volume long"), stderr.count("volume short")) == (1, 0)
