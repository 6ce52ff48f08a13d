"""Two mounts change one file at the same time, before either is notified of the other's changes."""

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
from tests.kit.real.namespaces import NEW_USER, in_new_namespaces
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
    """The path of `here` on the second mount."""
    return second / here.relative_to(cluster.mountpoint)


def run_concurrently(*work: Callable[[], None]) -> None:
    failures: list[BaseException] = []

    def run(task: Callable[[], None]) -> None:
        try:
            task()
        except BaseException as error:
            failures.append(error)

    threads = [threading.Thread(target=run, args=(task,)) for task in work]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert not failures


def append(path: Path, lines: list[str], *, held: bool = True) -> None:
    """Append and fsync each line. Unless `held` is set, reopen the file after each one."""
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
    return {writer: [(f"{writer}{number:05}" * length)[: length - 1] + "\n" for number in range(ROUNDS)] for writer in "ab"}


@pytest.mark.parametrize("length", [10, 5000], ids=["inline", "objects"])
@pytest.mark.parametrize("held", [True, False], ids=["open", "opened anew"])
def test_mounts_that_append_at_the_same_time_lose_nothing(here: Path, there: Path, length: int, held: bool) -> None:
    lines = lines_of(length)
    (here / "log").touch()
    run_concurrently(lambda: append(here / "log", lines["a"], held=held), lambda: append(there / "log", lines["b"], held=held))
    for path in (here / "log", there / "log"):
        file_lines = path.read_text().splitlines(keepends=True)
        assert sorted(file_lines) == sorted(lines["a"] + lines["b"])
        for writer in "ab":
            assert [line for line in file_lines if line[0] == writer] == lines[writer]


def follow_two_appenders(here: Path, there: Path, count: int) -> None:
    """Append `count` lines to a new file from each mount, and assert that a reader of `here` sees each line once."""
    lines = {writer: all_lines[:count] for writer, all_lines in lines_of(50).items()}
    here.touch()
    text = ""

    def follow() -> None:
        with here.open() as file:

            def has_all() -> bool:
                nonlocal text
                text += file.read()
                return text.count("\n") >= 2 * count

            wait_for(has_all, "all lines", every_s=0.0003)

    run_concurrently(follow, lambda: append(here, lines["a"]), lambda: append(there, lines["b"]))
    assert sorted(text.splitlines(keepends=True)) == sorted(lines["a"] + lines["b"])


def test_a_reader_that_follows_two_appenders_sees_each_line_once(here: Path, there: Path) -> None:
    follow_two_appenders(here / "log", there / "log", ROUNDS)


@pytest.mark.budget(full_s=10)
def test_a_read_that_races_with_an_append_on_its_own_mount_gets_no_zeros(here: Path, there: Path, budget: Budget) -> None:
    """Regression: the race is most likely in a directory whose lease is being recalled, where it hit one file in twenty."""
    for name in (f"{seed}-{number}" for seed in budget.seeds() for number in range(100)):
        (here / name).mkdir()
        follow_two_appenders(here / name / "log", there / name / "log", 2)


def test_writing_to_a_name_that_another_mount_has_removed_creates_a_new_file(here: Path, there: Path) -> None:
    for number in range(ROUNDS):
        name = f"f{number}"
        (here / name).write_text("old")
        assert (here / name).stat().st_size == 3
        (there / name).unlink()
        (here / name).write_text("new")
        assert (here / name).read_text() == "new"
        assert os.path.exists(here / name)
    assert len(os.listdir(there)) == ROUNDS


def test_a_removed_open_file_can_be_reopened_through_proc(here: Path, there: Path) -> None:
    with (here / "f").open("w+") as file:
        file.write("kept")
        file.flush()
        os.fsync(file.fileno())
        (there / "f").unlink()
        with open(f"/proc/self/fd/{file.fileno()}") as again:
            assert again.read() == "kept"
    with pytest.raises(FileNotFoundError):
        (here / "f").read_text()


