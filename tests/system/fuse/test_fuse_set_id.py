"""Changing a program removes its privileges: set-id bits and file capabilities are gone when the changing call returns.

On a `-o suid` mount an ordinary user who may write to root's program changes it in every way there is, and runs it at once. It
must run as that user, on the mount where it was changed and on another one, however long the kernel may keep attributes.
"""

from __future__ import annotations

import mmap
import os
import shutil
import struct
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

import pytest

import keelfs
from tests.kit.real.cluster import Cluster
from tests.kit.real.file_calls import fallocate, name_file
from tests.kit.real.users import BOB, as_user

pytestmark = pytest.mark.full

PROGRAM: Final = Path("/usr/bin/cat")
#: cap_setuid and cap_dac_override, permitted and effective (VFS_CAP_REVISION_2).
CAPABILITIES: Final = struct.pack("<IIIII", 0x02000001, 1 << 7 | 1 << 1, 0, 0, 0)


class Powers(NamedTuple):
    uid: int
    gid: int
    capabilities: int


def powers_of(program: Path) -> Powers:
    """What the program has when this process runs it."""
    told = subprocess.run([program, "/proc/self/status"], check=True, capture_output=True, text=True).stdout
    status = dict(line.split(":", 1) for line in told.splitlines())
    return Powers(int(status["Uid"].split()[1]), int(status["Gid"].split()[1]), int(status["CapEff"], 16))


@pytest.fixture(scope="module")
def pair(module_home: Path) -> Iterator[Cluster]:
    """Mounts 'a' and 'b' that honour set-id bits, whose kernel may keep attributes for a minute."""
    with Cluster(module_home) as cluster:
        cluster.start()
        for name in ("a", "b"):
            cluster.mount(name, "-o", "suid", "--attr-cache", "60s", "--entry-cache", "60s")
        yield cluster


@pytest.fixture
def program(pair: Cluster, request: pytest.FixtureRequest) -> Path:
    """Root's program, which everybody may change, on mount 'a'."""
    folder = pair.home / "a" / "".join(c if c.isalnum() else "-" for c in request.node.name)
    folder.mkdir(mode=0o755)
    return install(folder / "program")


def install(path: Path) -> Path:
    shutil.copyfile(PROGRAM, path)
    path.chmod(0o6777)
    return path


def there(pair: Cluster, path: Path) -> Path:
    """The same file on mount 'b'."""
    return pair.home / "b" / path.relative_to(pair.home / "a")


# --- ways to change a file's contents. All leave a program that runs.


def opened(flags: int, write: Callable[[int, bytes], object]) -> Callable[[Path], None]:
    def change(path: Path) -> None:
        data = PROGRAM.read_bytes()
        fd = os.open(path, flags)
        try:
            write(fd, data)
        finally:
            os.close(fd)

    return change


def write_all(fd: int, data: bytes) -> None:
    left = memoryview(data)
    while left:
        left = left[os.write(fd, left) :]


def write_direct(fd: int, data: bytes) -> None:
    with mmap.mmap(-1, 4096) as page:  # aligned, as O_DIRECT wants it
        page.write(data[:4096])
        os.pwrite(fd, page, 0)


def write_by_splice(fd: int, data: bytes) -> None:
    reader, writer = os.pipe()
    os.write(writer, data[:4096])
    os.splice(reader, fd, 4096, offset_dst=0)
    os.close(reader)
    os.close(writer)


def write_by_sendfile(fd: int, data: bytes) -> None:
    source = os.open(PROGRAM, os.O_RDONLY)
    os.sendfile(fd, source, 0, 4096)
    os.close(source)


def write_mapped(fd: int, data: bytes) -> None:
    with mmap.mmap(fd, 4096) as mapped:
        mapped[:4096] = data[:4096]


def copy_within(fd: int, data: bytes) -> None:
    """The last page once more, behind the end."""
    os.copy_file_range(fd, fd, 4096, 0, len(data))


def allocate(mode: int) -> Callable[[int, bytes], None]:
    return lambda fd, data: fallocate(fd, mode, len(data), 4096)


def truncated(path: Path) -> None:
    os.truncate(path, path.stat().st_size + 1)


def by_another_name(path: Path) -> None:
    opened(os.O_WRONLY, write_all)(path.with_name("other-name"))


