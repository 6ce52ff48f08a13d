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
    """Check that none of the refused commands in this module loses data or leaves a session behind."""
    (cluster.mountpoint / "precious").write_bytes(b"still here" * 100)
    yield
    assert (cluster.mountpoint / "precious").read_bytes() == b"still here" * 100
    # The session of a mount that was killed is listed until its time to live is over.
    wait_for(lambda: [mount["connected"] for mount in cluster.status()["sessions"]] == [True], "the end of other sessions")


def refusal(process: subprocess.CompletedProcess[str]) -> str:
    """Assert that the command failed with a single readable error, and return its stderr with normalized whitespace."""
    text = process.stderr
    assert process.returncode != 0, f"it was not refused: {process.stdout}{text}"
    assert "Traceback" not in text
    assert "this is a bug" not in text
    assert process.stdout == ""
    assert len([line for line in text.splitlines() if line.startswith("keelfs: ") or "Error" in line]) == 1, text
    return " ".join(text.replace("│", " ").split())


class Refused(Protocol):
    """Runs a command, and asserts that it fails with the exit code `code` and with `expected` in its message."""

    def __call__(self, code: int, expected: str, *arguments: object, env: Mapping[str, str] | None = None) -> None: ...


@pytest.fixture
def refused() -> Refused:
    def check(code: int, expected: str, *arguments: object, env: Mapping[str, str] | None = None) -> None:
        process = keelfs(*arguments, env=env, check=False)
        message = refusal(process)
        assert process.returncode == code, message
        assert expected in message

    return check


@pytest.fixture
def server_refused(refused: Refused) -> Callable[..., None]:
    """Like `refused`, but for `keelfs server` on a given data directory."""

    def check(code: int, expected: str, data: Path, *options: object) -> None:
        listen = () if "--listen" in options else ("--listen", f"127.0.0.1:{free_port_pair()}")
        refused(code, expected, "server", "--data", data, *listen, *options)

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
def test_mount_refuses_an_invalid_url_without_echoing_its_password(url: str, home: Path) -> None:
    process = keelfs("mount", url, home, check=False)
    message = refusal(process)
    assert process.returncode == 2
    assert URLS[url] in message
    assert "geheim" not in message


@pytest.mark.full
def test_commands_exit_with_11_if_no_server_answers(refused: Refused, home: Path) -> None:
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


def test_mount_refuses_the_admin_port(refused: Refused, cluster: Cluster, home: Path) -> None:
    host, _, port = cluster.address.rpartition(":")
    refused(1, "is not the port for clients of a KeelFS server. Use", "mount", f"keel://{host}:{int(port) + 1}/test", home)


@pytest.mark.full
def test_commands_report_a_missing_volume_or_directory(refused: Refused, cluster: Cluster, home: Path) -> None:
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


def test_gc_and_compact_refuse_invalid_paths_and_durations(refused: Refused, cluster: Cluster, home: Path) -> None:
    for verb in ("gc", "compact"):
        refused(2, "not on a KeelFS mount", verb, home)
    refused(1, "No such file", "compact", cluster.mountpoint / "missing")
    refused(2, "is not a duration", "gc", cluster.url, "--delete", "--older-than", "yesterday")


# --- mountpoints


@pytest.mark.full
def test_mount_refuses_an_unusable_mountpoint(refused: Refused, cluster: Cluster, home: Path) -> None:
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
    for mountpoint, expected in cases.items():
        refused(1, expected, "mount", cluster.url, mountpoint)
    refused(1, "not empty", "mount", "-d", cluster.url, home / "full")
    assert os.listdir(home / "full") == ["something"]


def test_the_nonempty_option_allows_mounting_over_existing_files(cluster: Cluster, home: Path) -> None:
    (home / "full").mkdir()
    (home / "full/something").touch()
    keelfs("mount", "-d", cluster.url, home / "full", "-o", "nonempty")
    assert "precious" in os.listdir(home / "full")
    keelfs("umount", home / "full")
    assert os.listdir(home / "full") == ["something"]


@pytest.mark.full
def test_mount_refuses_a_dead_mountpoint_until_it_is_unmounted(refused: Refused, cluster: Cluster) -> None:
    path = cluster.mount("dead")
    cluster.mounts.pop("dead").kill()
    with pytest.raises(OSError, match="not connected"):
        os.listdir(path)
    refused(1, "whose process has died", "mount", cluster.url, path)
    keelfs("umount", path)
    cluster.mount("dead")
    assert "precious" in os.listdir(path)
    cluster.unmount("dead")


