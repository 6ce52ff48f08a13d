"""Creating, linking, renaming and removing: the limits, permissions and result fields that the golden cases do not show."""

from __future__ import annotations

import errno
import stat

import pytest

from keelfs.core import entry as e
from keelfs.core import invariants, reads
from keelfs.core.entry import ROOT
from keelfs.core.model import LEASED_LEVELS, Ino
from keelfs.core.ops import rename
from tests.unit.core.core_script import Script, after

TRASH = '{"trash_days":1}'
PLACE = "/.trash/1970-01-01-00/0"


def trashed(script: Script, path: str) -> str:
    """Remove a tree, and return its path in the trash."""
    result = script.world.do(e.RemoveTree(*script.place(path), False, ROOT))
    return f"{PLACE}/{result.arrivals[-1][1].decode()}"


def test_every_kind_of_inode_can_take_an_allocated_number() -> None:
    world = Script().world
    first = world.do(e.AllocateIds(e.INODE_IDS, 4)).first
    ops = (
        e.MkDir(world.root, b"d", 0o755, 0, ROOT, first),
        e.MkNod(world.root, b"p", stat.S_IFIFO, 0, 0, ROOT, first + 1),
        e.SymLink(world.root, b"s", b"d", ROOT, first + 2),
        e.TmpFile(world.root, 0o600, 0, ROOT, first + 3),
    )
    assert [world.inode_of(op).ino for op in ops] == [op.ino for op in ops]


def test_only_devices_keep_a_device_number() -> None:
    script = after("mknod /c chr 0600 259; mknod /b blk 0600 260; mknod /p fifo 0600 261")
    assert [script.inode(path).rdev for path in ("/c", "/b", "/p")] == [259, 260, 0]


def test_a_symlink_target_with_a_nul_byte_is_refused() -> None:
    assert Script().run(r"symlink a\0b /s") == "EINVAL"


def test_the_service_cannot_link_rename_or_copy_between_volumes() -> None:
    script = after("create /f 0644")
    world, file = script.world, script.ino("/f")
    other = world.serve(e.CreateVolume("other", "{}", 0, 0, 0o777)).inode
    assert other is not None
    other_file = world.serve(e.Create(other.ino, b"far", 0o644, 0, True, ROOT)).inode
    assert other_file is not None
    assert world.serve(e.Link(file, other.ino, b"f", ROOT)).errno == errno.EXDEV
    assert world.serve(e.Rename(world.root, b"f", other.ino, b"f", 0, ROOT)).errno == errno.EXDEV
    assert world.serve(e.CopyRange(file, 0, other_file.ino, 0, 1)).errno == errno.EXDEV


def test_a_file_in_the_trash_cannot_be_hard_linked() -> None:
    script = after("create /f 0644; mkdir /d 0755; create /d/f 0644", TRASH)
    assert script.run(f"link {trashed(script, '/f')} /g") == "ENOENT"
    assert script.run(f"link {trashed(script, '/d')}/f /g") == "ENOENT"


def test_a_file_that_outlasts_its_trash_cannot_be_hard_linked() -> None:
    """An expired hour is swept after the trash that was switched off has gone. A link broke invariant I48 then."""
    script = after("create /f 0644", TRASH)
    world, ino = script.world, script.world.resolve(trashed(script, "/f"))
    world.do(e.SetVolume(world.volume, '{"trash_days":0}'))
    world.waited_ns += 2 * 86_400 * 10**9
    for _ in ("the hour", "the trash"):
        world.do(e.Sweep(world.volume, 1, (), 1 << 62))
    assert script.run("stat /.trash") == "ENOENT"
    assert world.do(e.Link(ino, world.root, b"g", ROOT)).detail.endswith("was removed; restore it from the trash")
    assert invariants.check(world.txn) == []


@pytest.mark.parametrize("name", [".", ".."])
def test_dot_and_dotdot_cannot_be_renamed(name: str) -> None:
    script = after("mkdir /d 0755")
    assert script.run(f"rename /d/{name} /d/x*256") == "EBUSY"
    assert script.run(f"rename /d/{name} /. noreplace") == "EBUSY"


def test_a_rename_onto_the_same_file_returns_each_directory_once() -> None:
    script = after("mkdir /d 0755; create /f 0644; link /f /g; link /f /d/f")
    for new, parent2 in (("/g", None), ("/d/f", script.inode("/d"))):
        result = script.world.do(e.Rename(*script.place("/f"), *script.place(new), 0, ROOT))
        assert result == e.Result(inode=script.inode("/f"), parent=script.inode("/"), parent2=parent2)