WRITE: Final = os.O_WRONLY
WAYS: Final[dict[str, Callable[[Path], None]]] = {
    "write": opened(WRITE, write_all),
    "write-a-byte": opened(WRITE, lambda fd, data: os.write(fd, data[:1])),
    "append": opened(WRITE | os.O_APPEND, lambda fd, data: os.write(fd, b"x")),
    "truncate-at-open": opened(WRITE | os.O_TRUNC, write_all),
    "create-over": opened(WRITE | os.O_TRUNC | os.O_CREAT, write_all),
    "direct": opened(WRITE | os.O_DIRECT, write_direct),
    "sync": opened(WRITE | os.O_SYNC, write_all),
    "splice": opened(WRITE, write_by_splice),
    "sendfile": opened(WRITE, write_by_sendfile),
    "mmap": opened(os.O_RDWR, write_mapped),
    "copy-file-range": opened(os.O_RDWR, copy_within),
    "fallocate": opened(WRITE, allocate(0)),
    "zero-range": opened(WRITE, allocate(0x10)),
    "punch-hole": opened(WRITE, allocate(0x03)),
    "ftruncate": opened(WRITE, lambda fd, data: os.ftruncate(fd, len(data) + 1)),
    "truncate": truncated,
    "hard-link": by_another_name,
}


def change_and_run(way: str, path: Path, run: Path) -> list[int]:
    """As BOB: what he changes and runs."""

    def act() -> list[int]:
        WAYS[way](path)
        return list(powers_of(run))

    found: list[int] = as_user(BOB, act)
    return found


@pytest.mark.parametrize("where", ["here", "there"])
@pytest.mark.parametrize("way", WAYS)
def test_a_changed_program_runs_without_privileges(pair: Cluster, program: Path, way: str, where: str) -> None:
    os.link(program, program.with_name("other-name"))
    run = program if where == "here" else there(pair, program)
    before = as_user(BOB, lambda: list(powers_of(run)))
    assert before[:2] == [0, 0], "an unchanged program has its owner's powers"
    assert change_and_run(way, program, run) == [BOB.uid, BOB.gid, 0]
    assert program.stat().st_mode & 0o7777 == 0o777


def test_a_program_that_was_made_without_a_name(program: Path) -> None:
    fd = os.open(program.parent, os.O_TMPFILE | os.O_RDWR)
    write_all(fd, PROGRAM.read_bytes())
    os.fchmod(fd, 0o6777)
    linked = program.with_name("linked")
    name_file(fd, linked)
    os.close(fd)
    assert as_user(BOB, lambda: list(powers_of(linked)))[:2] == [0, 0]
    assert change_and_run("write-a-byte", linked, linked) == [BOB.uid, BOB.gid, 0]


def test_root_keeps_the_bits_of_what_it_changes(program: Path) -> None:
    opened(os.O_WRONLY, write_all)(program)
    os.truncate(program, program.stat().st_size + 1)
    assert program.stat().st_mode & 0o7777 == 0o6777
    assert as_user(BOB, lambda: list(powers_of(program)))[:2] == [0, 0]


@pytest.mark.parametrize("way", WAYS)
def test_a_changed_program_loses_its_capabilities(pair: Cluster, program: Path, way: str) -> None:
    program.chmod(0o777)
    os.link(program, program.with_name("other-name"))
    os.setxattr(program, "security.capability", CAPABILITIES)
    assert as_user(BOB, lambda: powers_of(program).capabilities)
    assert change_and_run(way, program, program) == [BOB.uid, BOB.gid, 0]
    assert "security.capability" not in os.listxattr(program)


def by_the_python_api(pair: Cluster, path: Path) -> None:
    with keelfs.Volume(pair.url) as volume, volume.open(path.relative_to(pair.home / "a"), "ab") as file:
        file.write(b"x")


@pytest.mark.parametrize("way", [*WAYS, "chown", "python"])
def test_a_change_by_root_removes_capabilities_too(pair: Cluster, program: Path, way: str) -> None:
    ways = {**WAYS, "chown": lambda path: os.chown(path, 0, 0), "python": lambda path: by_the_python_api(pair, path)}
    program.chmod(0o777)
    os.link(program, program.with_name("other-name"))
    os.setxattr(program, "security.capability", CAPABILITIES)
    ways[way](program)
    assert os.listxattr(program) == os.listxattr(there(pair, program)) == []


def test_capabilities_go_with_the_write_and_not_with_the_close(pair: Cluster, program: Path) -> None:
    """tar and cp set them before they close the file."""
    os.setxattr(program, "security.capability", CAPABILITIES)
    with program.open("ab", buffering=0) as file:
        file.write(b"x")
        assert os.listxattr(program) == []
        os.setxattr(file.fileno(), "security.capability", CAPABILITIES)
    assert os.listxattr(there(pair, program)) == ["security.capability"]
