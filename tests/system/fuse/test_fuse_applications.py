"""Real applications on mounts: PostgreSQL, sqlite, git, make, rsync, tar and a wheel build.

The tests check that data survives a crash, and that programs work on two mounts of one volume at once. Small programs on one
mount are in test_fuse_programs.py.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.kit.budget import Budget
from tests.kit.real.cluster import Cluster
from tests.kit.waiting import wait_for
from tests.system.fuse.shell import sh

pytestmark = pytest.mark.full


@pytest.fixture(scope="module")
def pair(module_home: Path) -> Iterator[Cluster]:
    """A volume on mounts 'a' and 'b'."""
    with Cluster(module_home) as running:
        running.start()
        running.mount("a")
        running.mount("b")
        yield running


@pytest.fixture
def sides(pair: Cluster, request: pytest.FixtureRequest) -> Iterator[tuple[Path, Path]]:
    """The paths of a fresh directory on both mounts."""
    a, b = (pair.home / mount / request.node.name for mount in ("a", "b"))
    a.mkdir()
    wait_for(b.exists, "the directory on the other mount")
    yield a, b
    subprocess.run(["rm", "-rf", str(a)], check=True)


# PostgreSQL


def postgres_programs() -> Path | None:
    """Return Debian's directory with the newest initdb and postgres, or None if there is none."""
    candidates = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"), key=lambda path: float(path.parts[4]))
    return candidates[-1].parent if candidates else None


POSTGRES = postgres_programs()
needs_postgres = pytest.mark.needs(str(POSTGRES / "initdb") if POSTGRES else "initdb")


class Postgres:
    """A database server that runs as the user `postgres`, with its data on the mount and its socket on a local disk."""

    def __init__(self, data: Path, sockets: Path) -> None:
        assert POSTGRES is not None
        self.bin, self.data, self.sockets = POSTGRES, data, sockets
        self.log = sockets / "log"
        self.child: subprocess.Popen[bytes] | None = None
        self.starts = 0
        self.env = {**os.environ, "PGHOST": str(sockets), "PGUSER": "postgres", "PGDATABASE": "postgres"}
        for folder in (data, sockets):
            folder.mkdir()
            shutil.chown(folder, "postgres", "postgres")
        self.run("initdb", "-D", data, "--auth=trust", "--no-sync", "--data-checksums")

    def command(self, program: str, *arguments: object) -> list[str]:
        """Return the command line that runs `program` as the user postgres.

        setpriv execs the program, so signals to the child's PID reach the program itself.
        """
        as_postgres = ("setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups")
        return [*as_postgres, str(self.bin / program), *map(str, arguments)]

    def run(self, program: str, *arguments: object, timeout: float = 250) -> str:
        process = subprocess.run(
            self.command(program, *arguments), capture_output=True, text=True, timeout=timeout, cwd=self.sockets, env=self.env
        )
        assert process.returncode == 0, f"{program}: {process.stdout[-1500:]}{process.stderr[-1500:]}{self.log_text()[-3000:]}"
        return process.stdout

    def log_text(self) -> str:
        return self.log.read_text() if self.log.exists() else ""

    def start(self) -> None:
        settings = ("listen_addresses=", f"unix_socket_directories={self.sockets}", "fsync=on", "checkpoint_timeout=30s")
        options = [word for setting in settings for word in ("-c", setting)]
        with open(self.log, "ab") as log:
            self.child = subprocess.Popen(self.command("postgres", "-D", self.data, *options), stderr=log, cwd=self.sockets)
        self.starts += 1
        wait_for(lambda: self.log_text().count("ready to accept connections") == self.starts, "the database server", 250)

    def query(self, query: str) -> str:
        return self.run("psql", "-X", "-A", "-t", "-c", query).strip()

    def kill(self) -> None:
        """Send SIGKILL to the server and all its children."""
        forked = subprocess.run(["pgrep", "-P", str(self.child.pid)], capture_output=True, text=True, check=False).stdout
        for pid in (self.child.pid, *map(int, forked.split())):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.child.wait()

    def stop(self) -> None:
        if self.child is not None and self.child.poll() is None:
            self.child.send_signal(signal.SIGINT)
            assert self.child.wait(250) == 0, self.log_text()


