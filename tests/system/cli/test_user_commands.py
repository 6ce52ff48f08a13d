"""Plain users run commands on root's mount, and hostile programs use its command channel directly (invariant A7)."""

from __future__ import annotations

import contextlib
import ctypes
import errno
import json
import os
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import pytest
import typer

from keelfs.base.errors import ClientError, FsError
from keelfs.base.exit_codes import ExitCode
from keelfs.cli import metavars
from keelfs.cli.commands import fsck, trash
from keelfs.cli.main import make_app
from keelfs.client.commands import attributes, channels
from keelfs.client.commands.attributes import ChannelCall
from keelfs.client.operations import FATTR_SIZE
from keelfs.config.target import MountTableEntry, place_of, require_mount, volume_of
from keelfs.metaserver.session import admin_calls
from keelfs.protos import admin_pb2
from keelfs.protos import meta_pb2 as pb
from keelfs.rpc.mount_client import MountChannel
from tests.kit import trees
from tests.kit.real.cluster import Cluster
from tests.kit.real.user_commands import keelfs_as
from tests.kit.real.users import ALICE, BOB, CAROL, User, as_user, outcome
from tests.kit.waiting import wait_for

ROOT: Final = User(0, 0)
CLONE_NEWNS: Final = 0x20000
#: Runs `keelfs` as in a container, where no mount has left a record.
WITHOUT_RECORD: Final = "import keelfs.cli.main as c, keelfs.config.mounted as m; m.MountRecord.pid = lambda _: None; c.main()"
#: The commands that a user may run in their own directory (`@`), in this order, each with a part of its expected output.
OWNER_COMMANDS: Final = {
    "quota get @": "/alice",
    "quota list @": "/alice",
    "policy show @": "no policy applies",
    "policy list @": "last pass",
    "policy expiring @": "0 files",
    "file info @/set/secret": "/alice/set/secret",
    "file summary @ --depth 2": "secret",
    "file recall @": "in the default class",
    "find @": "/alice/set/secret",
    "usage @ --by directory": "8 KiB",
    "volume junctions @": "volume",
    "warmup @/set": "files",
    "watch @ --history": "/alice/set/secret",
    "trash list @": "secret-gone",
    "trash restore @ .": "1 file or directory is restored",
    "snapshot create @ v1": "is created",
    "snapshot list @": "v1",
    "snapshot schedule @": "no schedule",
    "file clone @/set @/copy": "2 inodes",
    "file remove @/set": "1 file and 1 directory",
    "snapshot diff @ v0": "- set/secret",
    "snapshot restore @ v0 set": "1 restored",
    "snapshot delete @ v0": "is deleted",
}
#: The commands that need a certificate, even in the user's own directory.
ADMIN_COMMANDS: Final = (
    *("quota set @ --bytes 9GiB", "quota unset @", "quota check @", "snapshot hold @ v0", "snapshot release @ held"),
    *("snapshot schedule @ --daily 1", "file remove @/set --skip-trash", "compact @", "gc @", "fsck @", "token create @"),
    *("import s3://bucket/x @/x", "export @ s3://bucket/x", "volume show @", "volume set @ --user-snapshots 99"),
    *("volume attach other @/x", "volume detach @/set", "volume dump @ -", "grant add me @", "grant revoke admin @"),
    *("backup run @", "client evict @ 1", "client dismiss @ 1"),
    *("policy set @ exempt --yes", "policy remove @ --yes", "policy run @"),
    *("usage @ --bucket", "volume dumps @", "volume claim @"),
)


@pytest.fixture(scope="module")
def cluster(module_home: Path) -> Iterator[Cluster]:
    with Cluster(module_home) as running:
        running.start("--trash-days", "1")
        running.mount("mnt")
        yield running


def make_home(path: Path, user: User, mode: int = 0o700) -> Path:
    (path / "set").mkdir(parents=True)
    for name in ("set/secret", "secret-gone"):
        (path / name).write_bytes(b"contents" * 1000)
    for entry in (path, *path.rglob("*")):
        os.chown(entry, user.uid, user.gid)
    (path / "secret-gone").unlink()
    path.chmod(mode)
    return path


@pytest.fixture
def alice(here: Path) -> Path:
    """Alice's home, in a parent directory that plain users may not list."""
    here.chmod(0o711)
    return make_home(here / "alice", ALICE)


def run(user: User, line: str, path: Path) -> tuple[int, str]:
    process = keelfs_as(user, *line.replace("@", str(path)).split(), check=False)
    assert "Traceback" not in process.stderr, process.stderr
    return process.returncode, process.stdout + process.stderr


def ok(user: User, line: str, path: Path) -> str:
    code, output = run(user, line, path)
    assert code == 0, f"{line}: {output}"
    return output


