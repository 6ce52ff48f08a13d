"""Every role tries every call of the admin port on a real server. The expectations do not use the server's table."""

from __future__ import annotations

import errno
import json
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from keelfs.client.attr import Attr
from keelfs.core.access.grant import Mode, Role
from keelfs.core.entry import Result
from keelfs.core.inode.inode_flags import TENANT
from keelfs.metaserver.admin import call_rules, gate
from keelfs.protos import meta_pb2
from keelfs.protos.admin_pb2 import Overhead, Quota, StatusReply
from tests.kit.servers.granted import secured
from tests.kit.waiting import until
from tests.unit.metaserver.admin_calls import METHODS, SERVICES, Failure, admin_connection, is_denied, outcome_of

VOL = {"volume": "vol"}
OWN = VOL | {"path": b"d"}
FAR = {"cluster": "far", "admins": "127.0.0.1:1"}

#: For each call: who may make it besides admin, and a request. "reader" is a mirror whose grant is read-only.
EXPECTED = {
    "Admin.CreateVolume": ("", {"name": "new", "settings_json": '{"store": "file:///nowhere"}'}),
    "Admin.ListVolumes": ("operator mirror reader", {}),
    "Admin.GetVolume": ("operator mirror reader", {"name": "vol"}),
    "Admin.DestroyVolume": ("", {"name": "new", "force": True}),
    "Admin.SetVolume": ("operator", {"name": "vol", "settings_json": '{"backup_count": 3}'}),
    "Admin.ListTrash": ("", VOL),
    "Admin.RecentTrash": ("", VOL),
    "Admin.Restore": ("", VOL),
    "Admin.RestoreRemoved": ("", VOL),
    "Admin.ReadSnapshots": ("mount", OWN),
    "Admin.ChangeSnapshots": ("mount", OWN),
    "Admin.RestoreSnapshot": ("", VOL),
    "Admin.Status": ("operator", {}),
    "Admin.RecallFiles": ("mount", OWN),
    "Admin.InodeInfo": ("mirror reader mount", OWN),
    "Admin.SetQuota": ("mount", {"account": OWN, "inodes": 5}),
    "Admin.SetPolicy": ("mount", OWN | {"policy": "exempt"}),
    "Admin.RunPolicies": ("mount", OWN),
    "Admin.ListPolicies": ("mount", OWN),
    "Admin.PreviewPolicy": ("mount", OWN),
    "Admin.GetQuota": ("mount", OWN),
    "Admin.ListQuotas": ("mount", VOL),
    "Admin.Scan": ("mount", OWN),
    "Admin.Summary": ("mount", OWN),
    "Admin.ListJunctions": ("mount", OWN),
    "Admin.SetJunction": ("", VOL),
    "Admin.RemoveTree": ("mount", OWN),
    "Admin.Checkpoint": ("operator", {}),
    "Admin.NoteStall": ("", {}),
    "Admin.SlicesInUse": ("", {}),
    "Admin.AddGrant": ("", {"grant_json": '{"name": "eve", "role": "admin"}'}),
    "Admin.ListGrants": ("", {}),
    "Admin.OwnGrants": ("operator mirror reader mount", {}),
    "Admin.MissingCopies": ("mount", {}),
    "Admin.ReleaseBallast": ("", {}),
    "Admin.RevokeToken": ("mount", {}),
    "Admin.RevokeGrant": ("", {"name": "eve"}),
    "Admin.ListGroups": ("operator mirror reader", {}),
    "Admin.SetGroup": ("", {"number": 99}),
    "Admin.ReadCatalog": ("", {"group": 2}),
    "Admin.SetPlace": ("", {"name": "vol", "group": 2}),
    "Admin.MoveVolume": ("", VOL),
    "Admin.AbortMove": ("", VOL),
    "Admin.GetMove": ("", VOL),
    "Admin.MoveStep": ("", {"group": 2}),
    "Admin.Dump": ("", VOL),
    "Admin.ListDumps": ("", VOL),
    "Admin.ReleaseDump": ("", VOL),
    "Admin.EvictSession": ("operator", VOL),
    "Admin.DismissLostChanges": ("", VOL),
    "Admin.FlushBackups": ("operator", {}),
    "Admin.RunBackup": ("operator", VOL),
    "Admin.SetBackups": ("", {}),
    "Admin.GetBackups": ("", {}),
    "Admin.DeleteBackup": ("", {"uuid": "a", "name": "none"}),
    "Admin.JudgeMarks": ("", VOL),
    "Admin.KeptData": ("", VOL),
    "Admin.ReleaseDeletions": ("", VOL),
    "Admin.KeptForBackups": ("", VOL),
    "Admin.NoteRehearsal": ("", {}),
    "Admin.BeginLoad": ("", {"name": "loaded"}),
    "Admin.LoadNodes": ("", {"volume_id": 1}),
    "Admin.FinishLoad": ("", {"volume_id": 1}),
    "Admin.Members": ("operator mirror reader", {}),
    "Admin.AddMember": ("", {"name": "n2"}),
    "Admin.PromoteMember": ("", {"name": "n2"}),
    "Admin.RemoveMember": ("", {"name": "n2"}),
    "Admin.KeepLeadership": ("", {}),
    "Admin.TransferLeadership": ("", {}),
    "Admin.Introduce": ("", {}),
    "Admin.Finalize": ("", {}),
    "Admin.MarkDigest": ("operator", {}),
    "Admin.Digest": ("operator", {"index": 1, "timeout_ms": 1}),
    "Admin.SaveImage": ("mirror reader", {}),
    "Admin.Repair": ("", {}),
    "Activity.Overview": ("operator", {}),
    "Activity.Mounts": ("operator", {}),
    "Activity.History": ("operator", VOL),
    "Activity.Timeline": ("operator", {}),
    "Activity.NearlyFull": ("operator", {}),
    "Changelog.Follow": ("mirror reader", {}),
    "Changelog.Watch": ("mount", VOL),
    "Changelog.Sync": ("mount", VOL),
    "Changelog.Stat": ("operator mirror reader mount", {}),
    "Mirror.Status": ("operator mirror reader", {}),
    "Mirror.Promote": ("", {"force": True}),
    "Mirror.Proceed": ("", {}),
    "Mirror.HandOver": ("", {}),
    "Mirror.SetStore": ("", {}),
    "Mirror.Arrived": ("", {}),
    "Mirror.Digests": ("", {}),
    "Mirror.Copied": ("", {}),
    "Mirror.Surveyed": ("", {}),
    "Mirror.FindFiles": ("", {}),
    "Mirror.Follow": ("mirror", {"cluster": "far", "source": "127.0.0.1:1"}),
    "Mirror.List": ("operator", {}),
    "Mirror.Report": ("mirror reader", FAR),
    "Mirror.Forget": ("mirror", {"cluster": "far"}),
    "Mirror.Standing": ("mirror reader", {}),
    "Mirror.Replace": ("mirror", {"owner": FAR | {"epoch": 1}}),
    **{method: ("mount", VOL) for method in METHODS if method.startswith("Meta.")},
    "Health.Check": ("operator mirror reader mount", {}),
    "Health.List": ("", {}),
    "Health.Watch": ("operator mirror reader mount", {}),
    "ServerReflection.ServerReflectionInfo": ("operator mirror reader mount", {"list_services": ""}),
}
#: gRPC's health library does not implement this method, so it has no rule: even an administrator is denied.
WITHOUT_RULE = "Health.List"
CALLERS = ("none", "expired", "elsewhere", "operator", "reader", "mirror", "mount", "admin")