def change_and_verify(here: Path, there: Path, seed: int) -> None:
    """Make random changes on either mount, and assert after each that the other shows the new names, modes and contents."""
    rng = random.Random(seed)
    contents: dict[str, bytes] = {}
    for step in range(300):
        changer, observer = rng.sample((here, there), 2)
        name = f"f{rng.randrange(12)}"
        data = rng.randbytes(rng.randrange(1, 6000))
        operation = rng.choice(("write", "append", "unlink", "rename", "truncate", "chmod")) if name in contents else "write"
        match operation:
            case "write":
                (changer / name).write_bytes(data)
                contents[name] = data
            case "append":
                with (changer / name).open("ab") as file:
                    file.write(data)
                contents[name] += data
            case "unlink":
                (changer / name).unlink()
                del contents[name]
            case "rename":
                old, name = name, f"f{rng.randrange(12)}"
                (changer / old).rename(changer / name)
                contents[name] = contents.pop(old)
            case "truncate":
                os.truncate(changer / name, size := rng.randrange(len(contents[name]) + 1))
                contents[name] = contents[name][:size]
            case "chmod":
                (changer / name).chmod(mode := rng.choice((0o600, 0o640, 0o755)))
                assert (observer / name).stat().st_mode & 0o777 == mode, step
        assert sorted(os.listdir(observer)) == sorted(contents), (step, operation)
        if name in contents:
            assert (observer / name).read_bytes() == contents[name], (step, operation)
            assert (observer / name).stat().st_size == len(contents[name]), (step, operation)


@pytest.mark.budget(full_s=5)
def test_a_change_is_visible_on_the_other_mount_as_soon_as_it_returns(here: Path, there: Path, budget: Budget) -> None:
    for seed in budget.seeds():
        (here / str(seed)).mkdir()
        change_and_verify(here / str(seed), there / str(seed), seed)


