"""Access control lists on a mount beside a local file system: the same calls, and then the same modes, lists and rights.

The table is acl_cases.py's. Programs that carry lists (setfacl, cp, rsync, tar) follow, compared the same way.
"""

from __future__ import annotations

import contextlib
import errno
import multiprocessing
import os
import tempfile
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from tests.kit.acl_text import ACCESS, DEFAULT, to_bytes, to_text
from tests.kit.real.cluster import Cluster
from tests.kit.real.users import BOB, USERS, as_user
from tests.system.fuse.acl_cases import CASES, LISTS, Case, ask_as, has_lists, rights
from tests.system.fuse.shell import sh

pytestmark = pytest.mark.full

GROUPS = sorted({case.name.split()[0] for case in CASES})


@pytest.fixture(scope="module")
def local(scratch: Path) -> Iterator[Path]:
    """A directory on the local disk, when that has ACLs."""
    with tempfile.TemporaryDirectory(dir=scratch) as folder:
        path = Path(folder)
        path.chmod(0o755)
        if not has_lists(path):
            pytest.skip(f"{scratch} is on a file system without ACLs: there is nothing to compare with")
        yield path


def run(case: Case, here: Path) -> Any:
    """The act's answer, "E..." when it fails."""
    here.mkdir()
    here.chmod(0o755)
    try:
        return case.act(here)
    except OSError as error:
        return errno.errorcode[error.errno or errno.EIO]


def attribute(path: Path, name: str) -> str:
    try:
        return to_text(os.getxattr(path, name, follow_symlinks=False))
    except OSError as error:
        return errno.errorcode[error.errno or errno.EIO]


_ASKERS: list[ProcessPoolExecutor] = []


@pytest.fixture(scope="module", autouse=True)
def _askers() -> Iterator[None]:
    """A process for each of USERS. Forking the worker three times for each case took longer than the cases."""
    with contextlib.ExitStack() as stack:
        context = multiprocessing.get_context("spawn")
        _ASKERS[:] = [stack.enter_context(ProcessPoolExecutor(1, context, ask_as, (user,))) for user in USERS]
        yield


def remains(here: Path) -> dict[str, Any]:
    """Everything there is to say about what lies below."""
    paths = sorted(here.rglob("*"))
    allowed = [asker.submit(rights, paths).result() for asker in _ASKERS]
    found = {}
    for number, path in enumerate(paths):
        status = path.lstat()
        lists = [name for name in os.listxattr(path, follow_symlinks=False) if name in (ACCESS, DEFAULT)]
        found[str(path.relative_to(here))] = (
            f"{status.st_mode:o} {status.st_uid}:{status.st_gid}",
            sorted(lists),
            attribute(path, ACCESS),
            attribute(path, DEFAULT),
            [one[number] for one in allowed],
        )
    return found


def test_there_are_cases_enough() -> None:
    assert len({case.name for case in CASES}) == len(CASES) >= 200


@pytest.mark.parametrize("group", GROUPS)
def test_the_same_as_on_a_local_file_system(here: Path, local: Path, group: str) -> None:
    compare(here, local, group)


@pytest.fixture(scope="module")
def through_pyfuse3(module_home: Path) -> Iterator[Path]:
    pytest.importorskip("pyfuse3")
    with Cluster(module_home) as cluster:
        cluster.start()
        yield cluster.mount("lib", "--driver", "pyfuse3", "-o", "allow_other")


@pytest.mark.parametrize("group", [group for group in GROUPS if group != "birth"])  # those cases set a umask
def test_the_pyfuse3_driver_differs_only_under_a_umask(through_pyfuse3: Path, local: Path, group: str) -> None:
    before = os.umask(0)
    try:
        compare(through_pyfuse3 / group, local, group)
    finally:
        os.umask(before)


@pytest.mark.parametrize("flags", [0, os.O_APPEND, os.O_DIRECT, os.O_TRUNC], ids=["cached", "append", "direct", "truncate"])
def test_a_write_through_the_pyfuse3_driver_clears_set_id_bits(through_pyfuse3: Path, flags: int) -> None:
    """The kernel sends a chmod in the writer's name before a cached write, and nothing before a direct one."""
    (path := through_pyfuse3 / f"set-id-{flags}").touch()
    path.chmod(0o6777)
    data = b"" if flags == os.O_TRUNC else b"x"
    assert as_user(BOB, lambda: os.write(os.open(path, os.O_WRONLY | flags), data)) == len(data)
    assert path.stat().st_mode & 0o7777 == 0o777


def test_a_writer_may_touch_a_file_through_the_pyfuse3_driver(through_pyfuse3: Path) -> None:
    (path := through_pyfuse3 / "touched").touch()
    path.chmod(0o666)
    os.utime(path, (1, 1))
    assert as_user(BOB, lambda: os.utime(path)) is None
    assert path.stat().st_mtime > 1


def test_the_pyfuse3_driver_applies_the_umask_to_an_inherited_acl(through_pyfuse3: Path) -> None:
    (shared := through_pyfuse3 / "shared").mkdir()
    os.setxattr(shared, DEFAULT, to_bytes("u::rwx,u:7:rwx,g::rwx,m::rwx,o::---"))
    sh("umask 0; touch open; umask 022; touch masked", shared)
    assert attribute(shared / "open", ACCESS) == to_text(to_bytes("u::rw-,u:7:rwx,g::rwx,m::rw-,o::---"))
    assert attribute(shared / "masked", ACCESS) == to_text(to_bytes("u::rw-,u:7:rwx,g::rwx,m::r--,o::---"))