@needs_postgres
@pytest.mark.budget(full_s=10)
def test_postgres_keeps_all_acknowledged_commits_after_a_kill(here: Path, home: Path, budget: Budget) -> None:
    """After a pgbench run with four connections, the server is killed while a client inserts rows.

    The test records each row once its COMMIT has returned, and expects all recorded rows after the recovery.
    """
    home.chmod(0o755)
    server = Postgres(here / "data", home / "sockets")
    server.start()
    try:
        server.run("pgbench", "-i", "-q", "-s", "1")
        server.run("pgbench", "-c", "4", "-j", "2", "-T", max(3, round(budget.seconds)))
        server.query("create table acknowledged (n integer primary key)")
        acknowledged: list[int] = []
        killed = threading.Event()
        client = subprocess.Popen(
            server.command("psql", "-X", "-q", "-A", "-t"),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
            bufsize=1,
            cwd=server.sockets,
            env=server.env,
        )

        def insert() -> None:
            assert client.stdin is not None
            assert client.stdout is not None
            for n in range(100_000):
                try:
                    client.stdin.write(f"insert into acknowledged values ({n}) returning n;\n")
                    if client.stdout.readline().strip() != str(n):
                        return
                except OSError:
                    return
                acknowledged.append(n)
                if killed.is_set():
                    return

        inserting = threading.Thread(target=insert)
        inserting.start()
        wait_for(lambda: len(acknowledged) > 100, "a hundred transactions")
        server.kill()
        killed.set()
        inserting.join()
        client.kill()
        client.wait()
        for stream in (client.stdin, client.stdout):
            assert stream is not None
            with contextlib.suppress(BrokenPipeError):
                stream.close()
        server.start()
        assert "database system was not properly shut down" in server.log_text()
        present = {int(line) for line in server.query("select n from acknowledged").split()}
        assert set(acknowledged) <= present
        assert present <= set(range(len(acknowledged) + 1))
        sums = "select (select sum(abalance) from pgbench_accounts) = (select sum(delta) from pgbench_history)"
        assert server.query(sums) == "t"
        assert server.query("select count(*) from pgbench_accounts") == "100000"
    finally:
        server.stop()
    server.run("pg_checksums", "--check", "-D", server.data)


# sqlite

WRITER = """
import sqlite3, sys
db = sqlite3.connect(sys.argv[1], timeout=120, isolation_level=None)
db.execute("pragma synchronous=full")
for n in range(100000):
    db.execute("insert into t values (?, ?)", (int(sys.argv[2]), n))
    print(n, flush=True)
"""


def test_sqlite_in_wal_mode_keeps_the_commits_of_four_killed_processes(here: Path) -> None:
    path = here / "data.db"
    database = sqlite3.connect(path)
    assert database.execute("pragma journal_mode=wal").fetchone() == ("wal",)
    database.execute("create table t (writer integer, n integer, primary key (writer, n))")
    database.commit()
    database.close()
    logs = [here / f"log{number}" for number in range(4)]
    children = []
    for number, log in enumerate(logs):
        with open(log, "wb") as out:
            children.append(subprocess.Popen([sys.executable, "-c", WRITER, path, str(number)], stdout=out))
    wait_for(lambda: all(log.read_bytes().count(b"\n") > 20 for log in logs), "twenty transactions of each")
    for child in children:
        child.kill()
        child.wait()
    database = sqlite3.connect(path)
    assert database.execute("pragma integrity_check").fetchone() == ("ok",)
    for number, log in enumerate(logs):
        acknowledged = log.read_bytes().count(b"\n")
        (count,) = database.execute("select count(*) from t where writer = ?", (number,)).fetchone()
        assert count in (acknowledged, acknowledged + 1)
    database.close()


