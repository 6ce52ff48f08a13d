"""Two mounts change one file at the same time, before either has heard of the other's changes."""

from __future__ import annotations

import errno
import os
import random
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from keelfs.core.inode import acl
from tests.kit.budget import Budget
from tests.kit.real.cluster import Cluster
from tests.kit.real.namespaces import NEW_USER, apart
from tests.kit.real.users import User, as_user, refusal_to
from tests.kit.waiting import wait_for
from tests.system.fuse import logged_names

pytestmark = pytest.mark.full

ROUNDS = 30


@pytest.fixture(scope="module")
def second(cluster: Cluster) -> Iterator[Path]:
    yield cluster.mount("second")
    cluster.unmount("second")


@pytest.fixture
def there(cluster: Cluster, here: Path, second: Path) -> Path:
    """What `here` is on the second mount."""
    return second / here.relative_to(cluster.mountpoint)


def together(*work: Callable[[], None]) -> None:
    failures: list[BaseException] = []

    def run(one: Callable[[], None]) -> None:
        try:
            one()
        except BaseException as error:
            failures.append(error)

    threads = [threading.Thread(target=run, args=(one,)) for one in work]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not failures


def append(path: Path, lines: list[str], *, held: bool = True) -> None:
    """Line by line; not `held`: through a descriptor of its own each."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
    fd = os.open(path, flags)
    for line in lines:
        os.write(fd, line.encode())
        os.fsync(fd)
        if not held:
            os.close(fd)
            fd = os.open(path, flags)
    os.close(fd)


def lines_of(length: int) -> dict[str, list[str]]:
    return {who: [(f"{who}{number:05}" * length)[: length - 1] + "\n" for number in range(ROUNDS)] for who in "ab"}


@pytest.mark.parametrize("length", [10, 5000], ids=["inline", "objects"])
@pytest.mark.parametrize("held", [True, False], ids=["open", "opened anew"])
def test_mounts_that_append_at_the_same_time_lose_nothing(here: Path, there: Path, length: int, held: bool) -> None:
    lines = lines_of(length)
    (here / "log").touch()
    together(lambda: append(here / "log", lines["a"], held=held), lambda: append(there / "log", lines["b"], held=held))
    for path in (here / "log", there / "log"):
        found = path.read_text().splitlines(keepends=True)
        assert sorted(found) == sorted(lines["a"] + lines["b"])
        for who in "ab":
            assert [line for line in found if line[0] == who] == lines[who]


def follow_two_appenders(here: Path, there: Path, count: int) -> None:
    """Both mounts append `count` lines to a new file, which a reader follows `here`."""
    lines = {who: its[:count] for who, its in lines_of(50).items()}
    here.touch()
    met = ""

    def follow() -> None:
        with here.open() as file:

            def has_all() -> bool:
                nonlocal met
                met += file.read()
                return met.count("\n") >= 2 * count

            wait_for(has_all, "all lines", every_s=0.0003)

    together(follow, lambda: append(here, lines["a"]), lambda: append(there, lines["b"]))
    assert sorted(met.splitlines(keepends=True)) == sorted(lines["a"] + lines["b"])


def test_a_reader_beside_an_appender_meets_each_line_once(here: Path, there: Path) -> None:
    follow_two_appenders(here / "log", there / "log", ROUNDS)


@pytest.mark.budget(full_s=10)
def test_a_read_that_meets_an_append_on_its_own_mount_gets_no_zeros(here: Path, there: Path, budget: Budget) -> None:
    """The race is most likely in a directory whose lease is being recalled: it hit one file in twenty."""
    for name in (f"{seed}-{number}" for seed in budget.seeds() for number in range(100)):
        (here / name).mkdir()
        follow_two_appenders(here / name / "log", there / name / "log", 2)


def test_a_removed_file_takes_no_data_through_its_old_name(here: Path, there: Path) -> None:
    for number in range(ROUNDS):
        name = f"f{number}"
        (here / name).write_text("old")
        assert (here / name).stat().st_size == 3
        (there / name).unlink()
        (here / name).write_text("new")
        assert (here / name).read_text() == "new"
        assert os.path.exists(here / name)
    assert len(os.listdir(there)) == ROUNDS


def test_a_removed_file_that_is_open_is_reached_through_proc(here: Path, there: Path) -> None:
    with (here / "f").open("w+") as file:
        file.write("kept")
        file.flush()
        os.fsync(file.fileno())
        (there / "f").unlink()
        with open(f"/proc/self/fd/{file.fileno()}") as again:
            assert again.read() == "kept"
    with pytest.raises(FileNotFoundError):
        (here / "f").read_text()


def change_and_look(here: Path, there: Path, seed: int) -> None:
    """Names, modes, and bytes when the file is opened; both mounts change, and each time the other one looks at once."""
    chance = random.Random(seed)
    contents: dict[str, bytes] = {}
    for step in range(300):
        mine, other = chance.sample((here, there), 2)
        name = f"f{chance.randrange(12)}"
        data = chance.randbytes(chance.randrange(1, 6000))
        what = chance.choice(("write", "append", "unlink", "rename", "truncate", "chmod")) if name in contents else "write"
        match what:
            case "write":
                (mine / name).write_bytes(data)
                contents[name] = data
            case "append":
                with (mine / name).open("ab") as file:
                    file.write(data)
                contents[name] += data
            case "unlink":
                (mine / name).unlink()
                del contents[name]
            case "rename":
                old, name = name, f"f{chance.randrange(12)}"
                (mine / old).rename(mine / name)
                contents[name] = contents.pop(old)
            case "truncate":
                os.truncate(mine / name, size := chance.randrange(len(contents[name]) + 1))
                contents[name] = contents[name][:size]
            case "chmod":
                (mine / name).chmod(mode := chance.choice((0o600, 0o640, 0o755)))
                assert (other / name).stat().st_mode & 0o777 == mode, step
        assert sorted(os.listdir(other)) == sorted(contents), (step, what)
        if name in contents:
            assert (other / name).read_bytes() == contents[name], (step, what)
            assert (other / name).stat().st_size == len(contents[name]), (step, what)


@pytest.mark.budget(full_s=5)
def test_a_call_returns_when_the_other_mount_shows_its_effect(here: Path, there: Path, budget: Budget) -> None:
    for seed in budget.seeds():
        (here / str(seed)).mkdir()
        change_and_look(here / str(seed), there / str(seed), seed)


def test_mounts_that_change_one_directory_do_not_block_each_other(
    cluster: Cluster, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each create holds the directory's lock in its kernel until the other mount has acknowledged. A notification about a name
    needs that lock, so each one could block the mounts for half a second."""
    monkeypatch.setattr(cluster, "mount_patch", logged_names.__name__)
    left, right = (cluster.mount(name) / here.name for name in ("left", "right"))

    def create(directory: Path, who: str) -> None:
        for number in range(100):
            (directory / f"{who}{number}").touch()

    together(lambda: create(left, "a"), lambda: create(right, "b"))
    assert len(os.listdir(left)) == len(os.listdir(right)) == 200
    for name in ("left", "right"):
        cluster.unmount(name)
        assert cluster.log(name).count(logged_names.MESSAGE) < 30