@pytest.mark.full
@pytest.mark.parametrize(
    ("move", "refused"),
    [
        ("/free/d /full/new", True),
        ("/free/d /full/f exchange", True),
        ("/full/f /free/d exchange", True),
        ("/free/d /full/d", False),
        ("/free/d /full/d exchange", False),
        ("/full/d /free/d exchange", False),
        ("/full/f /free/f exchange", False),
        ("/free/f /full/new", False),
        ("/full/f /free/f", False),
        ("/full/d /full/new", False),
        ("/full/f /full/d exchange", False),
    ],
)
def test_rename_cannot_add_a_subdirectory_beyond_the_link_limit(
    move: str, refused: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = after(
        "mkdir /full 0755; mkdir /full/d 0755; mkdir /full/e 0755; create /full/f 0644;"
        "mkdir /free 0755; mkdir /free/d 0755; create /free/f 0644"
    )
    monkeypatch.setattr(rename, "LINK_MAX", 4)
    assert script.run(f"rename {move}").split()[0] == ("EMLINK" if refused else "ok")


def test_an_exchange_needs_write_permission_for_a_directory_that_changes_its_parent() -> None:
    script = after("umask 0; mkdir /a 0777; mkdir /a/mine 0777; mkdir /theirs 0755; as 7:7")
    assert script.run("rename /a/mine /theirs exchange") == "EACCES"
    assert script.run("rename /a/mine /theirs").startswith("ok"), "a replaced directory does not move"


def test_an_access_acl_lets_a_user_rename_and_remove() -> None:
    acl = "u::rwx,u:7:rwx,g::---,m::rwx,o::---"
    after(
        "mkdir /a 0700; mkdir /b 0700; mkdir /a/d 0700; mkdir /b/d 0700;"
        f"setfacl /a {acl}; setfacl /b {acl}; setfacl /a/d {acl}; as 7:7; rename /a/d /b/d; rmdir /b/d"
    )


def test_a_rename_is_charged_only_for_the_net_change_in_usage() -> None:
    script = after("mkdir /q 0755; create /q/f 0644; create /f 0644; create /big 0644")
    for path, size in (("/q/f", 8192), ("/f", 8192), ("/big", 12288)):
        script.world.inode_of(e.Fallocate(script.ino(path), 0, 0, size))
    script.run("quota /q bytes=8192")
    for move in ("/big /q/f", "/big /q/f exchange", "/q/f /big exchange"):
        assert script.run(f"rename {move}") == "EDQUOT"
    for move in ("/f /q/f exchange", "/q/f /f exchange", "/f /q/f", "/q/f /big"):
        assert script.run(f"rename {move}").startswith("ok")


def test_files_with_several_names_can_be_exchanged_between_directories() -> None:
    script = after(
        "mkdir /d 0755; create /f 0644; link /f /f2; create /d/g 0644; link /d/g /d/g2; rename /f /d/g exchange; rename /f2 /f"
    )
    assert (script.run("paths /f"), script.run("paths /d/g2")) == ("/f /d/g", "/d/g2")


def test_a_rename_reserves_depth_for_subdirectories_created_under_a_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    script = after("mkdir /a 0755; mkdir /b 0755; mkdir /leaf 0755; mkdir /tree 0755; mkdir /tree/d 0755; mkdir /a/x 0755")
    monkeypatch.setattr(rename, "DEPTH_MAX", LEASED_LEVELS + 2)
    assert script.run("rename /tree /a/tree") == "ENAMETOOLONG"
    assert script.run("rename /a/x /tree exchange") == "ENAMETOOLONG"
    monkeypatch.setattr(rename, "DEPTH_MAX", LEASED_LEVELS + 3)
    assert script.run("rename /tree /a/tree").startswith("ok")
    monkeypatch.setattr(rename, "DEPTH_MAX", 2)
    assert script.run("rename /a/tree /b/tree").startswith("ok"), "it gets no deeper"
    assert script.run("rename /leaf /a/leaf").startswith("ok"), "it has no subdirectory that a mount could hold"
    assert script.run("rename /a/leaf /a/x/leaf") == "ENAMETOOLONG"


def test_restoring_a_tree_from_the_trash_respects_the_depth_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    script = after("mkdir /a 0755; mkdir /tree 0755; mkdir /tree/d 0755", TRASH)
    path = trashed(script, "/tree")
    monkeypatch.setattr(rename, "DEPTH_MAX", 2)
    assert script.run(f"rename {path} /a/tree") == "ENAMETOOLONG"
    assert script.run(f"rename {path} /tree").startswith("ok")


def test_only_the_service_moves_names_into_a_tree_in_the_trash() -> None:
    script = after("mkdir /d 0755; create /d/old 0644; create /f 0644; create /g 0644", TRASH)
    path = trashed(script, "/d")
    assert script.run(f"rename {path}/old /new whiteout") == "ENOENT"
    for old, new in (("/f", "new"), ("/g", "old")):
        op = e.Rename(*script.place(old), *script.place(f"{path}/{new}"), 0, ROOT)
        assert script.world.do(op).errno == errno.ENOENT
        assert script.world.serve(op).errno == 0


def test_every_removal_reports_its_entry_in_the_trash() -> None:
    script = after("mkdir /d 0755; create /d/a 0644; create /a 0644; create /b 0644; create /c 0644; create /e 0644", TRASH)
    root, folder = script.world.root, script.ino("/d")
    for op, name in (
        (e.Unlink(root, b"e", ROOT), b"e"),
        (e.Rename(root, b"c", root, b"b", 0, ROOT), b"b"),
        (e.Rename(root, b"b", folder, b"a", 0, ROOT), b"a"),
        (e.RemoveTree(root, b"d", False, ROOT), b"d"),
    ):
        place, label = script.world.do(op).arrivals[-1]
        assert (place, label.rpartition(b"-")[2]) == (script.inode(PLACE), name)


def test_restoring_over_a_file_moves_that_file_to_the_trash() -> None:
    script = after("create /f 0644; create /g 0644", TRASH)
    path, replaced = trashed(script, "/f"), script.ino("/g")
    assert "!!" not in script.run(f"rename {path} /g")
    assert [entry.dentry.ino for entry in reads.readdir(script.world.txn, script.ino(PLACE), 0, 9).entries] == [replaced]


def test_remove_tree_on_a_hard_linked_file_removes_only_that_name() -> None:
    script = after("create /f 0644; link /f /g; rmr /f", TRASH)
    assert (script.inode("/g").nlink, script.run("trash")) == (1, "empty")


def test_root_may_permanently_remove_the_tree_of_another_user() -> None:
    script = after("as 7:7; mkdir /d 0755; as 1:1")
    assert script.run("rmr /d for-good") == "EPERM"
    script.run("as root")
    assert script.run("rmr /d for-good").startswith("ok")


def split(script: Script, path: str) -> e.Result:
    result = script.world.serve(e.RemoveTree(*script.place(path), False, ROOT, split=True))
    assert invariants.check(script.world.txn) == []
    return result


def test_splitting_a_trashed_tree_creates_a_separate_trash_entry() -> None:
    script = after("mkdir /d 0755; mkdir /d/sub 0755; create /d/f 0644", TRASH)
    path = trashed(script, "/d")
    for name in ("sub", "f"):
        ino = script.ino(f"{path}/{name}")
        label = f"{script.ino(path)}-{ino}-{name}"
        assert split(script, f"{path}/{name}") == e.Result(
            inode=script.inode(f"{PLACE}/{label}"), parent=script.inode(path), arrivals=((script.inode(PLACE), label.encode()),)
        )
    assert script.run(f"ls {path}") == "eof"


def test_splitting_a_trash_entry_is_refused_for_live_files_whole_entries_and_hard_links() -> None:
    script = after("mkdir /d 0755; create /d/f 0644; link /d/f /g; create /live 0644")
    assert split(script, "/live").errno == errno.ENOENT
    script.run("keep 1")
    path = trashed(script, "/d")
    assert [split(script, candidate).errno for candidate in ("/live", path, f"{path}/f")] == [errno.ENOENT] * 3


def test_splitting_a_trashed_tree_over_budget_deletes_a_file_but_refuses_a_directory() -> None:
    script = after("umask 0; mkdir /d 0777; as 7:7; mkdir /d/sub 0755; create /d/sub/f 0644; create /d/f 0644", TRASH)
    files: list[Ino] = [script.ino("/d/f"), script.ino("/d/sub/f")]
    for ino in files:
        script.world.inode_of(e.Fallocate(ino, 0, 0, 1 << 20))
    script.run("quota u7 bytes=4096 trash_bytes=4096")
    path = trashed(script, "/d")
    assert split(script, f"{path}/sub").errno == errno.EDQUOT
    assert split(script, f"{path}/f").errno == 0
    assert list(reads.orphans(script.world.txn)) == files[:1]
