"""Bad input at the command line: each gets one clear message and its documented exit code, nothing crashes, nothing is lost."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Protocol

import pytest

from keelfs.admin.node.free_ports import free_port_pair
from keelfs.config import own_certificates
from tests.kit.real.cluster import Cluster, Process, keelfs
from tests.kit.waiting import wait_for


@pytest.fixture(scope="module", autouse=True)
def _precious(cluster: Cluster) -> Iterator[None]:
    """Nothing is lost by anything that is refused in this module."""
    (cluster.mountpoint / "precious").write_bytes(b"still here" * 100)
    yield
    assert (cluster.mountpoint / "precious").read_bytes() == b"still here" * 100
    # The session of a mount that was killed is listed until its time to live is over.
    wait_for(lambda: [mount["connected"] for mount in cluster.status()["sessions"]] == [True], "the end of other sessions")


def refusal(done: subprocess.CompletedProcess[str]) -> str:
    """The message of a command that was refused: one, and for people."""
    text = done.stderr
    assert done.returncode != 0, f"it was not refused: {done.stdout}{text}"
    assert "Traceback" not in text
    assert "this is a bug" not in text
    assert done.stdout == ""
    assert len([line for line in text.splitlines() if line.startswith("keelfs: ") or "Error" in line]) == 1, text
    return " ".join(text.replace("│", " ").split())


class Refused(Protocol):
    """The command is refused with this exit code, and says this."""

    def __call__(self, code: int, says: str, *arguments: object, env: Mapping[str, str] | None = None) -> None: ...


@pytest.fixture
def refused() -> Refused:
    def check(code: int, says: str, *arguments: object, env: Mapping[str, str] | None = None) -> None:
        done = keelfs(*arguments, env=env, check=False)
        message = refusal(done)
        assert done.returncode == code, message
        assert says in message

    return check


@pytest.fixture
def server_refused(refused: Refused) -> Callable[..., None]:
    """The same for a server on this data directory."""

    def check(code: int, says: str, data: Path, *options: object) -> None:
        listen = () if "--listen" in options else ("--listen", f"127.0.0.1:{free_port_pair()}")
        refused(code, says, "server", "--data", data, *listen, *options)

    return check


# --- addresses and URLs

URLS = {
    "http://127.0.0.1:7420/v": "does not begin with keel://",
    "keel:///v": "names no server",
    "keel://127.0.0.1:7420": "names no volume",
    "keel://127.0.0.1:7420/": "names no volume",
    "keel://127.0.0.1:99999/v": "port must be a number from 1 to 65535",
    "keel://127.0.0.1:x/v": "port must be a number",
    "keel://a b/v": "not an address",
    "keel://user:geheim@127.0.0.1/v": "a URL must not contain credentials",
    "keel://127.0.0.1/-v": "cannot be a volume's name",
    "keel://127.0.0.1/" + "v" * 64: "cannot be a volume's name",
    "keel://127.0.0.1/v/%zz": "two hexadecimal digits",
    "keel://127.0.0.1/v/../w": "cannot be the name of a directory",
}


@pytest.mark.full
@pytest.mark.parametrize("url", URLS)
def test_a_url_that_is_none(url: str, home: Path) -> None:
    done = keelfs("mount", url, home, check=False)
    message = refusal(done)
    assert done.returncode == 2
    assert URLS[url] in message
    assert "geheim" not in message


@pytest.mark.full
def test_no_server(refused: Refused, home: Path) -> None:
    url = f"keel://127.0.0.1:{free_port_pair()}/v"
    refused(11, "Is the server running", "mount", url, home)
    refused(11, "Is the server running", "mount", "-d", url, home)
    for command in (
        ("format", url, "--store", f"file://{home}/o"),
        ("status", url),
        ("volume", "list", url),
        ("volume", "show", url),
        ("volume", "set", url, "--no-acl"),
        ("volume", "destroy", url, "--yes"),
        ("file", "info", "1", "--url", url),
        ("gc", url),
    ):
        refused(11, "no server answers", *command)
    refused(11, "Is the server running", "compact", url)
    assert not (home / "o").exists()


def test_the_admin_port_is_not_for_mounts(refused: Refused, cluster: Cluster, home: Path) -> None:
    host, _, port = cluster.address.rpartition(":")
    refused(1, "is not the port for clients of a KeelFS server. Use", "mount", f"keel://{host}:{int(port) + 1}/test", home)


@pytest.mark.full
def test_a_volume_that_does_not_exist(refused: Refused, cluster: Cluster, home: Path) -> None:
    url = f"keel://{cluster.address}/typo"
    refused(10, "no volume", "mount", url, home)
    refused(10, "no volume", "mount", "-d", url, home)
    refused(10, "no volume", "volume", "show", url)
    refused(10, "no volume", "volume", "set", url, "--acl")
    refused(2, "nothing to change", "volume", "set", url)
    refused(10, "no volume", "volume", "destroy", url, "--yes")
    refused(10, "no volume", "file", "info", "1", "--url", url)
    refused(10, "no volume", "gc", url, "--delete")
    refused(10, "no volume", "compact", url)
    refused(1, "/no/file: ENOENT", "compact", f"{cluster.url}/no/file")
    refused(10, "no-subdir", "mount", f"{cluster.url}/no/such/directory", home)
    refused(10, "not-a-directory", "mount", f"{cluster.url}/precious", home)


def test_what_is_on_no_mount(refused: Refused, cluster: Cluster, home: Path) -> None:
    for verb in ("gc", "compact"):
        refused(2, "not on a KeelFS mount", verb, home)
    refused(1, "No such file", "compact", cluster.mountpoint / "missing")
    refused(2, "is not a duration", "gc", cluster.url, "--delete", "--older-than", "yesterday")


# --- mountpoints


@pytest.mark.full
def test_a_mountpoint_where_one_cannot_mount(refused: Refused, cluster: Cluster, home: Path) -> None:
    (home / "file").touch()
    (home / "full").mkdir()
    (home / "full/something").touch()
    cases = {
        home / "missing": "does not exist",
        home / "file": "not a directory",
        home / "file/below": "not a directory",
        home / "full": "is not empty (it holds 'something'",
        cluster.mountpoint: "already a mount",
    }
    for mountpoint, says in cases.items():
        refused(1, says, "mount", cluster.url, mountpoint)
    refused(1, "not empty", "mount", "-d", cluster.url, home / "full")
    assert os.listdir(home / "full") == ["something"]


def test_nonempty_says_that_it_is_meant(cluster: Cluster, home: Path) -> None:
    (home / "full").mkdir()
    (home / "full/something").touch()
    keelfs("mount", "-d", cluster.url, home / "full", "-o", "nonempty")
    assert "precious" in os.listdir(home / "full")
    keelfs("umount", home / "full")
    assert os.listdir(home / "full") == ["something"]


@pytest.mark.full
def test_a_mountpoint_whose_process_has_died(refused: Refused, cluster: Cluster) -> None:
    path = cluster.mount("dead")
    cluster.mounts.pop("dead").kill()
    with pytest.raises(OSError, match="not connected"):
        os.listdir(path)
    refused(1, "whose process has died", "mount", cluster.url, path)
    keelfs("umount", path)
    cluster.mount("dead")
    assert "precious" in os.listdir(path)
    cluster.unmount("dead")


def test_unmounting_what_is_no_mount_or_in_use(refused: Refused, cluster: Cluster, home: Path) -> None:
    refused(2, "is not a KeelFS mount", "umount", home)
    refused(2, "is not a KeelFS mount", "umount", home / "missing")
    refused(2, "is not a KeelFS mount", "umount", "/proc")
    with open(cluster.mountpoint / "precious", "rb"):
        refused(1, "in use", "umount", cluster.mountpoint)
        assert os.path.ismount(cluster.mountpoint)


# --- options and settings


def test_option_values_that_make_no_sense(refused: Refused, cluster: Cluster, home: Path) -> None:
    mount = ("mount", cluster.url, home)
    refused(2, "'much' is not a size", *mount, "--cache-size", "much")
    refused(2, "keelfs: 'much' is not a size", *mount, "-d", "--cache-size", "much")
    refused(2, "'-1MiB' is not a size", *mount, "--buffer-size=-1MiB")
    refused(2, "buffer_bytes", *mount, "--buffer-size", "1MiB")
    refused(2, "'soon' is not a duration", *mount, "--attr-cache", "soon")
    refused(2, "--squash 'some' is not one of none, root, all", *mount, "--squash", "some")
    refused(2, "no mount option bind", *mount, "-o", "ro,bind")
    refused(2, "write --group-weight=2 in place of group_weight=2", *mount, "-o", "ro,group_weight=2")
    refused(2, "write --no-prefetch in place of no-prefetch", *mount, "-o", "no-prefetch")
    refused(2, "no driver 'nfs'", *mount, "--driver", "nfs")
    refused(2, "log level 'loud'", *mount, "--log-level", "loud")
    refused(2, "No such option", *mount, "--fast")
    refused(2, "Missing argument", "mount", cluster.url)
    refused(2, "No such command", "mont")


@pytest.mark.full
def test_numbers_beyond_what_a_field_holds(refused: Refused, cluster: Cluster, home: Path) -> None:
    quota = ("quota", "set", cluster.mountpoint)
    for number in ("18446744073709551616", "9223372036854775808", "9" * 400, "8192P"):
        refused(2, "is too large", *quota, "--bytes", number)
    refused(2, "is too large", *quota, "--inodes", "9" * 30)
    refused(2, "is too long", *quota, "--grace", "9" * 400 + "d")
    refused(2, "no user", *quota, "--user", "9" * 5000, "--bytes", "1")
    for number in ("18446744073709551616", "9" * 5000):
        refused(2, "is not an inode number", "file", "info", number, "--url", cluster.url)
    refused(10, "ENOENT", "file", "info", "\N{SUPERSCRIPT TWO}", "--url", cluster.url)


@pytest.mark.full
def test_a_volume_does_not_wait_for_itself(refused: Refused, cluster: Cluster, home: Path) -> None:
    """Its data, and the cache, are where no KeelFS mount is in the way."""
    (home / "link").symlink_to(cluster.mountpoint)
    for path in (cluster.mountpoint, cluster.mountpoint / "new/objects", home / "link/objects"):
        refused(2, "is on the KeelFS mount", "volume", "set", cluster.url, "--store", f"file://{path}")
        refused(2, "is on the KeelFS mount", "format", f"keel://{cluster.address}/new", "--store", f"file://{path}")
    assert os.listdir(cluster.mountpoint) == ["precious"]
    store = cluster.store.removeprefix("file://")
    refused(2, "the mount would hide", "mount", cluster.url, store, "-o", "nonempty")
    refused(2, "the mount would hide", "mount", "-d", cluster.url, os.path.dirname(store), "-o", "nonempty")


def test_a_file_in_the_place_of_a_directory_is_named_so(refused: Refused, cluster: Cluster, home: Path) -> None:
    file = cluster.mountpoint / "precious"
    refused(1, "is not a directory", "file", "clone", file, file / "copy")
    refused(2, "which is not a file", "status", env={**os.environ, "KEELFS_CONFIG": str(home)})
    refused(2, "is not a directory", "backup", "restore", cluster.store, "--data", file, "--force")


def fresh(home: Path) -> Path:
    made = home / "mnt"
    made.mkdir()
    return made


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("cache_sise = '1GiB'", "cache_sise"),
        ("cache_size = [", "not valid TOML"),
        ("cache_size = 'lots'", "'lots' is not a size"),
        ("attr_cache = 'x'", "'x' is not a duration"),
        ("driver = 3", "driver: write the value in quotes"),
        ("[mount]", "mount: the file has no sections"),
        ("cache_size = 50GiB", "values in quotes"),
        ("takeover = 'perhaps'", "takeover: write true or false"),
        (None, "does not exist"),
    ],
)
def test_a_configuration_file_that_is_wrong(
    refused: Refused, cluster: Cluster, home: Path, text: str | None, says: str
) -> None:
    path = home / "keelfs.toml"
    if text is not None:
        path.write_text(text)
    refused(2, says, "mount", cluster.url, fresh(home), env={**os.environ, "KEELFS_CONFIG": str(path)})


def test_a_flag_wins_over_the_environment_and_that_over_the_file(refused: Refused, cluster: Cluster, home: Path) -> None:
    (home / "keelfs.toml").write_text("listen = '127.0.0.1:1'")
    file = {**os.environ, "KEELFS_CONFIG": str(home / "keelfs.toml")}
    refused(11, "127.0.0.1:2", "status", env=file)
    refused(11, "127.0.0.1:4", "status", env={**file, "KEELFS_LISTEN": "127.0.0.1:3"})
    assert keelfs("status", cluster.address, env={**file, "KEELFS_LISTEN": "127.0.0.1:3"}).returncode == 0


@pytest.mark.full
def test_format_refuses_what_no_volume_can_be(refused: Refused, cluster: Cluster, home: Path) -> None:
    new, store = f"keel://{cluster.address}/new", ("--store", f"file://{home}/objects")
    refused(1, "exists", "format", cluster.url, *store)
    refused(2, "starts with one of file://, s3://", "format", new, "--store", f"ftp://{home}")
    refused(2, "file:///ABSOLUTE/PATH", "format", new, "--store", "file://relative/path")
    refused(2, "credentials", "format", new, "--store", "s3://key:geheim@bucket")
    refused(2, "power of two", "format", new, *store, "--block-size", "3MiB")
    refused(2, "block_bytes must be", "format", new, *store, "--block-size", "1GiB")
    refused(2, "inline", "format", new, *store, "--inline", "1MiB")
    refused(2, "not a size", "format", new, *store, "--capacity", "lots")
    refused(2, "inodes", "format", new, *store, "--inodes", "-5")
    refused(2, "Missing option", "format", new)
    names = [volume["name"] for volume in volumes(cluster)]
    assert names == ["test"]


def volumes(cluster: Cluster) -> list[dict[str, object]]:
    found: list[dict[str, object]] = json.loads(keelfs("volume", "list", cluster.address, "--json").stdout)
    return found


def test_destroying_what_is_in_use(refused: Refused, cluster: Cluster) -> None:
    refused(1, "in use by ", "volume", "destroy", cluster.url, "--yes")
    refused(2, "only a part of volume", "volume", "destroy", f"{cluster.url}@v1", "--yes")
    done = keelfs("volume", "destroy", cluster.url, check=False)
    assert done.returncode == 1
    assert "in use by " in done.stderr
    assert "Destroy volume" not in done.stderr, "it is refused before it asks"
    done = keelfs("volume", "destroy", cluster.url, "--force", check=False, said="n\n")
    assert done.returncode == 1
    assert "Destroy volume" in done.stderr
    assert (cluster.mountpoint / "precious").exists()


def test_info_of_a_missing_file(refused: Refused, cluster: Cluster, home: Path) -> None:
    refused(2, "not on a KeelFS mount", "file", "info", home)
    refused(1, "No such file", "file", "info", cluster.mountpoint / "missing")
    refused(10, "", "file", "info", "987654321", "--url", cluster.url)
    refused(10, "", "file", "info", "no/such/path", "--url", cluster.url)
    refused(2, "not on a KeelFS mount", "status", "/proc/self")


# --- the server


@pytest.mark.full
def test_addresses_on_which_no_server_can_listen(
    refused: Refused, server_refused: Callable[..., None], cluster: Cluster, home: Path
) -> None:
    taken = cluster.address
    free = f"127.0.0.1:{free_port_pair()}"
    server_refused(3, "the port is taken", home / "a", "--listen", taken)
    server_refused(3, "the port is taken", home / "b", "--listen", free, "--admin", taken)
    server_refused(3, "cannot listen on", home / "c", "--listen", "[2001:db8::1]:7420", "--insecure")
    server_refused(2, "not encrypted", home / "d", "--listen", "0.0.0.0:7420")
    server_refused(2, "not an address", home / "e", "--listen", "127.0.0.1:port")
    server_refused(2, "not a duration", home / "f", "--session-ttl", "never")
    server_refused(2, "session_ttl_s must be greater than 0", home / "g", "--session-ttl", "0s")
    refused(3, "the port is taken", "server", "-d", "--data", home / "h", "--listen", taken)


def test_data_directories_that_cannot_be_used(server_refused: Callable[..., None], cluster: Cluster, home: Path) -> None:
    (home / "file").touch()
    server_refused(4, "in use", cluster.home / "n1")
    server_refused(4, "file", home / "file")
    server_refused(4, "Not a directory", home / "file/below")
    assert (cluster.mountpoint / "precious").exists()


@pytest.fixture
def credentials(cluster: Cluster) -> dict[str, str]:
    """Settings of another user, who was given the certificate of the one who runs the server."""
    given = shutil.copytree(own_certificates.authority(), cluster.home / "nobody/certs")
    for path in (given.parent, given, *given.iterdir()):
        os.chown(path, 65534, 65534)
    files = {"CA": "ca.crt", "CERT": "admin.crt", "KEY": "admin.key"}
    return {"HOME": str(given.parent)} | {f"KEELFS_TLS_{what}": str(given / name) for what, name in files.items()}


def test_a_local_user_without_a_certificate_gets_nothing(refused: Refused, cluster: Cluster, home: Path) -> None:
    """Root runs a server that was given no certificates. It makes its own: else every local user could act as root there."""
    stranger = {**os.environ, "HOME": str(home)}
    refused(11, "may expect TLS", "volume", "list", cluster.address, env=stranger)
    refused(11, "may expect TLS", "mount", cluster.url, home, env=stranger)


@pytest.mark.full
@pytest.mark.needs("other-users")
def test_a_user_without_permission(cluster: Cluster, home: Path, credentials: dict[str, str]) -> None:
    """Not root: neither its data directory nor its store nor its mountpoint is writable."""

    def as_nobody(*arguments: object) -> subprocess.CompletedProcess[str]:
        command = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", sys.executable, "-m", "keelfs"]
        env = {**os.environ, "PYTHONPATH": os.getcwd(), "XDG_RUNTIME_DIR": "", **credentials}
        return subprocess.run(
            [*command, *map(str, arguments)], capture_output=True, text=True, timeout=60, check=False, env=env, cwd="/"
        )

    if as_nobody("--version").returncode:
        pytest.skip("another user cannot run this Python")
    home.chmod(0o700)
    done = as_nobody("server", "--data", home / "data", "--listen", f"127.0.0.1:{free_port_pair()}")
    assert done.returncode == 4
    assert "Permission denied" in refusal(done)
    done = as_nobody("format", f"keel://{cluster.address}/new", "--store", f"file://{home}/objects")
    assert done.returncode == 12
    assert "Permission denied" in refusal(done)
    done = as_nobody("mount", cluster.url, home / "mnt", "--cache-dir", "/tmp")
    assert done.returncode == 1
    assert "no permission" in refusal(done)
    assert os.listdir(home) == []


@pytest.fixture
def stopped(home: Path) -> Path:
    """The data directory of a server that was killed, with entries that only the log has."""
    with Cluster(home) as running:
        running.start_mounted("-o", "dirsync")
        for number in range(300):
            (running.mountpoint / f"needle-{number:03}").touch()
        running.server.kill()
        running.kill_mount("mnt")
    return home / "n1"


def logs(data: Path) -> list[Path]:
    return sorted((data / "wal").glob("*.wal"))


@pytest.mark.full
def test_a_log_that_is_damaged_in_its_middle_is_refused_and_left_alone(
    server_refused: Callable[..., None], stopped: Path
) -> None:
    (path,) = [path for path in logs(stopped) if b"needle-150" in path.read_bytes()]
    whole = path.read_bytes()
    at = whole.index(b"needle-150")
    damaged = whole[:at] + b"NEEDLE" + whole[at + 6 :]
    path.write_bytes(damaged)
    server_refused(5, "cannot be used", stopped)
    assert path.read_bytes() == damaged
    # With the right bytes back, all of it is there.
    path.write_bytes(whole)
    home = stopped.parent
    with Cluster(home) as again:
        again.server.start()
        (home / "mnt").mkdir(exist_ok=True)
        again.mount("mnt")
        assert len(os.listdir(again.mountpoint)) == 300


@pytest.mark.full
def test_a_state_that_is_none_is_refused(server_refused: Callable[..., None], stopped: Path) -> None:
    for victim, content in (("state/data.mdb", b"no database" * 1000), ("state/data.mdb", b""), ("identity.json", b"{")):
        path = stopped / victim
        whole = path.read_bytes()
        path.write_bytes(content)
        server_refused(5, "cannot be used", stopped)
        path.write_bytes(whole)
    address = f"127.0.0.1:{free_port_pair()}"
    process = Process(["server", "--data", stopped, "--listen", address], stopped.parent / "again.log")
    process.start()
    assert process.stop() == 0
