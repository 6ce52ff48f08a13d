"""`keelfs demo`: demonstrates a cluster, an ACL, a quota and a mirror, and verifies a copied tree after a restart.

The tree is the files that Git tracks if KeelFS runs from a clone, and otherwise Python's standard library. Any difference makes
the demo fail. It accesses files through mounts, or through the Python API if it cannot mount.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import importlib.util
import os
import shlex
import shutil
import subprocess
import sysconfig
import tempfile
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Annotated, Final, Protocol

import typer

import keelfs
from keelfs.admin.node import local_plan
from keelfs.admin.node.free_ports import free_ports
from keelfs.admin.node.processes import stop_child
from keelfs.admin.node.supervisor import Supervisor
from keelfs.base import link_guard
from keelfs.base.background import PYTHON, spawn
from keelfs.base.console import command, say
from keelfs.base.errors import ClientError, failing_as
from keelfs.base.exit_codes import ExitCode
from keelfs.base.terminal import out
from keelfs.config import settings
from keelfs.fuseclient.kernel.mount import MountError, MountOptions, check_mountpoint, mount
from keelfs.protos.referral import PORTS

_GREETING: Final = "hello from the mirror"
_OUTPUT_SHOWN: Final = 1000
_BYTECODE: Final = "__pycache__"
#: What is left out of the standard library. Some modules of its tests do not compile.
_NOT_LIBRARY: Final = frozenset({_BYTECODE, "site-packages", "test"})


def demo(
    directory: Annotated[
        Path | None, typer.Option("--dir", help="Working directory, which is kept. Default: a temporary directory.")
    ] = None,
) -> None:
    """Show KeelFS at work on this machine. Runs a cluster with an ACL, a quota and a mirror, and restarts it."""
    home = (directory or Path(tempfile.mkdtemp(prefix="keelfs-demo-"))).absolute()
    link_guard.require_unexposed(home)
    try:
        _demonstrate(home)
    except BaseException:
        say(f"the demonstration's files and logs stay in {home}")
        raise
    if directory is None:
        shutil.rmtree(home)
    out.print("[bold green]All files are unchanged.[/]")


def _demonstrate(directory: Path) -> None:
    source = directory / "original"
    if source.exists():
        raise ClientError(f"{directory} holds an earlier demonstration; remove it, or choose another directory")
    tree, names = source_files()
    with step(f"copy {len(names)} files of {tree}, to compare with later"):
        copy_files(tree, names, source)  # a private copy, because the tree itself may be edited during the demo
    access = _choose_access(directory / "mnt")
    plan = local_plan.plan(directory / "cluster", 3)
    os.environ.update(plan.client_env)  # this machine's settings may name the certificates of a real cluster
    # Keep the demo's recovery key apart from those of real clusters.
    settings.override({"recovery_dir": str(directory / "recovery")})
    with contextlib.chdir(directory), Supervisor(plan, None, say) as cluster:
        _heading("1. Run a cluster")
        cluster.start()
        _run(f"keelfs status --check {plan.url}")
        with access.connect(plan.url, "mnt") as files:
            files.store_tree(source)
            with step("compare all files with the original"):
                files.check_tree(source)
            _heading("2. Share a directory with an ACL")
            files.show_acl("team")
            _heading("3. Set a quota")
            _run(f"keelfs quota set {plan.url}/team --bytes 8MiB")
            files.exceed_quota("team/big", 9)
            _heading("4. Follow with a mirror")
            with _mirror_of(plan.url) as mirror_url, access.connect(mirror_url, "away") as remote_files:
                remote_files.write("greeting", _GREETING)
                files.expect("greeting", _GREETING)
        _heading("Restart everything")
        with step("stop the servers, and start them again"):
            cluster.stop()
            cluster.start_servers()
        with (
            _running("server", "--data", "far"),  # a source that has been down accepts no change until its mirror answers
            access.connect(plan.url, "mnt", prefer_pyfuse3=True) as files,
            step("compare all files again"),
        ):
            files.check_tree(source)


def _choose_access(mountpoint: Path) -> type[_Files]:
    """Try to mount. If that fails, print the reason, and fall back on the Python API."""
    mountpoint.mkdir(exist_ok=True)
    options = MountOptions(allow_other=False)
    check_mountpoint(mountpoint, options)  # a bad directory does not mean that this machine cannot mount
    try:
        probe = mount(mountpoint, options)
    except MountError as error:
        _heading("Mounting is not possible here, so this demonstration uses the Python API")
        say(str(error))
        say("To allow mounts in Docker: docker run --device /dev/fuse --cap-add SYS_ADMIN --security-opt apparmor=unconfined")
        return _ApiFiles
    probe.close()
    probe.unmount()
    return _MountedFiles


@contextlib.contextmanager
def _mirror_of(url: str) -> Iterator[str]:
    """Run a mirror until the context ends, and yield the volume's URL there."""
    address = f"127.0.0.1:{free_ports(1, PORTS)[0]}"
    _run(f"keelfs mirror create --source {url} --data far --name m1 --listen {address}")
    with _running("server", "--data", "far"):
        yield f"keel://{address}/{local_plan.VOLUME}"