@pytest.fixture
async def site(tmp_path):
    async with secured(tmp_path) as new_site:
        await new_site.admin.make_volume()
        peer = await new_site.admin.peer()
        assert not (await peer.change(mkdir=meta_pb2.MkDir(parent=peer.root, name=b"d", mode=0o755))).errno
        await new_site.grant("operator", Role.OPERATOR)
        await new_site.grant("mirror", Role.MIRROR)
        await new_site.grant("mount", quotas=True)
        yield new_site


async def test_every_admin_port_method_has_an_access_rule_and_a_test_case(site):
    assert EXPECTED.keys() == METHODS.keys() == call_rules.RULES.keys() | {WITHOUT_RULE}
    async with admin_connection(site.admin) as call:
        services = (await call.ok("ServerReflection.ServerReflectionInfo", list_services="")).list_services_response.service
    assert {service.name for service in services} == {service.full_name for service in SERVICES}


@pytest.mark.full
@pytest.mark.parametrize("caller", CALLERS)
async def test_each_role_may_make_only_its_calls_and_denied_calls_change_nothing(site, caller):
    await site.grant("reader", Role.MIRROR, mode=Mode.READ_ONLY)
    await site.grant("expired", Role.ADMIN, expires_s=1)
    await site.grant("elsewhere", Role.ADMIN, networks=("10.0.0.0/8",))
    requests = {method: fields for method, (_, fields) in EXPECTED.items()}
    requests["Mirror.Replace"] = requests["Mirror.Replace"] | {"cluster": site.server.cluster_id}
    allowed = [method for method, (roles, _) in EXPECTED.items() if caller in ("admin", *roles.split())]
    allowed = [method for method in allowed if method != WITHOUT_RULE]
    refused = METHODS.keys() - allowed
    store = site.server.store
    async with admin_connection(site.client(caller)) as call, admin_connection(site.admin) as admin:
        before = store.index_applied, store.digest
        for method in refused:
            assert is_denied(await call(method, **requests[method])), method
        assert (store.index_applied, store.digest) == before
        assert (await admin.ok("Admin.Status")).refusals[caller] == len(refused)
        for method in allowed:
            outcome = await call(method, **requests[method])
            assert not isinstance(outcome, Failure) or outcome.reason not in ("", "denied"), (method, outcome)
        assert len((await call.ok("Admin.ListGrants", name=caller)).grants_json) == (caller != "none")


