"""The shipped systemd units are valid, and agree with the behavior of the programs."""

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
    by_key: dict[str, list[str]] = {}
    for line in (UNITS / unit).read_text().splitlines():
        if line and not line.startswith(("#", "[")):
            key, _, value = line.partition("=")
            by_key.setdefault(key, []).append(value)
    return by_key


needs_systemd = pytest.mark.needs("systemd-analyze")


def complaints(text: str, name: str, directory: Path) -> list[str]:
    """Return the messages of `systemd-analyze verify` about a unit, with the program's path adjusted to this machine."""
    unit = directory / name.replace("@", "@n1")
    unit.write_text(text.replace(PREFIX, str(Path(sys.executable).parent / "keelfs")))
    command = ["systemd-analyze", "verify", "--man=no", "--recursive-errors=no", unit]
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    return [line for line in process.stderr.splitlines() if unit.name in line]


@needs_systemd
@pytest.mark.parametrize("name", ["keelfs-meta@.service", "keelfs-mount@.service", "keelfs-gateway@.service"])
def test_each_unit_passes_systemd_analyze(name: str, tmp_path: Path) -> None:
    text = (UNITS / name).read_text()
    assert PREFIX in text
    assert complaints(text, name, tmp_path) == []
    assert complaints(text.replace("Restart=", "Restrat="), name, tmp_path)


def test_systemd_units_do_not_restart_after_permanent_errors() -> None:
    assert settings("keelfs-meta@.service")["Type"] == settings("keelfs-mount@.service")["Type"] == ["notify"]
    assert settings("keelfs-meta@.service")["RestartPreventExitStatus"] == [f"{ServerExitCode.CONFIG} {ServerExitCode.CORRUPT}"]
    assert settings("keelfs-mount@.service")["RestartPreventExitStatus"] == [str(int(ExitCode.USAGE))]


def test_the_systemd_unit_reads_the_credentials_file_named_in_the_health_advice() -> None:
    (file,) = settings("keelfs-meta@.service")["EnvironmentFile"]
    assert file == "-/etc/keelfs/meta-%i.env"  # a file:// store needs none
    failing = protection.GroupBackups(admin_pb2.BackupStatus(error="no credentials"), (), 0)
    assert "/etc/keelfs/meta-NAME.env" in next(protection.problems(failing)).advice


@pytest.mark.parametrize("name", ["keelfs-meta@.service", "keelfs-mount@.service", "keelfs-gateway@.service"])
def test_the_environment_file_can_add_options(name: str) -> None:
    (command,) = settings(name)["ExecStart"]
    assert command.endswith(" $OPTIONS")  # ${OPTIONS} would be one argument, even if it is empty
    assert "OPTIONS=" in settings(name)["Environment"], "systemd logs a warning about an unset variable"


def test_the_mount_unit_has_no_private_mount_namespace() -> None:
    private = ("ProtectSystem", "ProtectHome", "PrivateTmp", "PrivateDevices", "PrivateMounts", "ReadOnlyPaths", "BindPaths")
    assert not set(private) & set(settings("keelfs-mount@.service"))


@pytest.mark.parametrize("abstract", [False, True])
def test_readiness_is_sent_to_the_notify_socket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, abstract: bool) -> None:
    name = f"@keelfs-test-{tmp_path.name}" if abstract else str(tmp_path / "notify")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
        listener.bind("\0" + name[1:] if abstract else name)
        listener.settimeout(10)
        monkeypatch.setenv("NOTIFY_SOCKET", name)
        ReadyPipe(-1).report_ready()
        assert listener.recv(100) == b"READY=1"


def test_a_missing_notify_socket_is_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("NOTIFY_SOCKET", raising=False)
    ReadyPipe(-1).report_ready()
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "nobody"))
    ReadyPipe(-1).report_ready()


def test_the_server_unit_allows_mincore() -> None:
    """Regression: @system-service lacks mincore, so systemd killed a server after its first major page fault."""
    assert "mincore" in " ".join(settings("keelfs-meta@.service")["SystemCallFilter"]).split()


@pytest.mark.parametrize("name", ["keelfs-meta@.service", "keelfs-gateway@.service"])
def test_a_filtered_system_call_fails_instead_of_killing_the_service(name: str) -> None:
    assert settings(name)["SystemCallErrorNumber"] == ["EPERM"]


def test_a_node_whose_disk_is_lost_does_not_start_as_an_empty_server() -> None:
    assert settings("keelfs-meta@.service")["AssertPathExists"] == ["/var/lib/keelfs/%i/node.json"]
