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
from tests.kit.needs import require
from tests.kit.real.cluster import Cluster
from tests.kit.real.file_calls import fallocate, name_file
from tests.kit.real.users import BOB, as_user
from tests.kit.syscalls import copy_file_range

pytestmark = pytest.mark.full

PROGRAM: Final = Path("/usr/bin/cat")
#: cap_setuid and cap_dac_override, permitted and effective (VFS_CAP_REVISION_2).
CAPABILITIES: Final = struct.pack("<IIIII", 0x02000001, 1 << 7 | 1 << 1, 0, 0, 0)


class Privileges(NamedTuple):
    uid: int
    gid: int
    capabilities: int


def privileges_of(program: Path) -> Privileges:
    """Run the program, and return its effective uid, gid and capabilities."""
    output = subprocess.run([program, "/proc/self/status"], check=True, capture_output=True, text=True).stdout
    status = dict(line.split(":", 1) for line in output.splitlines())
    return Privileges(int(status["Uid"].split()[1]), int(status["Gid"].split()[1]), int(status["CapEff"], 16))


@pytest.fixture(scope="module")
def pair(module_home: Path) -> Iterator[Cluster]:
    """Mounts 'a' and 'b' that honor set-id bits, whose kernel may keep attributes for a minute."""
    require("suid")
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


def through_descriptor(flags: int, write: Callable[[int, bytes], object]) -> Callable[[Path], None]:
    def change(path: Path) -> None:
        data = PROGRAM.read_bytes()
        fd = os.open(path, flags)
        try:
            write(fd, data)
        finally:
            os.close(fd)

    return change


def write_all(fd: int, data: bytes) -> None:
    remaining = memoryview(data)
    while remaining:
        remaining = remaining[os.write(fd, remaining) :]


def write_direct(fd: int, data: bytes) -> None:
    with mmap.mmap(-1, 4096) as page:  # aligned, as O_DIRECT requires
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
    """Copy the file's first page to its end."""
    copy_file_range(fd, fd, 4096, 0, len(data))


def allocate(mode: int) -> Callable[[int, bytes], None]:
    return lambda fd, data: fallocate(fd, mode, len(data), 4096)


def extend_by_truncate(path: Path) -> None:
    os.truncate(path, path.stat().st_size + 1)


def by_another_name(path: Path) -> None:
    through_descriptor(os.O_WRONLY, write_all)(path.with_name("other-name"))


WRITE: Final = os.O_WRONLY
MODIFICATIONS: Final[dict[str, Callable[[Path], None]]] = {
    "write": through_descriptor(WRITE, write_all),
    "write-a-byte": through_descriptor(WRITE, lambda fd, data: os.write(fd, data[:1])),
    "append": through_descriptor(WRITE | os.O_APPEND, lambda fd, data: os.write(fd, b"x")),
    "truncate-at-open": through_descriptor(WRITE | os.O_TRUNC, write_all),
    "create-over": through_descriptor(WRITE | os.O_TRUNC | os.O_CREAT, write_all),
    "direct": through_descriptor(WRITE | os.O_DIRECT, write_direct),
    "sync": through_descriptor(WRITE | os.O_SYNC, write_all),
    "splice": through_descriptor(WRITE, write_by_splice),
    "sendfile": through_descriptor(WRITE, write_by_sendfile),
    "mmap": through_descriptor(os.O_RDWR, write_mapped),
    "copy-file-range": through_descriptor(os.O_RDWR, copy_within),
    "fallocate": through_descriptor(WRITE, allocate(0)),
    "zero-range": through_descriptor(WRITE, allocate(0x10)),
    "punch-hole": through_descriptor(WRITE, allocate(0x03)),
    "ftruncate": through_descriptor(WRITE, lambda fd, data: os.ftruncate(fd, len(data) + 1)),
    "truncate": extend_by_truncate,
    "hard-link": by_another_name,
}


def change_and_run(modification: str, path: Path, run_path: Path) -> list[int]:
    """As BOB, modify the program at `path`, run it as `run_path`, and return its privileges."""

    def act() -> list[int]:
        MODIFICATIONS[modification](path)
        return list(privileges_of(run_path))

    privileges: list[int] = as_user(BOB, act)
    return privileges


@pytest.mark.parametrize("where", ["here", "there"])
@pytest.mark.parametrize("way", MODIFICATIONS)
def test_a_changed_program_runs_without_privileges(pair: Cluster, program: Path, way: str, where: str) -> None:
    os.link(program, program.with_name("other-name"))
    run_path = program if where == "here" else there(pair, program)
    before = as_user(BOB, lambda: list(privileges_of(run_path)))
    assert before[:2] == [0, 0], "an unchanged program has its owner's powers"
    assert change_and_run(way, program, run_path) == [BOB.uid, BOB.gid, 0]
    assert program.stat().st_mode & 0o7777 == 0o777


def test_a_program_created_with_o_tmpfile_loses_its_set_id_bits_when_changed(program: Path) -> None:
    fd = os.open(program.parent, os.O_TMPFILE | os.O_RDWR)
    write_all(fd, PROGRAM.read_bytes())
    os.fchmod(fd, 0o6777)
    linked = program.with_name("linked")
    name_file(fd, linked)
    os.close(fd)
    assert as_user(BOB, lambda: list(privileges_of(linked)))[:2] == [0, 0]
    assert change_and_run("write-a-byte", linked, linked) == [BOB.uid, BOB.gid, 0]


def test_changes_by_root_keep_the_set_id_bits(program: Path) -> None:
    through_descriptor(os.O_WRONLY, write_all)(program)
    os.truncate(program, program.stat().st_size + 1)
    assert program.stat().st_mode & 0o7777 == 0o6777
    assert as_user(BOB, lambda: list(privileges_of(program)))[:2] == [0, 0]


@pytest.mark.parametrize("way", MODIFICATIONS)
def test_a_changed_program_loses_its_capabilities(pair: Cluster, program: Path, way: str) -> None:
    program.chmod(0o777)
    os.link(program, program.with_name("other-name"))
    os.setxattr(program, "security.capability", CAPABILITIES)
    assert as_user(BOB, lambda: privileges_of(program).capabilities)
    assert change_and_run(way, program, program) == [BOB.uid, BOB.gid, 0]
    assert "security.capability" not in os.listxattr(program)


def by_the_python_api(pair: Cluster, path: Path) -> None:
    with keelfs.Volume(pair.url) as volume, volume.open(path.relative_to(pair.home / "a"), "ab") as file:
        file.write(b"x")


@pytest.mark.parametrize("way", [*MODIFICATIONS, "chown", "python"])
def test_a_change_by_root_removes_capabilities_too(pair: Cluster, program: Path, way: str) -> None:
    modifications = {
        **MODIFICATIONS,
        "chown": lambda path: os.chown(path, 0, 0),
        "python": lambda path: by_the_python_api(pair, path),
    }
    program.chmod(0o777)
    os.link(program, program.with_name("other-name"))
    os.setxattr(program, "security.capability", CAPABILITIES)
    modifications[way](program)
    assert os.listxattr(program) == os.listxattr(there(pair, program)) == []


def test_capabilities_are_removed_by_the_write_and_not_by_the_close(pair: Cluster, program: Path) -> None:
    """tar and cp set the capabilities after writing, but before they close the file."""
    os.setxattr(program, "security.capability", CAPABILITIES)
    with program.open("ab", buffering=0) as file:
        file.write(b"x")
        assert os.listxattr(program) == []
        os.setxattr(file.fileno(), "security.capability", CAPABILITIES)
    assert os.listxattr(there(pair, program)) == ["security.capability"]