def test_mounts_that_change_one_directory_do_not_block_each_other(
    cluster: Cluster, here: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each create holds the directory's lock in its kernel until the other mount has acknowledged. A notification about a name
    needs that lock, so each one could block the mounts for half a second."""
    monkeypatch.setattr(cluster, "mount_patch", logged_names.__name__)
    left, right = (cluster.mount(name) / here.name for name in ("left", "right"))

    def create(directory: Path, prefix: str) -> None:
        for number in range(100):
            (directory / f"{prefix}{number}").touch()

    run_concurrently(lambda: create(left, "a"), lambda: create(right, "b"))
    assert len(os.listdir(left)) == len(os.listdir(right)) == 200
    for name in ("left", "right"):
        cluster.unmount(name)
        assert cluster.log(name).count(logged_names.MESSAGE) < 30


def test_links_xattrs_and_directories_are_visible_on_the_other_mount_at_once(here: Path, there: Path) -> None:
    """Each change is made on one mount after the other mount has cached what it replaces."""
    for round_ in range(20):
        first, second = (here, there) if round_ % 2 else (there, here)
        name = f"n{round_ % 3}"
        assert not (second / name).exists()
        (first / name).mkdir()
        assert os.listdir(second / name) == []
        (first / name / "f").write_bytes(b"f")
        assert (second / name / "f").stat().st_nlink == 1
        (first / "link").hardlink_to(first / name / "f")
        assert (second / name / "f").stat().st_nlink == 2
        os.setxattr(first / name / "f", "user.round", b"%d" % round_)
        assert os.getxattr(second / "link", "user.round") == b"%d" % round_
        os.removexattr(second / "link", "user.round")
        assert os.listxattr(first / name / "f") == []
        (first / "to").symlink_to(str(round_))
        assert os.readlink(second / "to") == str(round_)
        for path in (first / "to", second / "link", first / name / "f"):
            path.unlink()
        assert os.listdir(second / name) == []
        (second / name).rmdir()
        assert not (first / name).exists()


@pytest.mark.parametrize("how", ["chmod", "chown", "setfacl", "utimens", "clear-setuid"])
def test_a_former_owner_cannot_change_permissions_through_a_descriptor(here: Path, there: Path, how: str) -> None:
    """The kernel checks the owner that it has cached, without asking again."""
    permissive_acl = acl.encode(tuple(acl.AclEntry(tag, 6) for tag in (acl.USER_OBJ, acl.GROUP_OBJ, acl.OTHER)))
    (here / "f").touch(0o600)
    os.chown(here / "f", 2000, 2000)
    with open(here / "f", "rb") as file:
        os.chown(there / "f", 3000, 3000)
        os.chmod(there / "f", 0o4600)
        change = {
            "chmod": partial(os.fchmod, file.fileno(), 0o666),
            "chown": partial(os.fchown, file.fileno(), 2000, -1),
            "setfacl": partial(os.setxattr, file.fileno(), acl.ACCESS, permissive_acl),
            "utimens": partial(os.utime, file.fileno(), (1, 1)),
            "clear-setuid": partial(os.fchmod, file.fileno(), 0o600),
        }[how]
        assert refusal_to(User(2000, 2000), change) == errno.EPERM
    assert ((there / "f").stat().st_uid, (there / "f").stat().st_mode & 0o7777) == (3000, 0o4600)


@pytest.mark.parametrize("flags", [0, NEW_USER], ids=["plain", "own-user-namespace"])
def test_chmod_drops_setgid_after_another_mount_changed_the_group_of_the_file(here: Path, there: Path, flags: int) -> None:
    (here / "f").touch(0o755)
    os.chown(here / "f", 2000, 2000)
    with open(here / "f", "rb") as file:
        os.chown(there / "f", -1, 3000)
        assert as_user(User(2000, 2000), in_new_namespaces(flags, partial(os.fchmod, file.fileno(), 0o2755))) is None
    assert (here / "f").stat().st_mode & 0o7777 == 0o755


def test_a_reader_gets_no_zeros_after_another_mount_truncates_the_file(cluster: Cluster, here: Path, there: Path) -> None:
    """Regression: a read-ahead request beyond the new end overtook an earlier request that was waiting for the store."""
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
            contents = b"".join(iter(partial(file.read, 8192), b""))
        assert len(contents) == size
        assert contents == data[:size]


def test_readers_get_no_zeros_while_their_own_mount_rewrites_the_file(here: Path) -> None:
    path, is_done = here / "f", threading.Event()
    path.write_bytes(b"x" * 8000)

    def rewrite() -> None:
        try:
            for _ in range(ROUNDS):
                with open(path, "r+b") as file:
                    file.seek(file.truncate(5000))
                    file.write(b"x" * 3000)
        finally:
            is_done.set()

    def read() -> None:
        with open(path, "rb", buffering=0) as file:
            while not is_done.is_set():
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                assert 0 not in os.pread(file.fileno(), 1000, 6000)

    run_concurrently(rewrite, read, read)


@pytest.mark.parametrize(("options", "target"), [((), "first"), (("--entry-cache", "0"), "third")], ids=["back", "uncached"])
def test_a_directory_that_another_mount_has_moved_can_be_renamed(
    cluster: Cluster, here: Path, options: tuple[str, ...], target: str
) -> None:
    """Regression: the kernel still cached the expired former name, could not move it during rename(2), and returned ESTALE."""
    for name in ("first/moved", "second", "third"):
        (here / name).mkdir(parents=True)
    (here / "first/moved/file").touch()
    top = cluster.mount("renaming", *options) / here.name
    os.listdir(top / "first")
    (here / "first/change").touch()  # the names in a contended directory get a cache timeout of zero
    (top / "first/moved/file").stat()
    (here / "first/moved").rename(here / "second/moved")
    (top / "second/moved").rename(top / target / "moved")
    assert os.listdir(here / target / "moved") == ["file"]
    cluster.unmount("renaming")


@pytest.mark.parametrize("lists", [False, True], ids=["lookup", "listing"])
def test_a_path_through_two_moved_directories_works_while_a_rename_waits(cluster: Cluster, here: Path, lists: bool) -> None:
    """Regression: `stat` failed with ESTALE.

    The kernel cannot move a cached name while a rename holds its lock, and it retries a call only once.
    """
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
        cluster.mounts["frozen"].send_signal(signal.SIGSTOP)
        try:
            renaming = thread.submit(os.rename, top / "from/renamed", top / "to/renamed")
            wait_for(lambda: (here / "to").stat().st_nlink == 3, "the rename at the server")  # a lookup would wait for it
            if lists:  # here too the kernel fails to move the name, but silently
                assert os.listdir(top / "second") == ["outer"]
            assert (top / "second/outer/inner").stat().st_nlink == 2
            assert not renaming.done()
        finally:
            cluster.mounts["frozen"].send_signal(signal.SIGCONT)
    for name in ("looking", "frozen"):
        cluster.unmount(name)