def test_links_attributes_and_directories_are_seen_at_once_too(here: Path, there: Path) -> None:
    """Each change is made on one mount after the other mount has cached what it replaces."""
    for round_ in range(20):
        mine, other = (here, there) if round_ % 2 else (there, here)
        name = f"n{round_ % 3}"
        assert not (other / name).exists()
        (mine / name).mkdir()
        assert os.listdir(other / name) == []
        (mine / name / "f").write_bytes(b"f")
        assert (other / name / "f").stat().st_nlink == 1
        (mine / "link").hardlink_to(mine / name / "f")
        assert (other / name / "f").stat().st_nlink == 2
        os.setxattr(mine / name / "f", "user.round", b"%d" % round_)
        assert os.getxattr(other / "link", "user.round") == b"%d" % round_
        os.removexattr(other / "link", "user.round")
        assert os.listxattr(mine / name / "f") == []
        (mine / "to").symlink_to(str(round_))
        assert os.readlink(other / "to") == str(round_)
        for path in (mine / "to", other / "link", mine / name / "f"):
            path.unlink()
        assert os.listdir(other / name) == []
        (other / name).rmdir()
        assert not (mine / name).exists()


@pytest.mark.parametrize("how", ["chmod", "chown", "setfacl", "utimens", "clear-setuid"])
def test_a_former_owner_cannot_change_permissions_through_a_descriptor(here: Path, there: Path, how: str) -> None:
    """The kernel checks the owner that it has cached, without asking again."""
    opened = acl.encode(tuple(acl.AclEntry(tag, 6) for tag in (acl.USER_OBJ, acl.GROUP_OBJ, acl.OTHER)))
    (here / "f").touch(0o600)
    os.chown(here / "f", 2000, 2000)
    with open(here / "f", "rb") as file:
        os.chown(there / "f", 3000, 3000)
        os.chmod(there / "f", 0o4600)
        change = {
            "chmod": partial(os.fchmod, file.fileno(), 0o666),
            "chown": partial(os.fchown, file.fileno(), 2000, -1),
            "setfacl": partial(os.setxattr, file.fileno(), acl.ACCESS, opened),
            "utimens": partial(os.utime, file.fileno(), (1, 1)),
            "clear-setuid": partial(os.fchmod, file.fileno(), 0o600),
        }[how]
        assert refusal_to(User(2000, 2000), change) == errno.EPERM
    assert ((there / "f").stat().st_uid, (there / "f").stat().st_mode & 0o7777) == (3000, 0o4600)