def compare(here: Path, local: Path, group: str) -> None:
    """Run a group of cases on a mount and on the local disk."""
    beside = Path(tempfile.mkdtemp(dir=local))
    cases = [case for case in CASES if case.name.split()[0] == group]
    found = []
    for root in (here, beside):
        root.mkdir(exist_ok=True)
        root.chmod(0o755)
        answers = [run(case, root / str(number)) for number, case in enumerate(cases)]
        found.append((answers, remains(root)))
    (mount, mount_left), (disk, disk_left) = found
    assert dict(zip(cases, mount, strict=True)) == dict(zip(cases, disk, strict=True))
    differing = [path for path in mount_left.keys() | disk_left.keys() if mount_left.get(path) != disk_left.get(path)]
    told = [f"{cases[int(path.split('/')[0])].name}: {mount_left.get(path)} {disk_left.get(path)}" for path in differing]
    assert not told, "\n".join(sorted(told))


# --- programs ---------------------------------------------------------------------------------------------------------

#: A tree with lists of every kind; the same on each side.
_TREE = """
    mkdir -p t/a/b; echo 1 > t/f; echo 2 > t/a/g; echo 3 > t/a/b/h; ln -s f t/l; chmod 640 t/a/g; mkfifo t/p
    setfacl -m u:4101:rw,g:4202:r t/f
    setfacl -m u:4101:rwx,d:u:4102:rx,d:g:4203:rwx,d:m::rx t/a
    setfacl -R -m u:4103:rX t/a
    umask 077; echo 4 > t/a/new; mkdir t/a/sub; chmod 700 t/a/b
"""
#: What both sides must say the same, of a tree {0}.
_LOOK = """
    find {0} ! -type l -print0 | sort -z | xargs -0 getfacl -n -p | sed 's/^# file: .*/# file/'
    find {0} -printf '%P %m %U:%G %y\\n' | sort
    ls -lR {0} | grep -v '^total' | cut -c1-11
"""


def both(script: str, here: Path, local: Path) -> str:
    """Run it on both sides; what it printed there, which must be the same."""
    printed = [sh(script, side) for side in (here, local)]
    assert printed[0] == printed[1]
    return printed[0]


@pytest.fixture
def sides(here: Path, local: Path) -> tuple[Path, Path]:
    beside = Path(tempfile.mkdtemp(dir=local))
    for side in (here, beside):
        side.chmod(0o755)
        sh(_TREE, side)
    return here, beside


@pytest.mark.needs("setfacl", "getfacl")
def test_setfacl_and_getfacl(sides: tuple[Path, Path]) -> None:
    printed = both(_LOOK.format("t"), *sides)
    assert "-rw-rw----+" not in printed
    assert "user:4103:r-x" in printed
    for change in (
        "setfacl -x u:4101 t/f",
        "setfacl -m m::--x t/f",
        "setfacl -b t/f",
        "setfacl -R -k t/a",
        "setfacl -R -m d:u:4101:rwx,u:4101:rX t",
        "setfacl --set u::rw,u:4102:r,g::-,o::- t/f",
        "getfacl -n t/f | setfacl -M - t/a/g",
        "chmod g-rwx t/a; chmod -R u+rwX,o-rwx t",
        "setfacl -R -b -k t",
    ):
        both(f"{change}\n{_LOOK.format('t')}", *sides)


@pytest.mark.needs("setfacl", "getfacl")
def test_lists_are_written_down_and_restored(sides: tuple[Path, Path]) -> None:
    before = both(_LOOK.format("t"), *sides)
    restored = both(f"getfacl -R -n t > acls; setfacl -R -b t; setfacl --restore=acls\n{_LOOK.format('t')}", *sides)
    assert restored == before


@pytest.mark.needs("setfacl", "getfacl", "rsync", "tar")
@pytest.mark.parametrize(
    "copy",
    [
        "cp -a t u",
        "rsync -aHAX t/ u",
        "rsync -aHAX t/ u; setfacl -R -b u; rsync -aHAX t/ u",
        "mkdir u; tar --acls --xattrs -C t -cf - . | tar --acls --xattrs -C u -xpf -",
        "mv t u; cp -a u t",
    ],
)
def test_copies_keep_lists(sides: tuple[Path, Path], copy: str) -> None:
    before = both(_LOOK.format("t"), *sides)
    after = both(f"{copy}\n{_LOOK.format('u')}", *sides)
    assert after.replace("\nu:\n", "\nt:\n").replace("u/", "t/") == before.replace("\nu:\n", "\nt:\n")


@pytest.mark.needs("setfacl", "getfacl", "rsync")
def test_rsync_carries_lists_between_the_two(sides: tuple[Path, Path]) -> None:
    mount, local = sides
    for source, target in ((mount, local), (local, mount)):
        sh('rsync -aHAX --delete "$S/" copy', target, S=str(source / "t"))
        differences = sh('rsync -aHAXc --delete --dry-run --itemize-changes "$S/" copy', target, S=str(source / "t"))
        assert differences == ""
        assert sh(_LOOK.format("copy"), target).replace("copy", "t") == sh(_LOOK.format("t"), source)


@pytest.mark.needs("setfacl")
def test_ls_marks_what_has_a_list(here: Path) -> None:
    sh("umask 022; touch a b; setfacl -m u:4101:r a", here)
    assert sh("ls -l a b | cut -c1-11", here) == "-rw-r--r--+\n-rw-r--r-- \n"


# --- the rest ---------------------------------------------------------------------------------------------------------


def test_lists_survive_a_remount(cluster: Cluster, here: Path) -> None:
    (here / "d").mkdir()
    os.setxattr(here / "d", DEFAULT, to_bytes(LISTS["both"]))
    (here / "d/f").write_bytes(b"x")
    before = remains(here)
    second = cluster.mount("again")
    try:
        assert remains(second / here.name) == before
    finally:
        cluster.unmount("again")