def test_umount_refuses_a_busy_mount_and_a_path_that_is_not_a_keelfs_mount(
    refused: Refused, cluster: Cluster, home: Path
) -> None:
    refused(2, "is not a KeelFS mount", "umount", home)
    refused(2, "is not a KeelFS mount", "umount", home / "missing")
    refused(2, "is not a KeelFS mount", "umount", "/proc")
    with open(cluster.mountpoint / "precious", "rb"):
        refused(1, "in use", "umount", cluster.mountpoint)
        assert os.path.ismount(cluster.mountpoint)


# --- options and settings


def test_invalid_mount_options_are_usage_errors(refused: Refused, cluster: Cluster, home: Path) -> None:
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
def test_numbers_that_would_overflow_their_fields_are_refused(refused: Refused, cluster: Cluster, home: Path) -> None:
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
def test_a_store_must_not_be_on_a_keelfs_mount_or_hidden_by_one(refused: Refused, cluster: Cluster, home: Path) -> None:
    """Otherwise a mount could deadlock by accessing its store through itself."""
    (home / "link").symlink_to(cluster.mountpoint)
    for path in (cluster.mountpoint, cluster.mountpoint / "new/objects", home / "link/objects"):
        refused(2, "is on the KeelFS mount", "volume", "set", cluster.url, "--store", f"file://{path}")
        refused(2, "is on the KeelFS mount", "format", f"keel://{cluster.address}/new", "--store", f"file://{path}")
    assert os.listdir(cluster.mountpoint) == ["precious"]
    store = cluster.store.removeprefix("file://")
    refused(2, "the mount would hide", "mount", cluster.url, store, "-o", "nonempty")
    refused(2, "the mount would hide", "mount", "-d", cluster.url, os.path.dirname(store), "-o", "nonempty")


def test_errors_say_when_a_path_has_the_wrong_file_type(refused: Refused, cluster: Cluster, home: Path) -> None:
    file = cluster.mountpoint / "precious"
    refused(1, "is not a directory", "file", "clone", file, file / "copy")
    refused(2, "which is not a file", "status", env={**os.environ, "KEELFS_CONFIG": str(home)})
    refused(2, "is not a directory", "backup", "restore", cluster.store, "--data", file, "--force")


def new_mountpoint(home: Path) -> Path:
    mountpoint = home / "mnt"
    mountpoint.mkdir()
    return mountpoint


