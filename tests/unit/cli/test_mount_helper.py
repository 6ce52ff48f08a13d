"""Translating fstab options into arguments of `keelfs mount`. test_cli_fstab.py mounts with them."""

from __future__ import annotations

import os
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
import typer

from keelfs.base.credentials_file import CREDENTIALS_VARIABLE, current_credentials, read_credentials
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.cli.commands.mount import SETTINGS, SWITCHES
from keelfs.cli.main import make_app
from keelfs.cli.mount_helper import run, translate
from keelfs.client.assembly import open_store
from keelfs.client.volume_url import VolumeUrl
from keelfs.config.settings import Settings
from keelfs.csi.mount_options import CsiMountOptions
from keelfs.fuseclient.mount import MountConfig
from keelfs.objects.object_store import ObjectStoreError
from tests.kit.logs import capture_logs


def test_every_flag_of_the_mount_command_is_an_fstab_option() -> None:
    command = typer.main.get_command(make_app(["mount"])).commands["mount"]  # type: ignore[attr-defined]
    flags = {flag for option in command.params if not option.hidden for flag in option.opts if flag.startswith("--")}
    flags -= {"--token-fd", "--attach"}  # mount(8) passes no descriptors
    option_names = {flag[2:].replace("-", "_") for flag in flags - {"--background"}}
    assert option_names == SETTINGS | SWITCHES


@pytest.mark.parametrize(
    ("options", "arguments"),
    [
        ("", []),
        ("rw,_netdev,nofail,x-systemd.automount,x-systemd.after=a.service,comment=ours", ["-o", "rw"]),
        ("cache_size=50GiB,ro,noatime,insecure", ["--cache-size=50GiB", "--insecure", "-o", "ro,noatime"]),
        ("tls_ca=/etc/ca=1.crt", ["--tls-ca=/etc/ca=1.crt"]),
        ('lazytime,X-mount.mkdir,user=ann,nodiratime,context="a:c1,c2"', ["-o", 'nodiratime,context="a:c1,c2"']),
        ("rw,sync,dirsync", ["-o", "rw,sync,dirsync"]),
    ],
)
def test_fstab_options_are_translated_to_mount_arguments(options: str, arguments: list[str]) -> None:
    assert translate(options).arguments == arguments


def test_fstab_and_kubernetes_translate_direct_reads_alike() -> None:
    option = "direct_reads=64MiB"
    assert translate(option).arguments == CsiMountOptions.parse([option]).arguments() == ["--direct-reads=64MiB"]
    with pytest.raises(ClientError, match="direct_reads needs a size"):
        CsiMountOptions.parse(["direct_reads"])


@pytest.mark.parametrize("option", ["cache_siez=1GiB", "background", "ready_fd=3"])
def test_an_unknown_option_is_refused_unless_mount_is_sloppy(option: str) -> None:
    with pytest.raises(ClientError, match="there is no mount option"):
        translate(option)
    assert translate(option, sloppy=True).arguments == []


def test_the_usual_options_of_fuse_are_accepted() -> None:
    options = "rw,user_id=0,group_id=0,default_permissions,max_read=131072,big_writes,_netdev,attr_timeout=0.5"
    assert translate(options).arguments == CsiMountOptions.parse([options]).arguments() == ["--attr-cache=0.5", "-o", "rw"]


@pytest.mark.parametrize("option", ["uid=1000", "umask=077", "noacl", "auto_unmount"])
def test_an_unsupported_standard_option_is_refused_with_advice(option: str) -> None:
    with pytest.raises(ClientError, match="is not supported: "):
        translate(option)
    assert translate(option, sloppy=True).arguments == []


def test_allow_root_shuts_out_other_users(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = MountConfig(url=VolumeUrl.parse("keel://host/main"), cache=Mock(), mountpoint=tmp_path, options=("allow_root",))
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    assert not config.mount_options().allow_other
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(ClientError, match="only if root mounts"):
        config.mount_options()


def test_a_setting_without_a_value_is_refused_unless_mount_is_sloppy() -> None:
    with pytest.raises(ClientError, match="cache_size needs a value"):
        translate("cache_size")
    assert translate("cache_size", sloppy=True).arguments == []


def test_only_a_boot_time_mount_retries_by_default() -> None:
    assert [translate(options).retry_s for options in ("ro", "_netdev", "retry=2m,nofail")] == [0, float("inf"), 120]


def test_credentials_are_read_only_from_a_private_file(tmp_path: Path) -> None:
    path = tmp_path / "env"
    path.write_text("# the store\nAWS_ACCESS_KEY_ID=key\nAWS_SECRET_ACCESS_KEY='se$HOME cret'\n")
    path.chmod(0o644)
    with pytest.raises(ClientError, match="open to other users"):
        read_credentials(path)
    path.chmod(0o600)
    assert read_credentials(path) == {"AWS_ACCESS_KEY_ID": "key", "AWS_SECRET_ACCESS_KEY": "se$HOME cret"}
    with pytest.raises(ClientError, match="No such file"):
        read_credentials(tmp_path / "missing")


def test_a_mount_reloads_the_token_and_volume_key_from_its_credentials_file(tmp_path: Path) -> None:
    (path := tmp_path / "env").touch(0o600)
    first, second, third = (f"head.{number}.{'s' * 86}" for number in range(3))
    path.write_text(f"KEELFS_TOKEN={first}\nKEELFS_KEY={'11' * 32}\n")
    with patch.dict(os.environ):
        run(["keel://host/volume", str(tmp_path), "-f", "-o", f"credentials={path}"])
        token, key = Settings().token(), Settings().key_source()
        assert token is not None
        assert key is not None
        path.write_text(f"KEELFS_TOKEN={second}\nKEELFS_KEY={'22' * 32}\n")
        assert (token.current(), key.read()) == (second, [b"\x22" * 32])
        for length in range(len(text := f"KEELFS_TOKEN={third}")):
            path.write_text(text[:length])
            assert token.current() == second
        path.write_text(text)
        path.chmod(0o666)
        assert token.current() == second


@pytest.mark.parametrize(("text", "warnings"), [("OPTIONS=--takeover", 0), ("AWS_SECRET_ACCESS_KEY=hush", 1)])
def test_a_world_readable_environment_file_warns_only_if_it_holds_secrets(tmp_path: Path, text: str, warnings: int) -> None:
    (path := tmp_path / "env").write_text(text)
    path.chmod(0o644)
    with patch.dict(os.environ, {CREDENTIALS_VARIABLE: str(path)}), capture_logs() as logs:
        assert not current_credentials()
    assert len(logs) == warnings
    assert "hush" not in str(logs)


def test_a_fake_mount_mounts_nothing(tmp_path: Path) -> None:
    run(["keel://127.0.0.1:1/volume", str(tmp_path), "-f", "-v", "-n", "-o", "rw"])
    assert not os.path.ismount(tmp_path)


async def test_an_unavailable_store_makes_the_mount_exit_with_a_retryable_code(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("keelfs.client.assembly.UrlSource", lambda *_: Mock(is_used=False))
    monkeypatch.setattr("keelfs.client.assembly.VolumeStore", Mock(side_effect=ObjectStoreError("refused", transient=True)))
    with pytest.raises(ClientError) as failed:
        await open_store(Mock(), "", None)
    assert failed.value.exit_code == ExitCode.UNAVAILABLE