@pytest.mark.parametrize("flags", [0, NEW_USER], ids=["plain", "own-user-namespace"])
def test_an_owner_gets_no_setgid_bit_for_a_group_that_another_mount_has_chosen(here: Path, there: Path, flags: int) -> None:
    (here / "f").touch(0o755)
    os.chown(here / "f", 2000, 2000)
    with open(here / "f", "rb") as file:
        os.chown(there / "f", -1, 3000)
        assert as_user(User(2000, 2000), apart(flags, partial(os.fchmod, file.fileno(), 0o2755))) is None
    assert (here / "f").stat().st_mode & 0o7777 == 0o755


def test_a_reader_gets_no_zeros_beyond_the_end_of_a_file_that_another_mount_has_shortened(
    cluster: Cluster, here: Path, there: Path
) -> None:
    """The kernel reads ahead with several requests. One beyond the new end overtook the one that waited for the store."""
    data, size = os.urandom(400_000), 70_000
    for name in "abcde":
        before = cluster.objects()
        with open(there / name, "wb", buffering=0) as file:
            for part in (data[:32768], data[32768:]):  # the first request of the kernel does not fetch the second object
                file.write(part)
                os.fsync(file.fileno())
        for path in cluster.objects() - before:
            with path.open("rb") as stored:
                os.posix_fadvise(stored.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        with open(here / name, "rb", buffering=0) as file:
            os.truncate(there / name, size)
            found = b"".join(iter(partial(file.read, 8192), b""))
        assert len(found) == size
        assert found == data[:size]


@pytest.mark.parametrize(("options", "target"), [((), "first"), (("--entry-cache", "0"), "third")], ids=["back", "uncached"])
def test_a_directory_that_another_mount_has_moved_can_be_renamed(
    cluster: Cluster, here: Path, options: tuple[str, ...], target: str
) -> None:
    """The kernel still had its expired former name, could not move that within rename(2), and gave ESTALE."""
    for name in ("first/moved", "second", "third"):
        (here / name).mkdir(parents=True)
    (here / "first/moved/file").touch()
    top = cluster.mount("renaming", *options) / here.name
    os.listdir(top / "first")
    (here / "first/change").touch()  # the names of a contended directory get no lifetime
    (top / "first/moved/file").stat()
    (here / "first/moved").rename(here / "second/moved")
    (top / "second/moved").rename(top / target / "moved")
    assert os.listdir(here / target / "moved") == ["file"]
    cluster.unmount("renaming")


@pytest.mark.parametrize("lists", [False, True], ids=["lookup", "listing"])
def test_a_path_through_two_moved_directories_works_while_a_rename_waits(cluster: Cluster, here: Path, lists: bool) -> None:
    """The kernel can move no name while a rename holds its lock, and it repeats a call only once. So `stat` gave ESTALE."""
    for name in ("first/outer", "first/inner", "second", "from/renamed", "to"):
        (here / name).mkdir(parents=True)
    top, frozen = cluster.mount("looking", "--entry-cache", "0") / here.name, cluster.mount("frozen") / here.name
    for name in ("first/outer", "first/inner"):
        (top / name).stat()
    (here / "first/outer").rename(here / "second/outer")
    (here / "first/inner").rename(here / "second/outer/inner")
    for name in ("second", "second/outer", "second/outer/inner", "from", "to"):
        os.listdir(frozen / name)  # ends the leases; and the rename below has to wait for this mount
    with ThreadPoolExecutor(1) as thread:
        cluster.mounts["frozen"].tell(signal.SIGSTOP)
        try:
            renaming = thread.submit(os.rename, top / "from/renamed", top / "to/renamed")
            wait_for(lambda: (here / "to").stat().st_nlink == 3, "the rename at the server")  # a lookup would wait for it
            if lists:  # the kernel fails to move the name here too, and does not say so
                assert os.listdir(top / "second") == ["outer"]
            assert (top / "second/outer/inner").stat().st_nlink == 2
            assert not renaming.done()
        finally:
            cluster.mounts["frozen"].tell(signal.SIGCONT)
    for name in ("looking", "frozen"):
        cluster.unmount(name)