async def test_an_operator_sees_no_file_names_and_changes_only_the_backup_schedule(site, monkeypatch):
    monkeypatch.setattr(site.server.leader_state.limit_survey, "exceeded", lambda: [Quota(volume="vol", path=b"/d")])
    survey = SimpleNamespace(overheads=[Overhead(volume="vol", directory=5, path=b"/secret")])
    monkeypatch.setattr(site.server.leader_state, "overhead_survey", survey)
    site.server.leader_state.activity.set_aside.append(("host", "d/secret", "/mnt/d/secret.set-aside-0"))
    async with admin_connection(site.client("operator")) as call, admin_connection(site.admin) as admin:
        assert (await admin.ok("Admin.Status")).set_aside[0].path == "d/secret"
        (hidden,) = (await call.ok("Admin.Status")).set_aside
        assert hidden.client == "host"
        assert "secret" not in str(hidden)
        for method in ("Admin.Status", "Activity.Overview"):
            assert ['"/secret"' in str(await admin.ok(method)), "secret" in str(await call.ok(method))] == [True, False]
        assert (await admin.ok("Admin.Status")).soft_exceeded[0].path == "/d"
        assert not (await call.ok("Admin.Status")).soft_exceeded[0].path
        assert is_denied(await call("Admin.ListGrants", name="mount"))
        for changes in ({"backup_count": 1, "store": "file:///mine"}, {"slices_min": 1}, []):
            assert is_denied(await call("Admin.SetVolume", name="vol", settings_json=json.dumps(changes)))


async def test_only_who_can_sign_a_token_marks_its_directory_and_learns_of_a_failure(site, monkeypatch):
    async with admin_connection(site.client("mirror")) as mirror, admin_connection(site.client("mount")) as mount:
        with monkeypatch.context() as patch:
            patch.setattr(type(site.server.leader_state.writes), "call", AsyncMock(return_value=Result(errno.EROFS, "fenced")))
            assert isinstance(await mount("Admin.InodeInfo", **OWN, for_token=True), Failure)
        for call, flags in ((mirror, 0), (mount, TENANT)):
            await call.ok("Admin.InodeInfo", **OWN, for_token=True)
            assert Attr((await call.ok("Admin.InodeInfo", **OWN)).attr).inode_flags == flags


def test_an_operator_sees_no_file_names_in_the_result_of_a_rehearsal():
    reply = StatusReply(backup={"rehearsal_error": "of /secret", "rehearsal_warning": "cannot read imported/secret"})
    call_rules.RULES["Admin.Status"].hide(reply)
    assert "secret" not in str(reply)


async def test_revoking_a_grant_closes_its_stream_with_a_denial(site, monkeypatch):
    monkeypatch.setattr(gate, "REVIEW_S", 0.01)
    monkeypatch.setattr(gate, "GRACE_S", 60)
    async with admin_connection(site.client("mirror")) as call:
        stream = call.start("Changelog.Follow")
        await stream.read()
        await site.revoke("mirror")
        assert is_denied(await outcome_of(stream))


async def test_an_idle_stream_closes_when_its_grant_is_revoked(site, monkeypatch):
    monkeypatch.setattr(gate, "REVIEW_S", 0.01)
    monkeypatch.setattr(gate, "GRACE_S", 60)
    async with admin_connection(site.client("operator")) as call:
        stream = call.start("Health.Watch")
        await stream.read()
        await site.revoke("operator")
        assert is_denied(await outcome_of(stream))
        assert isinstance(await call("Admin.Status"), Failure)


@pytest.mark.full
async def test_concurrent_calls_are_limited_per_identity(site):
    async with admin_connection(site.client("mount")) as call, admin_connection(site.client("operator")) as other:
        streams = [call.start("Health.Watch") for _ in range(gate.CALLS_PER_NAME_MAX)]
        for stream in streams:
            await stream.read()
        assert (await call("Changelog.Stat")).reason == "too-many-calls"
        await other.ok("Changelog.Stat")
        streams[0].cancel()

        async def has_capacity():
            return not isinstance(await call("Changelog.Stat"), Failure)

        await until(has_capacity)


async def test_an_identitys_call_counter_is_removed_when_its_last_call_finishes(site):
    async with admin_connection(site.client("mount")) as call:
        await call.ok("Changelog.Stat")
    await until(lambda: not site.server.ports._gate._running)


async def test_a_node_catches_up_on_grants_before_it_denies_a_call(site, monkeypatch):
    async def catch_up():
        await site.grant("late", Role.OPERATOR)

    async def no_majority():
        raise TimeoutError

    async with admin_connection(site.client("late")) as call, admin_connection(site.client("none")) as stranger:
        for barrier in (catch_up, no_majority):
            monkeypatch.setattr(site.server.resources.replicator, "read_barrier", barrier)
            await call.ok("Admin.Status")
        assert (await stranger("Admin.Status")).reason == "grants-unknown"
