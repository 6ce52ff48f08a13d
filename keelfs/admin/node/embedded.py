"""A server and a mount as children of this process: what `keelfs up` and `keelfs demo` run.

Layout of the directory: `meta/` the server's log and store, `objects/` the data, `server.log`, `mount.log`, `address` the
server's address, kept so that the volume's URL stays the same from one start to the next.
"""

from __future__ import annotations

import contextlib
import json
import random
import signal
import socket
import subprocess
from pathlib import Path
from types import FrameType
from typing import Final, Self

from keelfs.admin.volume.formatting import TRASH_DAYS, create_volume
from keelfs.admin_client import AdminClient, admin
from keelfs.base.background import spawn
from keelfs.base.console import command, say
from keelfs.base.directory_syncs import make_directory
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.client.volume_url import parse_address
from keelfs.config.target import admin_address
from keelfs.objects.volume_settings import VolumeSettings

VOLUME: Final = "main"
META: Final = "meta"  # the server's data directory
ADDRESS: Final = "address"  # the file with the server's address
_STOP_TIMEOUT_S: Final = 60.0
_PORT_MIN, _PORT_MAX = 10_000, 32_000


def free_port_pair() -> int:
    """A free loopback port whose next port is free too."""
    return free_ports(1, 2)[0]


def free_ports(count: int, run: int) -> list[int]:
    """Ports on loopback, each the first of `run` neighbours that are free now, none of them in two runs.

    They lie below those that the kernel gives to outgoing connections, which could take them between two starts.
    """
    draw = random.SystemRandom()
    found: list[int] = []
    with contextlib.ExitStack() as held:
        for _ in range(1000):
            port = draw.randrange(_PORT_MIN, _PORT_MAX - run)
            with contextlib.ExitStack() as these, contextlib.suppress(OSError):
                for number in range(port, port + run):
                    these.enter_context(socket.socket()).bind(("127.0.0.1", number))
                held.enter_context(these.pop_all())
                found.append(port)
                if len(found) == count:
                    return found
    raise ClientError(f"127.0.0.1 has too few free ports: {count} times {run} neighbouring ones are needed")


class Embedded:
    """Owns the two children; leaving the context unmounts and stops them."""

    def __init__(
        self,
        directory: Path,
        mountpoint: Path,
        store: str = "",
        metrics: str = "",
        *,
        dashboard: bool = False,
        **settings: str | None,
    ) -> None:
        """`store`: the object store of a new volume; empty = in the directory. `metrics`: the server's address for them, if
        any. `settings`: of the volume; None keeps one."""
        self._settings = {name: value for name, value in settings.items() if value is not None}
        self._server_options = ["--metrics", metrics, *(["--dashboard"] if dashboard else [])]
        self.store = store
        self.directory = directory
        self.mountpoint = mountpoint
        self.address = ""
        self._server: subprocess.Popen[bytes] | None = None
        self._mount: subprocess.Popen[bytes] | None = None

    @property
    def url(self) -> str:
        """The volume's URL."""
        return f"keel://{self.address}/{VOLUME}"

    def start(self) -> None:
        """Start the server, create the volume if it is missing, and mount it. Raises ClientError."""
        try:
            make_directory(self.directory, 0o777)
            self.mountpoint.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise ClientError(f"cannot create {error.filename}: {error.strerror}") from error
        self.start_server()
        with admin(admin_address(parse_address(self.address))) as client:
            self._require_volume(client)
        self.start_mount()

    def _require_volume(self, client: AdminClient) -> None:
        """Create the volume if it is missing. Raises ClientError if it exists with another store than requested."""
        found = next((volume for volume in client.volumes() if volume.name == VOLUME), None)
        if found is None:
            objects = self.directory / "objects"
            if not self.store:
                make_directory(objects)
            store = self.store or f"file://{objects}"
            create_volume(client, VOLUME, {"store": store, "trash_days": TRASH_DAYS, **self._settings})
            return
        has = VolumeSettings.parse(found.settings_json).store_url
        if self.store not in ("", has):
            raise ClientError(
                f"the volume in {self.directory} has its data in {has}. Start it without --store, then move the data with: "
                f"{command('volume', 'set', self.url, '--store', self.store)}",
                exit_code=ExitCode.USAGE,
            )
        if self._settings:
            client.set_volume(VOLUME, json.dumps(self._settings))

    def start_server(self) -> None:
        """Start the metadata server, on its previous address if it had one."""
        kept = self.directory / ADDRESS
        with contextlib.suppress(FileNotFoundError):
            self.address = kept.read_text().strip()
        if not self.address:
            self.address = f"127.0.0.1:{free_port_pair()}"
            kept.write_text(self.address + "\n")
        arguments = ["server", "--data", str(self.directory / META), "--listen", self.address, *self._server_options]
        self._server = spawn(arguments, self.directory / "server.log")

    def start_mount(self) -> None:
        """Mount the volume. The server must answer."""
        self._mount = spawn(["mount", self.url, str(self.mountpoint)], self.directory / "mount.log")

    def unmount(self) -> None:
        """Unmount after all written data is stored."""
        child, self._mount = self._mount, None
        stop_child(child)

    def stop_server(self) -> None:
        child, self._server = self._server, None
        stop_child(child)

    def stop(self) -> None:
        """Stop the mount and the server. The volume stays."""
        self.unmount()
        self.stop_server()

    def pids(self) -> list[int]:
        """The processes of the server and of the mount."""
        return [child.pid for child in (self._server, self._mount) if child is not None]

    def wait(self) -> int:
        """Wait until the mount ends, and return its exit code."""
        assert self._mount is not None
        return self._mount.wait()

    def __enter__(self) -> Self:
        # A polite end of this process must reach the children too.
        signal.signal(signal.SIGTERM, interrupt)
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()


def announce_dashboard(server: str) -> None:
    """Say how to reach the dashboard on the admin port of the server with this client address."""
    where = f"https://{admin_address(parse_address(server))}"
    say(f"the dashboard is at {where}; get a token for it with: {command('token', 'login', server)}")


def interrupt(_signal: int, _frame: FrameType | None) -> None:
    """A signal handler that ends the process as Ctrl-C does."""
    raise KeyboardInterrupt


def stop_child(child: subprocess.Popen[bytes] | None) -> None:
    """Send SIGTERM, and after a minute SIGKILL. Returns when the process has ended."""
    if child is None or child.poll() is not None:
        return
    child.send_signal(signal.SIGTERM)
    try:
        child.wait(_STOP_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        child.kill()
        child.wait()
