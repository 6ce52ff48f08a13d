"""`keelfs demo`: a cluster, an ACL, a quota and a mirror, and a tree that is compared with its original after a restart.

The tree is KeelFS's own sources when it runs from a checkout, else Python's standard library. Any difference ends the
demonstration with an error.
"""

from __future__ import annotations

import contextlib
import hashlib
import importlib.util
import os
import shlex
import shutil
import subprocess
import sysconfig
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Final

import typer

from keelfs.admin.node import local_plan
from keelfs.admin.node.free_ports import free_ports
from keelfs.admin.node.processes import stop_child
from keelfs.admin.node.supervisor import Supervisor
from keelfs.base import link_guard
from keelfs.base.background import PYTHON, spawn
from keelfs.base.console import command, say
from keelfs.base.errors import ClientError
from keelfs.base.terminal import out
from keelfs.config import settings
from keelfs.protos.referral import PORTS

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
    "dist",
    "peers-state",
    "site-packages",
    "test",
}


def demo(
    directory: Annotated[
        Path | None, typer.Option("--dir", help="Working directory, which is kept. Default: a temporary directory.")
    ] = None,
) -> None:
    """Show KeelFS at work on this machine. Runs a cluster with an ACL, a quota and a mirror, and restarts it."""
    if os.geteuid() != 0 and not Path("/dev/fuse").exists():
        raise ClientError("/dev/fuse is missing; load the kernel module (modprobe fuse), or run the demonstration as root")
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
    mountpoint = directory / "mnt"
    source = directory / "original"
    if source.exists():
        raise ClientError(f"{directory} holds an earlier demonstration; remove it, or choose another directory")
    with step("copy a source tree, to compare with later"):
        unpack(source_tree(), source)  # somebody may be working on the tree itself
    plan = local_plan.plan(directory / "cluster", 3)
    os.environ.update(plan.client_env)  # this machine's settings may name the certificates of a real cluster
    settings.override({"recovery_dir": str(directory / "recovery")})  # not among the keys of real clusters
    with contextlib.chdir(directory), Supervisor(plan, mountpoint, say) as running:
        _heading("1. Run a cluster")
        running.start()
        _run("keelfs status --check mnt")
        _work(source, mountpoint)
        _show_acl()
        _heading("3. Set a quota")
        _run("keelfs quota set mnt/team --bytes 8MiB")
        _run("dd if=/dev/zero of=mnt/team/big bs=1M count=9 status=none", refusal="quota exceeded")
        _show_mirror(running.plan.url)
        _show_restart(running, source, mountpoint)


def _work(source: Path, mountpoint: Path) -> None:
    tree = mountpoint / "tree"
    with step("unpack the tree onto the mount"):
        count = unpack(source, tree)
    with step(f"compare the checksums of {count} files with the original"):
        compare(source, tree)
    with step("build on the mount: byte-compile every module"):
        call([*PYTHON, "-m", "compileall", "-q", str(tree)])
    with step("sqlite on the mount: 1,000 rows in WAL mode"):
        sqlite_rows(mountpoint / "demo.db")


def _show_acl() -> None:
    _heading("2. Mount with ACLs")
    _run("mkdir -m 700 mnt/team")
    if not shutil.which("setfacl"):
        say("skipped: setfacl is missing; install the package acl")
        return
    _run("setfacl -m user:1001:rwx mnt/team")
    _run("getfacl -cn mnt/team")
    if os.geteuid() == 0 and shutil.which("setpriv"):  # only root can act as other users
        _run("env -C mnt setpriv --reuid 1001 touch team/allowed")
        _run("env -C mnt setpriv --reuid 1002 touch team/refused", refusal="Permission denied")


def _show_mirror(url: str) -> None:
    _heading("4. Follow with a mirror")
    address = f"127.0.0.1:{free_ports(1, PORTS)[0]}"
    _run(f"keelfs mirror create --source {url} --data far --name m1 --listen {address}")
    _run("mkdir away")
    with _running("server", "--data", "far"), _running("mount", f"keel://{address}/{local_plan.VOLUME}", "away"):
        _run("sh -c 'echo hello from the mirror > away/greeting'")
        _run("grep hello mnt/greeting")


def _show_restart(running: Supervisor, source: Path, mountpoint: Path) -> None:
    _heading("Restart everything, and mount with pyfuse3")
    with step("unmount, stop the servers, and start them again"):
        running.stop()
        running.start_servers()
    driver = ["--driver", "pyfuse3"] if importlib.util.find_spec("pyfuse3") else []
    if not driver:
        say("the extra pyfuse3 is not installed, so this mount uses the default driver")
    with _running("mount", running.plan.url, "mnt", *driver), step("compare the tree and the database again"):
        compare(source, mountpoint / "tree")
        sqlite_check(mountpoint / "demo.db")


def _heading(text: str) -> None:
    out.print(f"\n[bold]{text}[/]")


def _run(line: str, refusal: str = "") -> None:
    """Run a command, and show it with its output. It must succeed, or fail with `refusal` if given. Raises ClientError."""
    say(f"$ {line}" + ("    # must fail" if refusal else ""))
    words = shlex.split(line)
    if words[0] == "keelfs":
        words = [*PYTHON, "-m", *words]
    english = {**os.environ, "LC_ALL": "C"}
    done = subprocess.run(words, env=english, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    for shown in done.stdout.rstrip().splitlines():
        say(f"  {shown}")
    if bool(done.returncode) != bool(refusal) or refusal not in done.stdout:
        raise ClientError(f"`{line}` had an unexpected result (exit code {done.returncode})")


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


def call(words: list[str], stdin: object = None) -> None:
    """Run a program; its failure is ours."""
    done = subprocess.run(words, stdin=stdin, capture_output=True, text=True, check=False)  # type: ignore[call-overload]
    if done.returncode:
        raise ClientError(f"{words[0]} failed with {done.returncode}: {done.stderr.strip()[-500:]}")
