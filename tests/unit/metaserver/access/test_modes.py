"""Every operation of the client port under every role and mode, on a real server (invariants A1, A3)."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

from keelfs.client.session.terms import Terms
from keelfs.core.access.grant import Mode, Role
from keelfs.metaserver.access.guard import RULES
from keelfs.protocol import wire
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.granted import Site, secured
from tests.kit.servers.samples import MISSING, mkdir, other_requests, requests_about, sample, state, write
from tests.kit.servers.stream_peer import Peer, ino_of
from tests.unit.metaserver.access.intruder import KINDS, Intruder, intrude

ALL_REQUESTS = requests_about(MISSING, MISSING, 0) | other_requests(MISSING)
APPENDS = {
    *(
        "reserve quota",
        "open to append",
        "create",
        "create an existing name",
        "mkdir",
        "mknod",
        "symlink",
        "O_TMPFILE",
        "touch",
    ),
    *("link from there", "link to there", "clone a file from there", "clone a tree from there", "clone to there"),
    *("append", "write at the end", "allocate numbers", "get URLs to upload", "report the store's owner"),
    *("check a copy", "settle", "judge marks", "offer a mark"),
}
OVERWRITES = {
    *("open to overwrite", "overwrite", "commit a hole", "unlink", "rmdir", "rename from there", "rename to there", "exchange"),
    *("chmod", "truncate", "chattr", "set an xattr", "remove an xattr", "punch a hole", "compact", "repack"),
    *("copy_file_range from there", "copy_file_range to there", "take deletes", "finish deletes"),
    *("create a snapshot", "schedule snapshots", "delete a snapshot", "hold a snapshot", "run"),
    "create a finished file",
}
REFUSED = {Mode.READ_ONLY: APPENDS | OVERWRITES, Mode.APPEND_ONLY: OVERWRITES, Mode.READ_WRITE: set()}


def test_the_access_rules_and_samples_cover_every_operation() -> None:
    assert RULES.keys() == set(KINDS.values()) == {KINDS[message.DESCRIPTOR.name] for message in ALL_REQUESTS.values()}
    assert ALL_REQUESTS.keys() >= APPENDS | OVERWRITES


async def outcomes(site: Site, admin: Peer, client: Intruder, home: int) -> dict[str, tuple[int, bool]]:
    """Send each request against an unchanged sample tree. Return, by label, its errno and whether it changed the state."""
    by_label, changed = {}, True
    for label in ALL_REQUESTS:
        if changed:
            target, own = [await sample(admin, b"%d" % admin.seq, home) for _ in range(2)]
            number = (await client.ask(pb.AllocateIds(kind=2, count=1))).first_id
            requests, before = requests_about(target, own, number) | other_requests(target), state(site)
        answer = await client.ask(requests[label])
        changed = state(site) != before
        by_label[label] = answer.errno, changed
    return by_label


@pytest.mark.full
async def test_each_grant_mode_refuses_exactly_its_forbidden_operations_without_side_effects(tmp_path: Path) -> None:
    async with secured(tmp_path) as site:
        await site.admin.make_volume(trash_days=1)  # so nothing is reaped in the background
        admin = await site.admin.peer()
        home = await mkdir(admin, b"home")
        async with intrude(site, "admin") as client:
            admin_outcomes = await outcomes(site, admin, client, home)
        assert not {errno.EROFS, errno.EPERM, errno.EOPNOTSUPP} & {code for code, _ in admin_outcomes.values()}
        for mode in Mode:
            await site.grant(mode.value, path=b"home", mode=mode, snapshots=True)
            refusals = (errno.EROFS,) if mode is Mode.READ_ONLY else (errno.EPERM, errno.EOPNOTSUPP)
            async with intrude(site, mode.value, subdir=b"home") as client:
                mode_outcomes = await outcomes(site, admin, client, home)
            for label, outcome in mode_outcomes.items():
                expected = [(code, False) for code in refusals] if label in REFUSED[mode] else [admin_outcomes[label]]
                assert outcome in expected, (mode, label)


@pytest.mark.full
@pytest.mark.parametrize("role", [None, Role.OPERATOR, Role.MIRROR])
async def test_roles_without_mount_rights_cannot_open_a_session(tmp_path: Path, role: Role | None) -> None:
    async with secured(tmp_path) as site:
        await site.admin.make_volume()
        if role is not None:
            await site.grant("eve", role)
        before = state(site)
        async with intrude(site, "eve") as client:
            assert (await client.ended()).code == pb.End.PERMISSION_DENIED
        assert state(site) == before


async def test_two_append_only_writes_at_the_same_offset_cannot_overwrite_each_other(tmp_path: Path) -> None:
    async with secured(tmp_path) as site:
        await site.admin.make_volume()
        client = await site.mounted("eve", mode=Mode.APPEND_ONLY)
        file = ino_of(await client.create(b"f"))
        number = (await client.change(allocate_ids=pb.AllocateIds(kind=2, count=2))).first_id
        replies = await client.ask(
            [pb.Request(seq=10 + index, commit_slices=write(file, number + index, b"abc")) for index in range(2)]
        )
        assert [reply.errno for reply in replies] == [0, errno.EPERM]


@pytest.mark.full
@pytest.mark.parametrize("uid", [0, 1000])
async def test_a_mount_maps_users_as_the_server_does(tmp_path: Path, uid: int) -> None:
    """If they differed, a change under a lease could get a different result at the server, which would fence the session."""
    async with secured(tmp_path) as site:
        await site.admin.make_volume()
        client = await site.mounted("eve", users=(uid,), groups=(100, 101), squash=True, snapshots=True)
        target = await sample(client, b"own", await mkdir(await site.admin.peer(), b"home"))
        guard = site.server.leader_state.sessions.get(client.attached.session).stream.guard
        terms = Terms.parse(client.attached.grant_json)
        for message in (
            *requests_about(target, target, 1).values(),
            *(pb.SetAttr(ino=target.file, valid=n) for n in range(4096)),
        ):
            if (kind := KINDS[message.DESCRIPTOR.name]) in wire.CHANGES:
                at_mount, at_server = pb.Request(**{kind: message}), pb.Request(**{kind: message})
                for single in at_mount.run.steps or [at_mount]:  # a mount maps each change before it joins a run
                    terms.map_user(single, change=True)
                guard.check(at_server, kind)
                assert at_mount == at_server


async def test_permissions_are_checked_unless_the_request_skips_them(tmp_path: Path) -> None:
    async with secured(tmp_path) as site:
        await site.admin.make_volume()
        admin = await site.admin.peer()
        private = ino_of(await admin.change(mkdir=pb.MkDir(parent=admin.root, name=b"private", mode=0o700)))
        create = pb.Create(parent=private, name=b"f", mode=0o644, cred=pb.Cred(uid=1001, gid=1001))
        assert (await admin.change(create=create)).errno == errno.EACCES
        assert (await admin.read(lookup=pb.Lookup(parent=private, name=b"f", cred=create.cred))).errno == errno.EACCES
        create.cred.skip_checks = True
        assert not (await admin.change(create=create)).errno


@pytest.mark.parametrize(("cred", "uid"), [(pb.Cred(), 7), (pb.Cred(skip_checks=True), 0), (None, 0)])
def test_squashing_applies_only_to_reads_whose_permissions_are_checked(cred: pb.Cred | None, uid: int) -> None:
    request = pb.Request(lookup=pb.Lookup(cred=cred))
    Terms(users=(7,), groups=(8,), squash=True).map_user(request, change=False)
    assert request.lookup.cred.uid == uid