# two mounts

GIT = "git -c user.name=t -c user.email=t@localhost -c core.checkStat=default"


@pytest.mark.needs("git")
def test_git_works_from_two_mounts_in_turn(sides: tuple[Path, Path]) -> None:
    a, b = sides
    sh("git init -q -b main repo", a)
    wait_for((b / "repo/.git/HEAD").exists, "the repository on the other mount")
    for turn in range(10):
        here, there = (a, b) if turn % 2 == 0 else (b, a)
        repo = here / "repo"
        (repo / f"f{turn}").write_text(f"turn {turn}\n" * 50)
        with open(repo / "shared", "a") as file:
            file.write(f"{turn}\n")
        sh(f"{GIT} add -A && {GIT} commit -qm {turn}", repo)
        wait_for(lambda other=there / "repo": sh("git status --porcelain", other) == "", "a clean tree on the other mount")
        assert len(sh("git log --format=%s", there / "repo").split()) == turn + 1
    assert (b / "repo/shared").read_text() == "".join(f"{turn}\n" for turn in range(10))
    sh("git gc -q && git fsck --full --strict", b / "repo")
    sh("git fsck --full --strict", a / "repo")


@pytest.mark.needs("gcc", "make")
def test_concurrent_make_builds_on_two_mounts_both_succeed(sides: tuple[Path, Path]) -> None:
    """Two builds of the same sources, each into its own folder; the programs are the same and both work."""
    a, b = sides
    (a / "m.h").write_text("".join(f"int f{n}(void);\n" for n in range(12)))
    for number in range(12):
        (a / f"m{number}.c").write_text(f'#include "m.h"\nint f{number}(void) {{ return {number}; }}\n')
    total = " + ".join(f"f{n}()" for n in range(12))
    (a / "main.c").write_text(f'#include <stdio.h>\n#include "m.h"\nint main(void) {{ printf("%d", {total}); return 0; }}\n')
    objects = " ".join(f"$(OUT)/m{n}.o" for n in range(12))
    (a / "Makefile").write_text(
        f"$(OUT)/prog: {objects} $(OUT)/main.o\n\tgcc -o $@ $^\n$(OUT)/%.o: %.c m.h\n\tgcc -O1 -c $< -o $@\n"
    )
    wait_for((b / "Makefile").exists, "the sources on the other mount")
    builds = [
        subprocess.Popen(["make", "-s", "-j2", f"OUT={out}"], cwd=side, stderr=subprocess.PIPE)
        for side, out in ((a, make_directory(a, "out-a")), (b, make_directory(b, "out-b")))
    ]
    for build in builds:
        _, stderr = build.communicate(timeout=250)
        assert build.returncode == 0, stderr
    wait_for((a / "out-b/prog").exists, "the other mount's program")
    assert sh("out-a/prog; echo; out-b/prog", a).split() == ["66", "66"]
    assert (a / "out-b/m3.o").read_bytes() == (b / "out-a/m3.o").read_bytes()
    for out in ("out-a", "out-b"):
        assert "up to date" in sh(f"make OUT={out}", b)


def make_directory(side: Path, name: str) -> str:
    (side / name).mkdir()
    return name


# copies


def make_varied_tree(root: Path) -> Path:
    """Create a tree with various modes, owners and times, and with hard links, symlinks, holes, xattrs and a FIFO."""
    (root / "d" / "e").mkdir(parents=True)
    for number in range(60):
        path = root / "d" / f"file {number}"
        path.write_bytes(os.urandom(number * 137))
        os.chown(path, number * 7, number * 5)
        path.chmod((0o644, 0o4755, 0o2711, 0o600)[number % 4])
        os.utime(path, ns=(10**18 + number, 10**18 + number * 1_000_003))
        if number % 5 == 0:
            os.link(path, root / "d" / "e" / f"hard {number}")
            os.setxattr(path, "user.note", b"n" * (number + 1))
            os.setxattr(path, "trusted.note", b"t")
    with open(root / "sparse", "wb") as file:
        file.seek(5 << 20)
        file.write(b"in the middle")
        file.truncate(20 << 20)
    os.symlink("d/nowhere", root / "link")
    os.mkfifo(root / "fifo", 0o640)
    (root / "d").chmod(0o3771)
    return root