class _Files(Protocol):
    """Access to a volume's files. The methods print what they do, and raise ClientError on an unexpected result."""

    @staticmethod
    def connect(url: str, name: str, *, prefer_pyfuse3: bool = False) -> contextlib.AbstractContextManager[_Files]:
        """Open the volume. `name` is the mountpoint, or the name of the variable in the printed Python calls."""

    def store_tree(self, source: Path) -> None:
        """Copy a local tree into the volume."""

    def check_tree(self, source: Path) -> None:
        """Verify what `store_tree` has written."""

    def show_acl(self, directory: str) -> None:
        """Create a directory that admits only its owner and one other user."""

    def exceed_quota(self, path: str, size_mib: int) -> None:
        """Write a file that the quota must refuse."""

    def write(self, path: str, text: str) -> None:
        """Create a file with this text."""

    def expect(self, path: str, text: str) -> None:
        """Read a file, which must have this text."""


@dataclass(frozen=True, slots=True)
class _MountedFiles:
    """Accesses the files by running ordinary programs on a mount."""

    mountpoint: Path

    @staticmethod
    @contextlib.contextmanager
    def connect(url: str, name: str, *, prefer_pyfuse3: bool = False) -> Iterator[_Files]:
        driver = ["--driver", "pyfuse3"] if prefer_pyfuse3 and importlib.util.find_spec("pyfuse3") else []
        if prefer_pyfuse3 and not driver:
            say("the extra pyfuse3 is not installed, so this mount uses the default driver")
        Path(name).mkdir(exist_ok=True)
        with _running("mount", url, name, *driver):
            yield _MountedFiles(Path(name))

    def store_tree(self, source: Path) -> None:
        with step("unpack the tree onto the mount"):
            unpack(source, self.mountpoint / "tree")
        with step("build on the mount: byte-compile every module"):
            call([*PYTHON, "-m", "compileall", "-q", str(self.mountpoint / "tree")])
        with step("sqlite on the mount: 1,000 rows in WAL mode"):
            create_database(self.mountpoint / "demo.db")

    def check_tree(self, source: Path) -> None:
        compare(source, checksums(self.mountpoint / "tree"))
        check_database(self.mountpoint / "demo.db")

    def show_acl(self, directory: str) -> None:
        _run(f"mkdir -m 700 {self.mountpoint}/{directory}")
        if not shutil.which("setfacl"):
            say("skipped: setfacl is missing; install the package acl")
            return
        _run(f"setfacl -m user:1001:rwx {self.mountpoint}/{directory}")
        _run(f"getfacl -cn {self.mountpoint}/{directory}")
        if os.geteuid() == 0 and shutil.which("setpriv"):  # only root can act as other users
            _run(f"env -C {self.mountpoint} setpriv --reuid 1001 touch {directory}/allowed")
            _run(f"env -C {self.mountpoint} setpriv --reuid 1002 touch {directory}/refused", refusal="Permission denied")

    def exceed_quota(self, path: str, size_mib: int) -> None:
        _run(f"dd if=/dev/zero of={self.mountpoint}/{path} bs=1M count={size_mib} status=none", refusal="quota exceeded")

    def write(self, path: str, text: str) -> None:
        _run(f"sh -c 'echo {text} > {self.mountpoint}/{path}'")

    def expect(self, path: str, text: str) -> None:
        _run(f"grep -x '{text}' {self.mountpoint}/{path}")


