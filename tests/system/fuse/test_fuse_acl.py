"""Compares ACLs on a mount and on a local file system: the same calls must give the same modes, ACLs and rights.

The cases are in acl_cases.py. Programs that handle ACLs (setfacl, cp, rsync, tar) are compared in the same way.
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
from tests.kit.real.pod_traits import Trait
from tests.kit.real.users import BOB, USERS, as_user
from tests.system.fuse.acl_cases import ACLS, CASES, Case, ask_as, rights, supports_acls
from tests.system.fuse.shell import sh

pytestmark = pytest.mark.full

GROUPS = sorted({case.name.split()[0] for case in CASES})


@pytest.fixture(scope="module")
def local(scratch: Path) -> Iterator[Path]:
    """A directory on the local disk. Skips the test if that file system has no ACLs."""
    with tempfile.TemporaryDirectory(dir=scratch) as folder:
        path = Path(folder)
        path.chmod(0o755)
        if not supports_acls(path):
            pytest.skip(f"{scratch} is on a file system without ACLs: there is nothing to compare with")
        yield path


def run(case: Case, here: Path) -> Any:
    """Run a case in the new directory `here`, and return its result or the name of its errno."""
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


_USER_PROCESSES: list[ProcessPoolExecutor] = []


@pytest.fixture(scope="module", autouse=True)
def _askers() -> Iterator[None]:
    """Keep a process for each of USERS. Forking the worker three times per case would take longer than the cases do."""
    with contextlib.ExitStack() as stack:
        context = multiprocessing.get_context("spawn")
        _USER_PROCESSES[:] = [stack.enter_context(ProcessPoolExecutor(1, context, ask_as, (user,))) for user in USERS]
        yield


def describe_tree(here: Path) -> dict[str, Any]:
    """Return the mode, owners, ACLs and each user's rights for every path below `here`."""
    paths = sorted(here.rglob("*"))
    allowed = [process.submit(rights, paths).result() for process in _USER_PROCESSES]
    descriptions = {}
    for number, path in enumerate(paths):
        status = path.lstat()
        acl_names = [name for name in os.listxattr(path, follow_symlinks=False) if name in (ACCESS, DEFAULT)]
        descriptions[str(path.relative_to(here))] = (
            f"{status.st_mode:o} {status.st_uid}:{status.st_gid}",
            sorted(acl_names),
            attribute(path, ACCESS),
            attribute(path, DEFAULT),
            [user_rights[number] for user_rights in allowed],
        )
    return descriptions


def test_the_acl_table_has_at_least_200_uniquely_named_cases() -> None:
    assert len({case.name for case in CASES}) == len(CASES) >= 200


@pytest.mark.parametrize("group", GROUPS)
def test_acls_behave_as_on_a_local_file_system(cluster: Cluster, here: Path, local: Path, group: str) -> None:
    if group == "setgid":  # older kernels leave these rules to the mount, which must then see the program
        here = cluster.mount("seeing", traits=Trait.OLD_INIT) / here.name
    compare(here, local, group)


@pytest.fixture(scope="module")
def through_pyfuse3(module_home: Path) -> Iterator[Path]:
    pytest.importorskip("pyfuse3")
    with Cluster(module_home) as cluster:
        cluster.start()
        yield cluster.mount("lib", "--driver", "pyfuse3", "-o", "allow_other")


@pytest.mark.parametrize("group", [group for group in GROUPS if group != "birth"])  # those cases set a umask
def test_acls_through_the_pyfuse3_driver_match_a_local_file_system_with_umask_0(
    through_pyfuse3: Path, local: Path, group: str
) -> None:
    old_umask = os.umask(0)
    try:
        compare(through_pyfuse3 / group, local, group)
    finally:
        os.umask(old_umask)


@pytest.mark.parametrize("flags", [0, os.O_APPEND, os.O_DIRECT, os.O_TRUNC], ids=["cached", "append", "direct", "truncate"])
def test_a_write_through_the_pyfuse3_driver_clears_set_id_bits(through_pyfuse3: Path, flags: int) -> None:
    """The kernel sends a chmod with the writer's credentials before a cached write, but none before a direct write."""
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
    local_root = Path(tempfile.mkdtemp(dir=local))
    cases = [case for case in CASES if case.name.split()[0] == group]
    outcomes = []
    for root in (here, local_root):
        root.mkdir(exist_ok=True)
        root.chmod(0o755)
        answers = [run(case, root / str(number)) for number, case in enumerate(cases)]
        outcomes.append((answers, describe_tree(root)))
    (mount_results, mount_tree), (disk_results, disk_tree) = outcomes
    assert dict(zip(cases, mount_results, strict=True)) == dict(zip(cases, disk_results, strict=True))
    differing = [path for path in mount_tree.keys() | disk_tree.keys() if mount_tree.get(path) != disk_tree.get(path)]
    mismatches = [f"{cases[int(path.split('/')[0])].name}: {mount_tree.get(path)} {disk_tree.get(path)}" for path in differing]
    assert not mismatches, "\n".join(sorted(mismatches))


