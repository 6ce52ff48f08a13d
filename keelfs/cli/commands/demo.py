"""`keelfs demo`: real work on a fresh volume, compared byte by byte with the original, before and after a restart.

The tree is KeelFS's own sources when it runs from a checkout, else Python's standard library. Any difference ends the
demonstration with an error.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Final

import typer

from keelfs.admin.node import local_plan
from keelfs.admin.node.supervisor import Supervisor
from keelfs.base.console import say, size_text
from keelfs.base.errors import ClientError
from keelfs.base.terminal import out

_SKIP: Final = {
    ".git",
    ".venv",
    ".venv-dlio",
    ".venv-ecosystem",
    "__pycache__",
    ".mypy_cache",
    ".ruff_cache",
    ".pytest_cache",
    ".hypothesis",
    "peers-state",
    "site-packages",
    "test",
}


def demo(
    directory: Annotated[
        Path | None, typer.Option("--dir", help="Working directory, which is kept. Default: a temporary directory.")
    ] = None,
) -> None:
    """Show KeelFS at work on this machine. Builds a source tree on a volume, restarts everything, and compares checksums."""
    if os.geteuid() != 0 and not Path("/dev/fuse").exists():
        raise ClientError("/dev/fuse is missing; load the kernel module (modprobe fuse), or run the demonstration as root")
    with contextlib.ExitStack() as stack:
        if directory is None:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="keelfs-demo-")))
        directory = directory.absolute()
        _demonstrate(directory)
    out.print("[bold green]All files are unchanged.[/]")


def _demonstrate(directory: Path) -> None:
    mountpoint = directory / "mnt"
    source = directory / "original"
    if source.exists():
        raise ClientError(f"{directory} holds an earlier demonstration; remove it, or choose another directory")
    with step(f"copy {source_tree()}, to compare with later"):
        unpack(source_tree(), source)  # somebody may be working on the tree itself
    with Supervisor(local_plan.plan(directory / "keelfs"), mountpoint, say) as running:
        with step("start a metadata server, create a volume, mount it"):
            running.start()
        tree = mountpoint / "tree"
        with step("unpack it onto the mount"):
            count = unpack(source, tree)
        with step(f"compare the checksums of {count} files with the original"):
            compare(source, tree)
        with step("build on the mount: byte-compile every module"):
            call([sys.executable, "-P", "-m", "compileall", "-q", str(tree)])
        with step("sqlite on the mount: 1,000 rows in WAL mode"):
            sqlite_rows(mountpoint / "demo.db")
        with step("unmount, stop the server, start both again"):
            running.stop()
            running.start()
        with step("compare again"):
            compare(source, tree)
            sqlite_check(mountpoint / "demo.db")
        show_status(running)


@contextlib.contextmanager
def step(what: str) -> Iterator[None]:
    """Say what is done, and how long it took."""
    out.print(f"• {what} ...", end="", markup=False)
    started = time.perf_counter()
    yield
    out.print(f" done ({time.perf_counter() - started:.2f} s)")


def source_tree() -> Path:
    """The project's checkout, or the standard library."""
    checkout = Path(__file__).resolve().parents[3]
    return checkout if (checkout / "pyproject.toml").is_file() else Path(sysconfig.get_paths()["stdlib"])


def unpack(source: Path, target: Path) -> int:
    """Copy the tree with tar, as anybody would; the number of files."""
    target.mkdir(parents=True)
    excludes = [f"--exclude={name}" for name in sorted(_SKIP)]
    packing = subprocess.Popen(["tar", "-C", str(source), *excludes, "-cf", "-", "."], stdout=subprocess.PIPE)
    try:
        call(["tar", "-C", str(target), "-xf", "-"], packing.stdout)
    finally:
        assert packing.stdout is not None
        packing.stdout.close()
        packing.wait()
    return len(checksums(target))


def checksums(tree: Path) -> dict[str, str]:
    """The digest of every regular file's bytes and of every symbolic link's target, by relative path."""
    found = {}
    for folder, folders, files in os.walk(tree):
        folders[:] = sorted(name for name in folders if name not in _SKIP)
        for name in files:
            path = Path(folder) / name
            content = os.fsencode(os.readlink(path)) if path.is_symlink() else path.read_bytes()
            found[str(path.relative_to(tree))] = hashlib.blake2b(content).hexdigest()
    return found


def compare(source: Path, copy: Path) -> None:
    """Compare a tree with its copy, and raise ClientError at a difference."""
    original, found = checksums(source), checksums(copy)
    wrong = sorted(name for name in original.keys() | found.keys() if original.get(name) != found.get(name))
    if wrong:
        raise ClientError(f"{len(wrong)} files differ from the original: {', '.join(wrong[:5])}")


def sqlite_rows(path: Path) -> None:
    """Fill a database in write-ahead mode, which needs shared memory maps and locks."""
    import sqlite3

    with contextlib.closing(sqlite3.connect(path)) as database:
        database.execute("pragma journal_mode=wal")
        with database:
            database.execute("create table numbers (n integer)")
            database.executemany("insert into numbers values (?)", ((n,) for n in range(1000)))


def sqlite_check(path: Path) -> None:
    """Raise ClientError if the database is not what was written."""
    import sqlite3

    with contextlib.closing(sqlite3.connect(path)) as database:
        (state,) = database.execute("pragma integrity_check").fetchone()
        (total,) = database.execute("select sum(n) from numbers").fetchone()
    if state != "ok" or total != sum(range(1000)):
        raise ClientError(f"the database is damaged: {state}, sum {total}")


def call(command: list[str], stdin: object = None) -> None:
    """Run a program; its failure is ours."""
    done = subprocess.run(command, stdin=stdin, capture_output=True, text=True, check=False)  # type: ignore[call-overload]
    if done.returncode:
        raise ClientError(f"{command[0]} failed with {done.returncode}: {done.stderr.strip()[-500:]}")


def show_status(running: Supervisor) -> None:
    """What `keelfs status` would say, in three lines."""
    with running.admin() as client:
        status = client.status()
        (volume,) = client.volumes()
    out.print(f"  {running.plan.url}: {volume.inodes_used} inodes, {size_text(volume.bytes_used)}")
    out.print(f"  server: {status.role}, log index {status.index_applied}, {size_text(status.rss_bytes)} of memory")