@dataclass(frozen=True, slots=True)
class _ApiFiles:
    """Accesses the files through `keelfs.Volume`, which needs no privileges."""

    volume: keelfs.Volume
    name: str

    @staticmethod
    @contextlib.contextmanager
    def connect(url: str, name: str, *, prefer_pyfuse3: bool = False) -> Iterator[_Files]:
        say(f">>> {name} = keelfs.Volume({url!r}, leases=True)")
        with failing_as(f"cannot use {url}"), keelfs.Volume(url, leases=True) as volume:
            yield _ApiFiles(volume, name)

    def store_tree(self, source: Path) -> None:
        with step("copy the tree into the volume"):
            for name in checksums(source):
                target = Path("tree", name)
                self.volume.makedirs(target.parent, exist_ok=True)
                self.volume.write_bytes(target, _content(source / name))

    def check_tree(self, source: Path) -> None:
        paths = [Path(folder, name) for folder, _, names in self.volume.walk("tree") for name in names]
        compare(source, {str(path.relative_to("tree")): _digest(self.volume.read_bytes(path)) for path in paths})

    def show_acl(self, directory: str) -> None:
        # Skip the current user, who owns the directory and would have access without the ACL.
        allowed_uid, refused_uid, *_ = (uid for uid in (1001, 1002, 1003) if uid != os.geteuid())
        self._call(self.volume.mkdir, directory)
        self._call(self.volume.setacl, directory, f"user::rwx,user:{allowed_uid}:rwx,group::---,other::---")
        self._call(self.volume.getacl, directory)
        with self._as_user(allowed_uid) as user:
            user.write(f"{directory}/allowed", "hello")
        with self._as_user(refused_uid) as user, _expect_error(errno.EACCES):
            user.write(f"{directory}/refused", "hello")

    def exceed_quota(self, path: str, size_mib: int) -> None:
        say(f">>> {self.name}.write_bytes({path!r}, bytes({size_mib} * 2**20))")
        with _expect_error(errno.EDQUOT):
            self.volume.write_bytes(path, bytes(size_mib * 2**20))

    def write(self, path: str, text: str) -> None:
        self._call(self.volume.write_text, path, text)

    def expect(self, path: str, text: str) -> None:
        if self._call(self.volume.read_text, path) != text:
            raise ClientError(f"{path} should contain {text!r}")

    @contextlib.contextmanager
    def _as_user(self, uid: int) -> Iterator[_Files]:
        """Connect as another user. Unlike setuid, a token needs no root."""
        name, token = f"user{uid}", f"{uid}.token"
        _run(f"keelfs token create {self.volume.url} --as {uid}:{uid} --out {token}")
        say(f">>> {name} = keelfs.Volume({self.name}.url, token_file={token!r})")
        with keelfs.Volume(self.volume.url, token_file=token) as volume:
            yield _ApiFiles(volume, name)

    def _call(self, method: Callable[..., object], *arguments: str) -> object:
        """Call a method of the volume, and show the call with its result."""
        say(f">>> {self.name}.{method.__name__}({', '.join(map(repr, arguments))})")
        if (result := method(*arguments)) is not None:
            say(f"  {result}")
        return result


@contextlib.contextmanager
def _expect_error(code: int) -> Iterator[None]:
    """Expect the body to fail with the errno `code`, and print the error. Raises ClientError if the body succeeds."""
    try:
        yield
    except OSError as error:
        if error.errno != code:
            raise
        say(f"  refused, as it must be: {error}")
    else:
        raise ClientError(f"the last call should have failed with '{os.strerror(code)}', but it succeeded")


def _heading(text: str) -> None:
    out.print(f"\n[bold]{text}[/]")