# --- programs ---------------------------------------------------------------------------------------------------------

#: Creates a tree with ACLs of every kind.
_TREE = """
    mkdir -p t/a/b; echo 1 > t/f; echo 2 > t/a/g; echo 3 > t/a/b/h; ln -s f t/l; chmod 640 t/a/g; mkfifo t/p
    setfacl -m u:4101:rw,g:4202:r t/f
    setfacl -m u:4101:rwx,d:u:4102:rx,d:g:4203:rwx,d:m::rx t/a
    setfacl -R -m u:4103:rX t/a
    umask 077; echo 4 > t/a/new; mkdir t/a/sub; chmod 700 t/a/b
"""
#: Describes the tree {0}. The output must be equal on both file systems.
_DESCRIBE = """
    find {0} ! -type l -print0 | sort -z | xargs -0 getfacl -n -p | sed 's/^# file: .*/# file/'
    find {0} -printf '%P %m %U:%G %y\\n' | sort
    ls -lR {0} | grep -v '^total' | cut -c1-11
"""


def run_on_both(script: str, here: Path, local: Path) -> str:
    """Run a script on both file systems, assert that the outputs are equal, and return the output."""
    printed = [sh(script, side) for side in (here, local)]
    assert printed[0] == printed[1]
    return printed[0]


@pytest.fixture
def sides(here: Path, local: Path) -> tuple[Path, Path]:
    local_root = Path(tempfile.mkdtemp(dir=local))
    for side in (here, local_root):
        side.chmod(0o755)
        sh(_TREE, side)
    return here, local_root


@pytest.mark.needs("setfacl", "getfacl")
def test_setfacl_and_getfacl_behave_as_on_a_local_file_system(sides: tuple[Path, Path]) -> None:
    printed = run_on_both(_DESCRIBE.format("t"), *sides)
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
        run_on_both(f"{change}\n{_DESCRIBE.format('t')}", *sides)


@pytest.mark.needs("setfacl", "getfacl")
def test_setfacl_restores_the_acls_that_getfacl_saved(sides: tuple[Path, Path]) -> None:
    before = run_on_both(_DESCRIBE.format("t"), *sides)
    restored = run_on_both(f"getfacl -R -n t > acls; setfacl -R -b t; setfacl --restore=acls\n{_DESCRIBE.format('t')}", *sides)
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
def test_cp_rsync_and_tar_preserve_acls(sides: tuple[Path, Path], copy: str) -> None:
    before = run_on_both(_DESCRIBE.format("t"), *sides)
    after = run_on_both(f"{copy}\n{_DESCRIBE.format('u')}", *sides)
    assert after.replace("\nu:\n", "\nt:\n").replace("u/", "t/") == before.replace("\nu:\n", "\nt:\n")


@pytest.mark.needs("setfacl", "getfacl", "rsync")
def test_rsync_preserves_acls_between_a_mount_and_a_local_disk(sides: tuple[Path, Path]) -> None:
    mount, local = sides
    for source, target in ((mount, local), (local, mount)):
        sh('rsync -aHAX --delete "$S/" copy', target, S=str(source / "t"))
        differences = sh('rsync -aHAXc --delete --dry-run --itemize-changes "$S/" copy', target, S=str(source / "t"))
        assert differences == ""
        assert sh(_DESCRIBE.format("copy"), target).replace("copy", "t") == sh(_DESCRIBE.format("t"), source)


@pytest.mark.needs("setfacl")
def test_ls_marks_files_with_an_acl(here: Path) -> None:
    sh("umask 022; touch a b; setfacl -m u:4101:r a", here)
    assert sh("ls -l a b | cut -c1-11", here) == "-rw-r--r--+\n-rw-r--r-- \n"


# --- the rest ---------------------------------------------------------------------------------------------------------


def test_acls_survive_a_remount(cluster: Cluster, here: Path) -> None:
    (here / "d").mkdir()
    os.setxattr(here / "d", DEFAULT, to_bytes(ACLS["both"]))
    (here / "d/f").write_bytes(b"x")
    before = describe_tree(here)
    second = cluster.mount("again")
    try:
        assert describe_tree(second / here.name) == before
    finally:
        cluster.unmount("again")
