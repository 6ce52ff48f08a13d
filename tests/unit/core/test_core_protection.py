"""A copy grants no access that its source denied, for any user with any set of groups."""

from __future__ import annotations

import errno
import itertools
import random
import stat

import pytest

from keelfs.core import codec
from keelfs.core import entry as e
from keelfs.core.inode import acl
from keelfs.core.inode.acl import AclEntry
from keelfs.core.inode.protection import Loss, Losses, Permissions, lost_barriers
from keelfs.core.model import Limits
from keelfs.core.result import Result
from tests.kit.core.core_world import World

IDS = (1, 2, 3)
PEOPLE = [(uid, groups) for uid in (*IDS, 4) for size in range(4) for groups in itertools.combinations(IDS, size)]


def random_directory(rng: random.Random) -> Permissions:
    def entries(tag: int, *numbers: int) -> list[AclEntry]:
        return [AclEntry(tag, rng.choice((0, 1, 4, 5, 5, 7)), *numbers)]

    users, groups = ([entries(tag, number)[0] for number in IDS if rng.random() < 0.2] for tag in (acl.USER, acl.GROUP))
    mask = entries(acl.MASK) if users or groups else []
    whole = AclEntry(acl.USER_OBJ, 7), *users, *entries(acl.GROUP_OBJ), *groups, *mask, *entries(acl.OTHER)
    return Permissions(rng.choice(IDS), rng.choice(IDS), stat.S_IFDIR).with_entries(whole)


def rights(directory: Permissions, uid: int, groups: tuple[int, ...]) -> int:
    if uid == directory.uid:
        return 7
    entries = (directory if directory.mode & 0o070 else directory._replace(access=b"")).entries()
    return sum(bit for bit in (1, 2, 4) if acl.permits(entries, bit, uid, directory.gid, groups.__contains__))


def test_a_copy_grants_no_access_that_the_source_denied() -> None:
    rng = random.Random(1)
    for _ in range(400):
        source, old_parent, new_parent = (random_directory(rng) for _ in range(3))
        copy = source.owned_by(rng.choice(IDS), rng.choice(IDS)).copied_by(0, lost_barriers([old_parent], [new_parent], 0))
        for person in PEOPLE:
            if person[0] == copy.uid and rights(new_parent, *person) & 1:
                assert rights(old_parent, *person) & 1, (old_parent, new_parent, copy, person)
            if person[0] not in (source.uid, copy.uid) and rights(new_parent, *person) & 1:
                before = rights(source, *person) if rights(old_parent, *person) & 1 else 0
                assert not rights(copy, *person) & ~before, (source, old_parent, new_parent, copy, person)


def test_a_copy_of_a_group_directory_stays_accessible_to_the_group() -> None:
    team, below = Permissions(0, 7, stat.S_IFDIR | 0o2770), Permissions(1, 7, stat.S_IFDIR | 0o2775)
    assert below.copied_by(0, [team]) == team  # the owner may have left the team
    assert below.copied_by(1, [team]) == below._replace(mode=team.mode)
    assert team.behind([below]) == team
    assert not lost_barriers([team], [team], 1)


def test_reported_losses_survive_in_the_stored_result_for_retries() -> None:
    result = Result(0, Losses().add([Loss.QUOTA], b"a\xff").add([Loss.QUOTA], b"b").encode(), count=3)
    assert codec.decode_result(codec.encode_result(result)) == result
    assert Losses().add_encoded(result.detail, b"top").lines() == [Loss.QUOTA.value.format("top/a\ufffd and 1 more")]


@pytest.mark.parametrize("protection", ["none", "mode", "owner", "default", "quota", "policy", "flags"])
def test_an_implicit_directory_is_not_pruned_if_it_has_its_own_permissions_or_settings(protection: str) -> None:
    world = World()
    root, mark = world.resolve(""), (b"user.s3", b"implicit")
    cred = e.Cred(7, 0, skip_checks=True) if protection == "owner" else e.ROOT
    mode = 0o750 if protection == "mode" else 0o755
    ino = world.inode_of(e.MkDir(parent=root, name=b"d", mode=mode, umask=0, cred=cred)).ino
    world.do(e.SetXattr(ino, *mark, 0, e.ROOT))
    changes = {
        "default": e.SetXattr(ino, acl.DEFAULT, acl.encode(Permissions(0, 0, 0o750).entries()), 0, e.ROOT),
        "quota": e.SetQuota(world.volume, e.QUOTA_DIRECTORY, ino, Limits(1 << 20)),
        "policy": e.SetPolicy(ino, "exempt"),
        "flags": e.SetFlags(ino, 0x40, e.ROOT),
    }
    if protection in changes:
        assert not world.serve(changes[protection]).errno
    assert world.do(e.RmDir(root, b"d", e.ROOT, *mark)).errno == (0 if protection == "none" else errno.EPERM)