def _run(line: str, refusal: str = "") -> None:
    """Run a command, and show it with its output. It must succeed, or fail with `refusal` if given. Raises ClientError."""
    say(f"$ {line}" + ("    # must fail" if refusal else ""))
    words = shlex.split(line)
    if words[0] == "keelfs":
        words = [*PYTHON, "-m", *words]
    environment = {**os.environ, "LC_ALL": "C"}
    process = subprocess.run(words, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    for output_line in process.stdout.rstrip().splitlines():
        say(f"  {output_line}")
    if bool(process.returncode) != bool(refusal) or refusal not in process.stdout:
        expected = f"fail with '{refusal}'" if refusal else "succeed"
        output = process.stdout.strip()[-_OUTPUT_SHOWN:] or "no output"
        raise ClientError(f"`{line}` should {expected}, but has ended with exit code {process.returncode}: {output}")


@contextlib.contextmanager
def _running(*arguments: str) -> Iterator[None]:
    """Show a command that starts a server or a mount, and run it until the context ends."""
    say(f"$ {command(*arguments)} &")
    child = spawn(arguments, Path(f"{arguments[0]}.log"))
    try:
        yield
    finally:
        stop_child(child)


@contextlib.contextmanager
def step(description: str) -> Iterator[None]:
    """Print a step's description, and its duration when it has finished. Raises ClientError with the reason if it fails."""
    import sqlite3

    out.print(f"• {description} ...", end="", markup=False)
    started = time.perf_counter()
    try:
        yield
    except (ClientError, OSError, sqlite3.Error) as error:
        out.print(" failed")
        exit_code = error.exit_code if isinstance(error, ClientError) else ExitCode.FAILURE
        raise ClientError(f"the step '{description}' has failed: {error}", exit_code=exit_code) from error
    out.print(f" done ({time.perf_counter() - started:.2f} s)")


def source_files() -> tuple[Path, list[str]]:
    """Return the tree to copy, and the relative paths of its files."""
    checkout = Path(__file__).resolve().parents[3]
    if names := tracked_files(checkout):
        return checkout, names
    library = Path(sysconfig.get_paths()["stdlib"])
    return library, list(files_below(library, _NOT_LIBRARY))


def tracked_files(checkout: Path) -> list[str]:
    """Return the existing files that Git tracks in a clone, or none if Git cannot tell. Others may be huge, or secret."""
    if not (checkout / ".git").exists() or not shutil.which("git"):
        return []
    listing = subprocess.run(["git", "-C", checkout, "ls-files", "-z"], capture_output=True, check=False)
    names = map(os.fsdecode, listing.stdout.split(b"\0")[:-1])
    return [name for name in names if (checkout / name).is_symlink() or (checkout / name).is_file()]


def files_below(tree: Path, skipped: Collection[str] = (_BYTECODE,)) -> Iterator[str]:
    """Yield the relative paths of all files, except in directories with a `skipped` name."""
    for folder, folders, files in os.walk(tree):
        folders[:] = sorted(name for name in folders if name not in skipped)
        yield from (str(Path(folder, name).relative_to(tree)) for name in files)


def copy_files(tree: Path, names: Iterable[str], target: Path) -> None:
    for name in names:
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(tree / name, target / name, follow_symlinks=False)


def unpack(source: Path, target: Path) -> None:
    """Copy a tree through a tar pipe."""
    target.mkdir(parents=True)
    with subprocess.Popen(["tar", "-C", str(source), "-cf", "-", "."], stdout=subprocess.PIPE) as packing:
        call(["tar", "-C", str(target), "-xf", "-"], packing.stdout)
    if packing.returncode:
        raise ClientError(f"tar could not read all of {source}; its message is above")


def checksums(tree: Path) -> dict[str, str]:
    """Return the digest of every regular file's bytes and of every symbolic link's target, by relative path."""
    return {name: _digest(_content(tree / name)) for name in files_below(tree)}


def _content(path: Path) -> bytes:
    return os.fsencode(os.readlink(path)) if path.is_symlink() else path.read_bytes()


def _digest(content: bytes) -> str:
    return hashlib.blake2b(content).hexdigest()


def compare(source: Path, copy: dict[str, str]) -> None:
    """Compare a tree with the checksums of its copy, and raise ClientError at a difference."""
    original = checksums(source)
    mismatches = sorted(name for name in original.keys() | copy.keys() if original.get(name) != copy.get(name))
    if mismatches:
        raise ClientError(f"{len(mismatches)} files differ from the original: {', '.join(mismatches[:5])}")


def create_database(path: Path) -> None:
    """Fill a database in write-ahead mode, which needs shared memory maps and locks."""
    import sqlite3

    with contextlib.closing(sqlite3.connect(path)) as database:
        database.execute("pragma journal_mode=wal")
        with database:
            database.execute("create table numbers (n integer)")
            database.executemany("insert into numbers values (?)", ((n,) for n in range(1000)))


def check_database(path: Path) -> None:
    """Raise ClientError if the database is not what was written."""
    import sqlite3

    with contextlib.closing(sqlite3.connect(path)) as database:
        (state,) = database.execute("pragma integrity_check").fetchone()
        (total,) = database.execute("select sum(n) from numbers").fetchone()
    if state != "ok" or total != sum(range(1000)):
        raise ClientError(f"the database is damaged: {state}, sum {total}")


def call(words: list[str], stdin: IO[bytes] | None = None) -> None:
    """Run a program. Raises ClientError with its last output if it fails; compileall prints errors to stdout."""
    process = subprocess.run(words, stdin=stdin, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
    if process.returncode:
        output = process.stdout.decode(errors="replace").strip()[-_OUTPUT_SHOWN:]
        raise ClientError(f"`{shlex.join(words)}` has ended with exit code {process.returncode}:\n{output}")