@contextlib.contextmanager
def mounted(mountpoint: Path, *arguments: str | Path) -> Iterator[Path]:
    mountpoint.chmod(0o755)
    subprocess.run(["mount", *arguments, mountpoint], check=True)
    try:
        yield mountpoint
    finally:
        subprocess.run(["umount", mountpoint], check=True)


def commands_with_paths(command: Any, name: str = "") -> Iterator[str]:
    for word, subcommand in getattr(command, "commands", {}).items():
        yield from commands_with_paths(subcommand, f"{name}{word} ")
    if any(kind in argument for argument in metavars.usage(command) for kind in ("PATH", "TARGET", "SRC")):
        yield name


@pytest.mark.full
def test_path_commands_work_for_the_owner_and_reveal_nothing_to_other_users(cluster: Cluster, alice: Path) -> None:
    command_lines = (*OWNER_COMMANDS, *ADMIN_COMMANDS, "doctor @", "cluster certs show @")
    names = commands_with_paths(typer.main.get_command(make_app()))
    assert [name for name in names if not any(line.startswith(name) for line in command_lines)] == []
    cluster.keelfs("quota", "set", alice, "--bytes", "731TiB")  # unlike the sizes of this machine, which `doctor` shows
    assert "731 TiB" in ok(ALICE, "quota get @", alice)
    cluster.keelfs("snapshot", "create", alice, "v0")
    cluster.keelfs("snapshot", "create", alice, "held")
    cluster.keelfs("snapshot", "hold", alice, "held")
    before = trees.describe_tree(alice)
    for line in command_lines:
        code, output = run(BOB, line, alice)
        assert code or line.startswith(("quota list", "trash list", "volume junctions", "doctor")), line
        assert "secret" in line or "secret" not in output, line
        assert "731 TiB" not in output, line
    for line in ADMIN_COMMANDS:
        code, output = run(ALICE, line, alice)
        assert (bool(code), "administrator" in output) == (True, True), f"{line}: {output}"
    assert trees.describe_tree(alice) == before
    for line, part in OWNER_COMMANDS.items():
        assert part in ok(ALICE, line, alice), line
    assert sorted(os.listdir(alice)) == ["copy", "secret-gone", "set"]
    assert {path.stat().st_uid for path in alice.rglob("*")} == {ALICE.uid}
    assert (alice / "set/secret").read_bytes() == (alice / "copy/secret").read_bytes() == b"contents" * 1000


@pytest.mark.full
def test_supplementary_groups_can_both_grant_and_deny_access(here: Path) -> None:
    team = make_home(here / "team", User(0, BOB.groups[0]), 0o750)
    in_many = User(4199, 4199, (*range(9000, 9300), BOB.groups[0]))
    assert [run(user, "file summary @", team)[0] for user in (in_many, ALICE)] == [0, ExitCode.DENIED]
    team.chmod(0o705)
    assert [run(user, "file summary @", team)[0] for user in (in_many, ALICE)] == [ExitCode.DENIED, 0]


def test_summary_and_watch_omit_directories_that_the_user_cannot_read(alice: Path) -> None:
    make_home(alice / "bob", BOB).joinpath("hidden").touch()
    assert "hidden" not in ok(ALICE, "file summary @ --depth 5", alice)
    (alice / "bob/hidden").rename(alice / "given")
    (alice / "bob").chmod(0o755)  # changes from while it was unreadable stay hidden
    history = ok(ALICE, "watch @ --history", alice)
    assert ("given" in history, "hidden" in history) == (True, False)


@pytest.mark.full
def test_file_remove_keeps_files_that_rm_could_not_remove(alice: Path, here: Path, home: Path) -> None:
    bobs_tree = make_home(alice / "set/bob", BOB, 0o755)
    assert "Permission denied" in run(ALICE, "file remove @/set", alice)[1]
    assert (bobs_tree / "set/secret").exists()
    (alice / "link").symlink_to(other := make_home(here / "other", ALICE))
    assert run(ROOT, "file remove @/link/set", alice)[0]
    assert "symbolic link" in run(ALICE, "file remove @/link", alice)[1]
    ok(ROOT, "file remove @/link", alice)
    with mounted(make_home(alice / "outer", ALICE) / "set", "--bind", other):
        assert "mountpoint" in run(ALICE, "file remove @/outer", alice)[1]
    assert (other / "set/secret").exists()


