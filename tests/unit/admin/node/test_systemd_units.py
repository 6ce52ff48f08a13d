"""The units that are shipped: systemd understands them, and what they rely on is so."""

from __future__ import annotations

import socket
import subprocess
import sys
from pathlib import Path

import pytest

from keelfs.admin.node import protection
from keelfs.base.background import ReadyPipe
from keelfs.base.exit_codes import ExitCode, ServerExitCode
from keelfs.protos import admin_pb2

UNITS = Path(__file__).resolve().parents[4] / "packaging" / "systemd"
PREFIX = "/usr/bin/keelfs"


def settings(unit: str) -> dict[str, list[str]]:
    """The unit's settings by key."""
    found: dict[str, list[str]] = {}
    for line in (UNITS / unit).read_text().splitlines():
        if line and not line.startswith(("#", "[")):
            key, _, value = line.partition("=")
            found.setdefault(key, []).append(value)
    return found


needs_systemd = pytest.mark.needs("systemd-analyze")


def complaints(text: str, name: str, directory: Path) -> list[str]:
    """What systemd says of a unit with this text, when the program is where it is on this machine."""
    unit = directory / name.replace("@", "@n1")
    unit.write_text(text.replace(PREFIX, str(Path(sys.executable).parent / "keelfs")))
    command = ["systemd-analyze", "verify", "--man=no", "--recursive-errors=no", unit]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return [line for line in done.stderr.splitlines() if unit.name in line]


@needs_systemd
@pytest.mark.parametrize("name", ["keelfs-meta@.service", "keelfs-mount@.service", "keelfs-gateway@.service"])
def test_systemd_understands(name: str, tmp_path: Path) -> None:
    text = (UNITS / name).read_text()
    assert PREFIX in text
    assert complaints(text, name, tmp_path) == []
    assert complaints(text.replace("Restart=", "Restrat="), name, tmp_path)


def test_what_starting_again_cannot_mend() -> None:
    assert settings("keelfs-meta@.service")["Type"] == settings("keelfs-mount@.service")["Type"] == ["notify"]
    assert settings("keelfs-meta@.service")["RestartPreventExitStatus"] == [f"{ServerExitCode.CONFIG} {ServerExitCode.CORRUPT}"]
    assert settings("keelfs-mount@.service")["RestartPreventExitStatus"] == [str(int(ExitCode.USAGE))]


def test_a_node_gets_the_credentials_that_health_asks_for() -> None:
    (file,) = settings("keelfs-meta@.service")["EnvironmentFile"]
    assert file == "-/etc/keelfs/meta-%i.env"  # a file:// store needs none
    failing = protection.GroupBackups(admin_pb2.BackupStatus(error="no credentials"), (), 0)
    assert "/etc/keelfs/meta-NAME.env" in next(protection.problems(failing)).advice


@pytest.mark.parametrize("name", ["keelfs-meta@.service", "keelfs-mount@.service", "keelfs-gateway@.service"])
def test_the_environment_file_can_add_options(name: str) -> None:
    (command,) = settings(name)["ExecStart"]
    assert command.endswith(" $OPTIONS")  # ${OPTIONS} would be one argument, even if it is empty


def test_a_mount_stays_in_the_namespace_of_everybody() -> None:
    private = ("ProtectSystem", "ProtectHome", "PrivateTmp", "PrivateDevices", "PrivateMounts", "ReadOnlyPaths", "BindPaths")
    assert not set(private) & set(settings("keelfs-mount@.service"))


@pytest.mark.parametrize("abstract", [False, True])
def test_systemd_is_told(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, abstract: bool) -> None:
    name = f"@keelfs-test-{tmp_path.name}" if abstract else str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening:
        listening.bind("\0" + name[1:] if abstract else name)
        listening.settimeout(10)
        monkeypatch.setenv("NOTIFY_SOCKET", name)
        ReadyPipe(-1).tell()
        assert listening.recv(100) == b"READY=1"


def test_without_systemd_nothing_happens(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("NOTIFY_SOCKET", raising=False)
    ReadyPipe(-1).tell()
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "nobody"))
    ReadyPipe(-1).tell()


def test_a_server_may_ask_which_pages_are_in_memory() -> None:
    """@system-service lacks mincore, so systemd killed a server after its first major page fault."""
    assert "mincore" in " ".join(settings("keelfs-meta@.service")["SystemCallFilter"]).split()


@pytest.mark.parametrize("name", ["keelfs-meta@.service", "keelfs-gateway@.service"])
def test_a_filtered_system_call_fails_instead_of_killing_the_service(name: str) -> None:
    assert settings(name)["SystemCallErrorNumber"] == ["EPERM"]


def test_a_node_whose_disk_is_lost_does_not_start_as_an_empty_server() -> None:
    assert settings("keelfs-meta@.service")["AssertPathExists"] == ["/var/lib/keelfs/%i/node.json"]