def supports_acls(folder: Path) -> bool:
    """Return whether ACLs can be set in `folder`."""
    probe = folder / "probe"
    probe.touch()
    process = subprocess.run(["setfacl", "-m", "u:4711:r", probe], capture_output=True, check=False)
    probe.unlink()
    return process.returncode == 0


@pytest.mark.needs("rsync", "setfacl")
def test_an_rsync_round_trip_leaves_no_differences(here: Path, home: Path) -> None:
    source = make_varied_tree(home / "source")
    options = "-aHXS --numeric-ids"
    if supports_acls(here):
        sh("setfacl -m u:4711:rw,g:4712:x 'd/file 0' && setfacl -d -m u:4711:rwx d/e", source)
        options += " -A"
    (here / "copy").mkdir()
    (home / "back").mkdir()
    sh(f'rsync {options} "{source}/" "{here}/copy/" && rsync {options} "{here}/copy/" "{home}/back/"', home)
    for original, copy in ((source, here / "copy"), (here / "copy", home / "back"), (source, home / "back")):
        assert sh(f'rsync {options} -c --delete --dry-run --itemize-changes "{original}/" "{copy}/"', home) == ""
    assert os.stat(here / "copy/sparse").st_blocks * 512 < 1 << 20


@pytest.mark.needs("tar", "setfacl")
def test_a_tar_round_trip_preserves_acls_and_xattrs(here: Path, home: Path) -> None:
    source = make_varied_tree(home / "source")
    options = '--xattrs --xattrs-include="*" --sparse --numeric-owner'
    if supports_acls(here):
        sh("setfacl -m u:4711:rw,g:4712:x 'd/file 0' && setfacl -d -m u:4711:rwx d/e", source)
        options += " --acls"
    for original, copy in ((source, here / "copy"), (here / "copy", home / "back")):
        copy.mkdir()
        sh(f'tar -C "{original}" {options} -cf - . | tar -C "{copy}" {options} -xpf -', home)
    describe = 'find . -printf "%P %y %m %n %U %G %s %l\\n" | grep -v " d " | sort; getfattr -dhR -m - . ; getfacl -Rn .'
    assert sh(describe, source) == sh(describe, here / "copy") == sh(describe, home / "back")
    sh(f'diff -r --no-dereference "{source}/d" "{home}/back/d" && cmp "{source}/sparse" "{home}/back/sparse"', home)


def test_a_wheel_is_built_and_installed(here: Path) -> None:
    """Uses hatchling, the build backend that the test environment provides."""
    pytest.importorskip("hatchling", reason="not installed: hatchling")
    package = here / "src" / "keel_sample"
    package.mkdir(parents=True)
    (package / "__init__.py").write_text("def answer() -> int:\n    return 42\n")
    (here / "src" / "pyproject.toml").write_text(
        '[build-system]\nrequires = ["hatchling"]\nbuild-backend = "hatchling.build"\n'
        '[project]\nname = "keel-sample"\nversion = "1.0"\n'
        '[tool.hatch.build.targets.wheel]\npackages = ["keel_sample"]\n'
    )
    pip = f'"{sys.executable}" -m pip --disable-pip-version-check'
    sh(f"{pip} wheel -q --no-index --no-build-isolation --no-deps -w dist ./src", here)
    sh(f"{pip} install -q --no-index --no-deps --target installed dist/*.whl", here)
    assert sh(f'"{sys.executable}" -c "import keel_sample; print(keel_sample.answer())"', here / "installed") == "42\n"