def test_an_empty_path_does_not_remove_the_current_directory(alice: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(alice / "set")
    with pytest.raises(ClientError, match="the path is empty"):
        trash.remove("")
    for resolve in (place_of, volume_of):  # as `quota set` and `gc` do
        with pytest.raises(ClientError, match="the path is empty"):
            resolve("")
    assert (alice / "set/secret").exists()


@pytest.mark.full
def test_dot_dot_after_a_symlink_does_not_remove_the_wrong_tree(alice: Path, here: Path) -> None:
    (alice / "link").symlink_to(make_home(here / "other", ALICE) / "set")
    assert "symbolic link" in run(ROOT, "file remove @/link/../set", alice)[1]
    assert "symbolic link" in run(ROOT, "file clone @/set @/link/../copy", alice)[1]
    ok(ALICE, "file remove @/link/../set", alice)
    assert ((alice / "set/secret").exists(), os.listdir(here / "other")) == (True, [])
    ok(ALICE, "file remove @/set/../set", alice)


@pytest.mark.full
def test_a_symlink_outside_the_volume_is_followed_except_by_file_remove(alice: Path, home: Path) -> None:
    home.chmod(0o755)
    (link := home / "link").symlink_to(alice)
    assert "secret-gone" in ok(ALICE, "trash list @", link)
    assert "/alice/set" in ok(ALICE, "file info @/set", link)
    assert fsck.volume_of(str(link)), "it would check the whole cluster"
    assert "symbolic link" in run(ALICE, "file remove @/", link)[1]
    assert (alice / "set/secret").exists()


@pytest.mark.full
def test_trash_and_snapshot_commands_report_a_symlink_that_they_do_not_follow(alice: Path) -> None:
    (alice / "link").symlink_to(".")
    for line in ("trash list @/", "trash restore @ secret-gone", "snapshot list @", "snapshot create @ v1"):
        assert "symbolic link" in run(ROOT, line, alice / "link")[1], line


@pytest.mark.full
def test_a_plain_user_follows_symlinks_only_into_accessible_directories(alice: Path, here: Path) -> None:
    for name, owner in (("scratch", ALICE), ("bob", BOB)):
        (alice / name).symlink_to(make_home(here / name, owner))
    for line in ("trash restore @ secret-gone", "file clone @/set @/copy", "file summary @"):
        ok(ALICE, line, alice / "scratch")
        assert run(ALICE, line, alice / "bob")[0], line
    assert sorted(os.listdir(here / "scratch")) == ["copy", "secret-gone", "set"]
    assert "other quotas may apply" in ok(ALICE, "quota get @", alice / "scratch")


def test_trash_commands_refer_a_user_to_the_owner_of_files_that_are_hidden(here: Path) -> None:
    project = make_home(here / "project", ALICE, 0o777)
    for line in ("trash list @", "trash restore @ secret-gone"):
        assert "ask their owner" in run(BOB, line, project)[1], line


@pytest.mark.full
def test_trash_restore_accepts_listed_and_absolute_paths(alice: Path) -> None:
    for path in (ok(ALICE, "trash list @", alice).split()[-1], "@/secret-gone"):
        assert run(ALICE, f"trash restore @/set {path}", alice)[0], "it is not below the target"
        ok(ALICE, f"trash restore @ {path}", alice)
        (alice / "secret-gone").unlink()


@pytest.mark.full
def test_the_administrator_limits_and_holds_snapshots(cluster: Cluster, here: Path) -> None:
    carol = make_home(here / "carol", CAROL)
    cluster.keelfs("volume", "set", here, "--user-snapshots", "1")
    try:
        ok(CAROL, "snapshot create @ one", carol)
        assert "--user-snapshots" in run(CAROL, "snapshot create @/set two", carol)[1]
        cluster.keelfs("snapshot", "hold", carol, "one")
        assert "holds" in run(CAROL, "snapshot delete @ one", carol)[1]
        cluster.keelfs("snapshot", "release", carol, "one")
        ok(CAROL, "snapshot delete @ one", carol)
        ok(CAROL, "snapshot create @/set two", carol)
    finally:
        cluster.keelfs("volume", "set", here, "--user-snapshots", "16")
    cluster.keelfs("fsck", here)


@pytest.mark.full
def test_setting_a_user_quota_warns_that_snapshots_are_not_counted(cluster: Cluster, here: Path) -> None:
    notes = [cluster.keelfs("quota", "set", here, *account, "--bytes", "1TiB").stderr for account in (("--user", "4197"), ())]
    assert ["may create 16" in note for note in notes] == [True, False]


# --- hostile programs ---------------------------------------------------------------------------------------------------


def send_as(user: User, mount: MountTableEntry, *requests: pb.Request, path: bytes | None = None) -> Any:
    """Send `requests` as `user` in one session. Return their errnos, or the error message if the session is refused."""

    def answer(channel: MountChannel, request: pb.Request) -> int:
        try:
            return channel.ask(request).errno
        except FsError as error:
            return error.errno

    def act() -> object:
        try:
            with contextlib.closing(MountChannel(mount, mount.top if path is None else path)) as channel:
                return [answer(channel, request) for request in requests]
        except ClientError as error:
            return str(error).partition(": ")[2]

    return as_user(user, act)


@pytest.mark.full
def test_a_guessed_inode_number_does_not_bypass_an_unlistable_directory(here: Path, alice: Path) -> None:
    hidden = make_home(here / "bob", BOB, 0o755) / "set/secret"
    ino, mount = hidden.stat().st_ino, require_mount(here, "")
    home = pb.Request(lookup=pb.Lookup(parent=here.stat().st_ino, name=b"alice"))
    named = pb.Request(lookup=pb.Lookup(parent=here.stat().st_ino, name=b"bob"))
    clone = pb.Request(clone=pb.Clone(ino=ino, parent=alice.stat().st_ino, name=b"stolen"))
    info = pb.Request(
        admin_call=pb.AdminCall(method="InodeInfo", request=admin_pb2.InodeInfoRequest(ino=ino).SerializeToString())
    )
    errnos = send_as(ALICE, mount, home, clone, info, named, clone, path=mount.in_volume(here))
    assert errnos == [0, errno.ENOENT, errno.ENOENT, 0, 0]


def test_a_program_cannot_forge_credentials_or_send_privileged_requests(here: Path) -> None:
    mount, ino, root = require_mount(here, ""), here.stat().st_ino, pb.Cred(uid=0, skip_checks=True)
    requests = (
        pb.Request(mkdir=pb.MkDir(parent=ino, name=b"x", mode=0o777, cred=root), at_ns=1),
        pb.Request(create_snapshot=pb.CreateSnapshot(ino=ino, name=b"x", cred=root)),
        pb.Request(take_deletes=pb.TakeDeletes(limit=1)),
        pb.Request(admin_call=pb.AdminCall(method="RemoveTree")),
        pb.Request(admin_call=pb.AdminCall(method="Summary", request=b"\xff")),
    )
    errnos = send_as(ALICE, mount, *requests, path=mount.in_volume(here))
    assert errnos == [errno.EACCES, errno.EPERM, errno.EPERM, errno.EINVAL, errno.EINVAL]


@pytest.mark.full
def test_root_in_a_container_stays_inside_its_bind_mount(here: Path, alice: Path, home: Path) -> None:
    with mounted(home, "--bind", alice):
        mount = require_mount(home, "")
        ok(ROOT, "file clone @/set @/copy", home)
        outside = pb.Request(readdir=pb.ReadDir(ino=here.stat().st_ino))
        above = pb.Request(lookup=pb.Lookup(parent=alice.stat().st_ino, name=b".."))
        trusted = pb.Request(setxattr=pb.SetXattr(ino=alice.stat().st_ino, name=b"trusted.x"))
        assert send_as(ROOT, mount, above, outside, trusted) == [0, errno.ENOENT, errno.EPERM]
        assert "outside the mount" in send_as(ROOT, mount, path=b"")
        (refusal,) = {
            send_as(ROOT, mount._replace(root=Path(claimed_root))) for claimed_root in ("/", f"/{here.name}", "/missing")
        }
        assert "was moved" in refusal


@pytest.mark.full
def test_a_read_only_bind_mount_allows_no_change(alice: Path, home: Path) -> None:
    with mounted(home, "--bind", "-o", "ro", alice):
        assert "secret-gone" in ok(ALICE, "trash list @", home)
        for line in ("trash restore @ .", "file clone @/set @/copy", "snapshot create @ v1"):
            assert "read-only" in run(ALICE, line, home)[1]
    assert os.listdir(alice) == ["set"]


@pytest.mark.full
def test_commands_cannot_reach_a_directory_that_another_mount_covers(here: Path, alice: Path) -> None:
    other = make_home(here / "other", ALICE)
    with mounted(alice / "set", "-t", "tmpfs", "tmpfs"):
        for line in ("file summary @ --depth 3", "snapshot create @ v1"):
            code, output = run(ALICE, line, alice)
            assert (code, f"hides the files at {alice}/set" in output) == (ExitCode.DENIED, True), output
        assert run(ALICE, f"file clone @ {other}/stolen", alice)[0]
        mount = require_mount(here, "")
        assert "hides" in send_as(ALICE, mount, path=mount.in_volume(other))
        assert "was moved" in send_as(ALICE, mount._replace(junction=mount.narrowed(other).place)), "it lies about its place"
        for line in ("quota list @", "trash restore @ .", "file clone @/set @/copy", "file remove @/copy"):
            ok(ALICE, line, other)


def test_a_rename_does_not_bring_a_hidden_directory_into_a_session(here: Path, alice: Path) -> None:
    other = make_home(here / "other", ALICE)
    with mounted(alice / "set", "-t", "tmpfs", "tmpfs"):
        mount = require_mount(here, "").narrowed(other)
        with contextlib.closing(MountChannel(mount, mount.top)) as channel:
            (other / "set").rename(other / "harmless")
            channel.ask(listing := pb.Request(readdir=pb.ReadDir(ino=channel.root)))
            alice.rename(other / "moved")
            try:
                with pytest.raises(ClientError, match="was moved"):
                    channel.ask(listing)
            finally:
                (other / "moved").rename(alice)
        assert "just been renamed" in send_as(ALICE, mount)


def test_a_read_only_mount_below_the_directory_allows_no_change(alice: Path) -> None:
    with mounted(alice / "set", "--bind", alice / "set"):
        ok(ALICE, "snapshot create @ v0", alice)  # a writable bind mount restricts nothing
        (alice / "set/secret").unlink()
        with mounted(alice / "set", "--bind", "-o", "ro", alice / "set"):
            assert "set/secret" in ok(ALICE, "trash list @", alice)
            for line in ("trash restore @ set/secret", "snapshot restore @ v0"):
                assert "set is mounted read-only" in run(ALICE, line, alice)[1]
    assert os.listdir(alice / "set") == []


@pytest.mark.full
@pytest.mark.parametrize("has_decoy", [False, True])
def test_chroot_does_not_bypass_the_check_for_covering_mounts(here: Path, alice: Path, home: Path, has_decoy: bool) -> None:
    """The decoy is a bind mount in which nothing is covered, but which the user cannot reach."""
    mount = require_mount(here, "")
    for name in ("proc", "closed", "closed/decoy"):
        (home / name).mkdir(0o700)
    home.chmod(0o755)

    def act() -> object:
        os.chdir(mount.mountpoint)
        os.chroot(home)
        return send_as(ALICE, mount._replace(mountpoint=Path()))

    with contextlib.ExitStack() as stack:
        stack.enter_context(mounted(alice / "set", "-t", "tmpfs", "tmpfs"))
        stack.enter_context(mounted(home / "proc", "-t", "proc", "proc"))
        if has_decoy:
            stack.enter_context(mounted(home / "closed/decoy", "--bind", "--make-private", mount.mountpoint))
        assert "cannot verify" in as_user(ROOT, act)


@pytest.mark.full
def test_a_user_command_cannot_reach_files_hidden_by_a_mount_in_its_namespace(here: Path, alice: Path) -> None:
    def act() -> object:
        assert ctypes.CDLL(None).unshare(CLONE_NEWNS) == 0
        subprocess.run(["mount", "--make-rprivate", "/"], check=True)
        with mounted(alice / "set", "-t", "tmpfs", "tmpfs"):
            return send_as(ALICE, require_mount(here, ""))

    assert "hides" in as_user(ROOT, act)


@pytest.mark.full
def test_root_in_a_container_cannot_clone_devices_or_privileged_attributes(alice: Path) -> None:
    def in_container(line: str) -> str:
        words = ["setpriv", "--bounding-set", "-linux_immutable,-sys_admin", sys.executable, "-c", WITHOUT_RECORD]
        env = {"PATH": os.environ["PATH"], "HOME": "/nonexistent"}
        return subprocess.run([*words, *line.split()], cwd=alice, env=env, capture_output=True, text=True, check=False).stderr

    os.mknod(alice / "set/disk", stat.S_IFBLK | 0o666, os.makedev(8, 0))
    os.setxattr(alice / "set/secret", "trusted.x", b"1")
    subprocess.run(["chattr", "+ia", alice / "set/secret"], check=True)
    ok(ROOT, "snapshot create @ v0", alice)
    subprocess.run(["chattr", "-ia", alice / "set/secret"], check=True)
    assert "device node" in in_container("file clone set copy")
    in_container("snapshot restore . v0 set/secret --to restored")
    assert (os.listxattr(alice / "restored"), (alice / "restored").stat().st_uid) == ([], ALICE.uid)
    (alice / "restored").unlink()  # would fail if either flag had been restored
    ok(ROOT, "file clone @/set @/copy", alice)
    assert ((alice / "copy/disk").is_block_device(), os.listxattr(alice / "copy/secret")) == (True, ["trusted.x"])


def channel_opener(path: Path) -> Callable[[], object]:
    return lambda: os.getxattr(path, ChannelCall(os.urandom(16).hex(), "open").encode()).decode()


def test_a_user_cannot_open_a_channel_as_root_through_overlayfs(here: Path, home: Path, tmp_path: Path) -> None:
    with mounted(home, "-t", "overlay", "-o", f"lowerdir={here}:{tmp_path}", "overlay"):
        assert as_user(ALICE, channel_opener(home)) == errno.errorcode[attributes.UNKNOWN_CALLER]


@pytest.mark.parametrize("prefix", ["setpriv --bounding-set -dac_override", "unshare -Ur"])
def test_root_without_full_capabilities_cannot_open_a_channel(here: Path, prefix: str) -> None:
    name = ChannelCall(os.urandom(16).hex(), "open").encode().decode()
    process = subprocess.run([*prefix.split(), "getfattr", "-n", name, here], capture_output=True, text=True, check=False)
    assert os.strerror(attributes.LIMITED_ROOT) in process.stderr


def test_one_user_cannot_take_all_channels(alice: Path) -> None:
    outcomes = as_user(User(4198, 4198), lambda: [outcome(channel_opener(alice)) for _ in range(channels.CHANNELS_MAX)])
    assert outcomes.count("") == channels.USER_CHANNELS_MAX
    ok(ALICE, "quota get @", alice)


@pytest.mark.full
def test_a_user_cannot_keep_a_snapshot_from_being_deleted(cluster: Cluster, here: Path) -> None:
    cluster.keelfs("snapshot", "create", here, "v0")
    mount = require_mount(here, "")
    assert "inside a snapshot" in send_as(ALICE, mount, path=mount.in_volume(here / ".snapshots/v0"))


@pytest.mark.full
def test_a_guessed_snapshot_number_does_not_bypass_an_unlistable_directory(here: Path, alice: Path) -> None:
    ok(ALICE, "snapshot create @ v0", alice)
    mount = require_mount(here, "")
    with contextlib.closing(MountChannel(mount, mount.in_volume(alice))) as channel:
        (snapshot,) = channel.ask(pb.Request(list_snapshots=pb.ListSnapshots(ino=channel.root))).snapshots
    delete = pb.Request(delete_snapshot=pb.DeleteSnapshot(number=snapshot.number))
    assert send_as(BOB, mount, delete) == send_as(ALICE, mount, delete) == [errno.ENOENT]


@pytest.mark.full
def test_a_channel_does_not_bypass_the_kernels_link_and_truncate_checks(here: Path, alice: Path) -> None:
    """The checks are protected_hardlinks, and ETXTBSY for the truncation of a running program."""
    (alice / "link").symlink_to("/etc/shadow")
    for name, mode in (("setuid", 0o4777), ("plain", 0o777)):
        (alice / name).touch()
        (alice / name).chmod(mode)
    mount, inodes = require_mount(here, ""), [(alice / name).lstat().st_ino for name in ("link", "setuid", "plain")]
    links = [pb.Request(link=pb.Link(ino=ino, parent=alice.stat().st_ino, name=b"%d" % ino)) for ino in inodes]
    truncate = pb.Request(setattr=pb.SetAttr(ino=inodes[-1], valid=FATTR_SIZE))
    assert send_as(ALICE, mount, truncate, *links, path=mount.in_volume(alice)) == [errno.EPERM] * 3 + [0]


def test_trash_restore_brings_back_the_files_of_other_users_too(alice: Path) -> None:
    (alice / "set/roots").touch()
    ok(ALICE, "file remove @/set", alice)
    assert "leaves out" not in ok(ALICE, "trash restore @ set", alice)
    assert {path.name: path.stat().st_uid for path in (alice / "set").iterdir()} == {"secret": ALICE.uid, "roots": 0}


@pytest.mark.full
@pytest.mark.parametrize("line", ["trash restore . .", "watch . --history"])
def test_root_in_a_rootless_namespace_is_also_warned_about_skipped_files(alice: Path, line: str) -> None:
    python = ["unshare", "-Ur", sys.executable]
    run_options: dict[str, Any] = {"user": ALICE.uid, "group": ALICE.gid, "cwd": alice, "env": {"PATH": os.environ["PATH"]}}
    if subprocess.run([*python, "-c", "import keelfs"], check=False, **run_options).returncode:
        pytest.skip("a plain user cannot run this installation in a user namespace")
    process = subprocess.run(
        [*python, "-m", "keelfs", *line.split()], capture_output=True, text=True, check=False, **run_options
    )
    assert (process.returncode, "leaves out" in process.stderr) == (0, True), process.stderr


@pytest.mark.full
def test_one_token_cannot_use_up_the_call_limit_of_its_identity(cluster: Cluster, here: Path) -> None:
    def mount_with_token(name: str) -> MountTableEntry:
        (here / name).mkdir()
        url, token = f"{cluster.url}/{here.name}/{name}", cluster.home / f"{name}.token"
        cluster.keelfs("token", "create", url, "--out", token)
        return require_mount(cluster.mount(name, "--token-file", token, url=url), "")

    greedy, other = map(mount_with_token, ("greedy", "other"))
    unfinished = pb.Request(admin_call=pb.AdminCall(method="Changelog.Stat"))
    with contextlib.ExitStack() as stack:
        for _ in range(admin_calls.USER_CALLS_MAX):
            stack.enter_context(contextlib.closing(MountChannel(greedy, greedy.top))).ask(unfinished)
        assert [send_as(ROOT, mount, unfinished) for mount in (greedy, other)] == [[errno.EAGAIN], [0]]


# --- other kinds of mounts ----------------------------------------------------------------------------------------------


@pytest.mark.full
def test_a_users_commands_are_limited_by_the_mounts_token(cluster: Cluster, here: Path, alice: Path) -> None:
    url, token = f"{cluster.url}/{here.name}", cluster.home / "token"
    cluster.keelfs("token", "create", url, "--out", token)
    pod = cluster.mount("pod", "--token-file", token, "--driver", "pyfuse3", "--squash", "root", url=url) / "alice"
    assert "secret" in ok(ALICE, "file summary @/set", pod)
    ok(ALICE, "trash restore @ secret-gone", pod)
    assert "use a VolumeSnapshot" in run(ALICE, "snapshot create @ v1", pod)[1]
    assert run(ALICE, f"quota get @ --user {ALICE.uid}", pod)[0] == ExitCode.DENIED
    assert run(ROOT, "file summary @", pod)[0] == ExitCode.DENIED
    assert "leaves out" in run(ROOT, "watch @ --history", pod.parent)[1]
    cluster.unmount("pod")


@pytest.mark.full
def test_a_group_outside_the_grant_can_deny_access_but_not_allow_it(cluster: Cluster, here: Path) -> None:
    team = make_home(make_home(here / "bob", BOB) / "set/team", User(0, BOB.groups[0]), 0o705)
    url, token = f"{cluster.url}/{here.name}", cluster.home / "groups.token"
    cluster.keelfs("token", "create", url, "--out", token, "--users", BOB.uid, "--groups", BOB.gid)
    bob = cluster.mount("groups", "--token-file", token, url=url) / "bob"
    for mode, expected in ((0o705, ExitCode.DENIED), (0o750, ExitCode.DENIED), (0o755, 0)):
        team.chmod(mode)
        assert [run(BOB, line, bob)[0] for line in ("file summary @/set/team", "file clone @/set @/copy")] == [expected] * 2
    cluster.unmount("groups")


@pytest.mark.full
def test_a_command_reports_that_it_is_waiting_for_the_servers(cluster: Cluster, alice: Path, tmp_path: Path) -> None:
    lines = [
        [sys.executable, "-c", WITHOUT_RECORD, *name.split(), alice]
        for name in ("file summary", "find", "usage", "policy show")
    ]
    cluster.kill("n1")
    with (tmp_path / "said").open("a") as stderr, contextlib.ExitStack() as stack:
        commands = [
            stack.enter_context(subprocess.Popen(words, stderr=stderr, env={"HOME": "/nonexistent"})) for words in lines
        ]
        try:
            wait_for(lambda: (tmp_path / "said").read_text().count("cannot reach the servers") == len(lines), "the messages")
        finally:
            cluster.start_nodes()
    assert {command.returncode for command in commands} == {0}


@pytest.mark.full
def test_the_no_user_commands_option_makes_a_mount_refuse_commands(cluster: Cluster) -> None:
    assert "does not accept commands" in run(ALICE, "file summary @", cluster.mount("closed", "--no-user-commands"))[1]
    cluster.unmount("closed")


@pytest.mark.full
def test_commands_cross_a_junction(cluster: Cluster, alice: Path) -> None:
    cluster.keelfs("format", cluster.url_of("inner"), "--store", f"{cluster.store}.inner")
    cluster.keelfs("volume", "attach", "inner", alice / "data")
    try:
        make_home(alice / "data", ALICE)
        ok(ALICE, "file clone @/data/set @/data/inner-copy", alice)
        assert "inner-copy" in ok(ALICE, "file summary @ --cross-junctions", alice)
        assert "inner-copy" in ok(ALICE, "watch @ --history --cross-junctions", alice)
        ok(ALICE, "snapshot create @ both --cross-junctions", alice)
        assert os.listdir(alice / "data/.snapshots") == ["both"]
        with mounted(alice / "data/set", "-t", "tmpfs", "tmpfs"):
            assert "hides" in run(ALICE, "file summary @/data", alice)[1]
            assert "secret" in ok(ALICE, "file summary @/data/inner-copy", alice)
        assert "junction" in run(ROOT, "file remove @", alice)[1]
        assert (alice / "data/set/secret").exists()
    finally:
        cluster.keelfs("volume", "detach", alice / "data")


@pytest.mark.full
def test_commands_work_at_a_mirror(cluster: Cluster, here: Path, alice: Path) -> None:
    cluster.keelfs("file", "summary", here)  # makes the mount write back its leased changes
    with cluster.mirror("far") as far:
        far.server.start()
        mirrored_home = far.mount("mnt", "--consistency", "strong") / here.name / "alice"
        for line in ("file summary @", "trash restore @ .", "snapshot create @ far", "file clone @/set @/copy"):
            assert run(BOB, line, mirrored_home)[0], line
            ok(ALICE, line, mirrored_home)
    assert (alice / "copy").stat().st_uid == ALICE.uid


@pytest.mark.full
def test_users_see_only_their_own_quotas(cluster: Cluster, alice: Path) -> None:
    for account in (["--default-user"], ["--user", ALICE.uid], ["--group", BOB.groups[0]], ["--group", ALICE.gid]):
        cluster.keelfs("quota", "set", alice, *account, "--bytes", "5GiB")
    newcomer = BOB._replace(uid=4197)
    quotas = json.loads(keelfs_as(newcomer, "quota", "list", cluster.mountpoint, "--json").stdout)
    assert [(quota["kind"], quota["number"]) for quota in quotas] == [("user", newcomer.uid), ("group", BOB.groups[0])]
    assert "5 GiB" in ok(ALICE, f"quota get @ --user {ALICE.uid}", alice)
    assert run(ALICE, f"quota get @ --user {BOB.uid}", alice)[0] == ExitCode.DENIED


@pytest.mark.full
def test_one_command_restores_an_expired_checkpoint(cluster: Cluster, here: Path) -> None:
    for step in "12":
        (here / f"c{step}/sub").mkdir(parents=True)
        for shard in ("a", "sub/b"):
            (here / f"c{step}" / shard).write_text(shard)
    cluster.keelfs("policy", "set", here, "remove name=c* keep=1 unmodified=0s", "--yes")
    wait_for(lambda: cluster.keelfs("policy", "run", here) and os.listdir(here) == ["c2"], "c1 to expire")
    cluster.keelfs("policy", "remove", here, "--yes")
    cluster.keelfs("trash", "restore", here, "c1")
    assert [(here / "c1" / shard).read_text() for shard in ("a", "sub/b")] == ["a", "sub/b"]


def test_a_policy_is_previewed_and_users_see_only_their_expiring_files(cluster: Cluster, here: Path) -> None:
    def policy(*arguments: object) -> Any:
        return json.loads(cluster.keelfs("policy", *arguments, "--json").stdout)

    here.chmod(0o755)
    alice, _ = make_home(here / "alice", ALICE), make_home(here / "bob", BOB)
    for name in ("c1", "c2"):
        (alice / name).write_bytes(b"x")
    rules = ["remove", "unmodified=3d", "remove", "name=c*", "keep=1", "unmodified=0s", "user=root"]
    unconfirmed = cluster.keelfs("policy", "set", here, *rules, check=False)
    assert (unconfirmed.returncode, "alice/c1" in unconfirmed.stdout, policy("show", here)) == (1, True, None)
    assert policy("set", here, *rules, "--yes")["due"][1] == {
        "rule": "remove name=c* keep=1 unmodified=0s user=0",
        "files": 1,
        "bytes": 1,
    }
    assert "unmodified=3d" in ok(ALICE, "policy show @/set/secret", alice)
    expiring = keelfs_as(BOB, "policy", "expiring", str(here), "--json")
    assert "leaves out 1 directory that you may not read" in expiring.stderr
    (bobs_file,) = json.loads(expiring.stdout)
    assert (bobs_file["path"].endswith("/bob/set/secret"), round(bobs_file["in_s"] / 3600)) == (True, 72)
    assert "0 files" in ok(BOB, "policy expiring @ --within 2d", here)

    assert run(BOB, "policy expiring @ --within 6m", here)[0] == ExitCode.USAGE  # "6m" could mean minutes or months
    policy("run", here)  # postpones the leader's own pass by an hour, so that it cannot interfere
    (alice / "c3").write_bytes(b"x")
    exempted = cluster.keelfs("policy", "set", alice, "exempt", "--yes")
    assert "no longer apply here: remove unmodified=3d; remove name=c*" in exempted.stderr
    assert "alice" not in ok(ALICE, "policy expiring @", here)
    assert [os.path.basename(file["path"]) for file in policy("remove", alice, "--dry-run")["files"]] == ["c2"]
    policy("remove", alice, "--yes")
    assert sorted(os.listdir(alice)) == ["c2", "c3", "set"]
    policy("run", here)
    assert sorted(os.listdir(alice)) == ["c3", "set"]
    assert "rule=remove name=c* keep=1" in ok(ALICE, "watch @ --history", alice)