@pytest.mark.parametrize(
    ("text", "expected"),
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
def test_an_invalid_configuration_file_is_a_usage_error(
    refused: Refused, cluster: Cluster, home: Path, text: str | None, expected: str
) -> None:
    path = home / "keelfs.toml"
    if text is not None:
        path.write_text(text)
    refused(2, expected, "mount", cluster.url, new_mountpoint(home), env={**os.environ, "KEELFS_CONFIG": str(path)})


def test_arguments_override_the_environment_which_overrides_the_config_file(
    refused: Refused, cluster: Cluster, home: Path
) -> None:
    (home / "keelfs.toml").write_text("listen = '127.0.0.1:1'")
    file_env = {**os.environ, "KEELFS_CONFIG": str(home / "keelfs.toml")}
    refused(11, "127.0.0.1:2", "status", env=file_env)
    refused(11, "127.0.0.1:4", "status", env={**file_env, "KEELFS_LISTEN": "127.0.0.1:3"})
    assert keelfs("status", cluster.address, env={**file_env, "KEELFS_LISTEN": "127.0.0.1:3"}).returncode == 0


@pytest.mark.full
def test_format_refuses_invalid_volume_settings(refused: Refused, cluster: Cluster, home: Path) -> None:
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
    listing: list[dict[str, object]] = json.loads(keelfs("volume", "list", cluster.address, "--json").stdout)
    return listing


def test_destroying_a_volume_in_use_needs_force_and_confirmation(refused: Refused, cluster: Cluster) -> None:
    refused(1, "in use by ", "volume", "destroy", cluster.url, "--yes")
    refused(2, "only a part of volume", "volume", "destroy", f"{cluster.url}@v1", "--yes")
    process = keelfs("volume", "destroy", cluster.url, check=False)
    assert process.returncode == 1
    assert "in use by " in process.stderr
    assert "Destroy volume" not in process.stderr, "it is refused before it asks"
    process = keelfs("volume", "destroy", cluster.url, "--force", check=False, stdin="n\n")
    assert process.returncode == 1
    assert "Destroy volume" in process.stderr
    assert (cluster.mountpoint / "precious").exists()


def test_file_info_refuses_missing_files_and_paths_outside_a_mount(refused: Refused, cluster: Cluster, home: Path) -> None:
    refused(2, "not on a KeelFS mount", "file", "info", home)
    refused(1, "No such file", "file", "info", cluster.mountpoint / "missing")
    refused(10, "", "file", "info", "987654321", "--url", cluster.url)
    refused(10, "", "file", "info", "no/such/path", "--url", cluster.url)
    refused(2, "not on a KeelFS mount", "status", "/proc/self")


# --- the server


@pytest.mark.full
def test_the_server_refuses_unusable_addresses_and_invalid_session_ttls(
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


def test_the_server_refuses_an_unusable_data_directory(
    server_refused: Callable[..., None], cluster: Cluster, home: Path
) -> None:
    (home / "file").touch()
    server_refused(4, "in use", cluster.home / "n1")
    server_refused(4, "file", home / "file")
    server_refused(4, "Not a directory", home / "file/below")
    assert (cluster.mountpoint / "precious").exists()


@pytest.fixture
def credentials(cluster: Cluster) -> dict[str, str]:
    """The environment of the user nobody, with a copy of the administrator's certificate."""
    certs = shutil.copytree(own_certificates.authority(), cluster.home / "nobody/certs")
    for path in (certs.parent, certs, *certs.iterdir()):
        os.chown(path, 65534, 65534)
    files = {"CA": "ca.crt", "CERT": "admin.crt", "KEY": "admin.key"}
    return {"HOME": str(certs.parent)} | {f"KEELFS_TLS_{kind}": str(certs / name) for kind, name in files.items()}


def test_a_local_user_without_a_certificate_is_refused(refused: Refused, cluster: Cluster, home: Path) -> None:
    """A server that was given no certificates creates its own. Otherwise every local user could act as root on it."""
    stranger = {**os.environ, "HOME": str(home)}
    refused(11, "may expect TLS", "volume", "list", cluster.address, env=stranger)
    refused(11, "may expect TLS", "mount", cluster.url, home, env=stranger)


@pytest.mark.full
@pytest.mark.needs("other-users")
def test_commands_report_missing_file_permissions_of_a_non_root_user(
    cluster: Cluster, home: Path, credentials: dict[str, str]
) -> None:
    """The user can write neither the data directory, nor the store, nor the mountpoint."""

    def as_nobody(*arguments: object) -> subprocess.CompletedProcess[str]:
        command = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", sys.executable, "-m", "keelfs"]
        env = {**os.environ, "PYTHONPATH": os.getcwd(), "XDG_RUNTIME_DIR": "", **credentials}
        return subprocess.run(
            [*command, *map(str, arguments)], capture_output=True, text=True, timeout=60, check=False, env=env, cwd="/"
        )

    if as_nobody("--version").returncode:
        pytest.skip("another user cannot run this Python")
    home.chmod(0o700)
    process = as_nobody("server", "--data", home / "data", "--listen", f"127.0.0.1:{free_port_pair()}")
    assert process.returncode == 4
    assert "Permission denied" in refusal(process)
    process = as_nobody("format", f"keel://{cluster.address}/new", "--store", f"file://{home}/objects")
    assert process.returncode == 12
    assert "Permission denied" in refusal(process)
    process = as_nobody("mount", cluster.url, home / "mnt", "--cache-dir", "/tmp")
    assert process.returncode == 1
    assert "no permission" in refusal(process)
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
    original = path.read_bytes()
    offset = original.index(b"needle-150")
    damaged = original[:offset] + b"NEEDLE" + original[offset + 6 :]
    path.write_bytes(damaged)
    server_refused(5, "cannot be used", stopped)
    assert path.read_bytes() == damaged
    # Once the original bytes are restored, no file is missing.
    path.write_bytes(original)
    home = stopped.parent
    with Cluster(home) as restarted:
        restarted.server.start()
        (home / "mnt").mkdir(exist_ok=True)
        restarted.mount("mnt")
        assert len(os.listdir(restarted.mountpoint)) == 300


@pytest.mark.full
def test_the_server_refuses_a_corrupt_state_or_identity_file(server_refused: Callable[..., None], stopped: Path) -> None:
    for victim, content in (("state/data.mdb", b"no database" * 1000), ("state/data.mdb", b""), ("identity.json", b"{")):
        path = stopped / victim
        original = path.read_bytes()
        path.write_bytes(content)
        server_refused(5, "cannot be used", stopped)
        path.write_bytes(original)
    address = f"127.0.0.1:{free_port_pair()}"
    process = Process(["server", "--data", stopped, "--listen", address], stopped.parent / "again.log")
    process.start()
    assert process.stop() == 0
