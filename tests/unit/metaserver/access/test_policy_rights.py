"""Which tenants may change policies, and what they can learn about the policies of other tenants."""

from __future__ import annotations

import pytest

from keelfs.core.access.grant import Mode
from keelfs.metaserver.admin import policy_admin, policy_preview
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.granted import secured
from tests.kit.servers.stream_peer import ino_of
from tests.unit.metaserver.admin_calls import admin_connection, is_denied, outcome_of

WEAKER = {"no-quotas": {"quotas": False}, "user": {"users": (7,), "groups": (7,)}, "reader": {"mode": Mode.READ_ONLY}}


@pytest.mark.full
async def test_policies_give_a_tenant_no_rights_beyond_its_grant(tmp_path, monkeypatch):
    async with secured(tmp_path) as site:
        await site.admin.make_volume(trash_days=1)
        peer = await site.admin.peer()
        for name in (b"own", b"other"):
            top = ino_of(await peer.change(mkdir=pb.MkDir(parent=peer.root, name=name, mode=0o777)))
            ino_of(await peer.change(mkdir=pb.MkDir(parent=top, name=b"d", mode=0o777)))

        async def ask(identity, method, path, **fields):
            async with admin_connection(site.client(identity)) as call:
                return await call(f"Admin.{method}", volume="vol", path=path, **fields)

        async def may_set(identity, path, policy="exempt"):
            return not is_denied(await ask(identity, "SetPolicy", path, policy=policy))

        for name, terms in (WEAKER | {"full": {}}).items():
            await site.grant(name, **{"path": b"own", "quotas": True} | terms)
            assert await may_set(name, b"own/d") == (name == "full")
            assert is_denied(await ask(name, "RunPolicies", b"own/d")) == (name != "full")
        assert not any([await may_set("full", path) for path in (b"", b"own", b"other/d", b"own/../other/d")])

        assert await may_set("admin", b"", "remove unused=1d")
        assert not await may_set("full", b"own/d")
        await ask("admin", "RunPolicies", b"")
        (inherited,) = (await ask("full", "ListPolicies", b"own", nearest=True)).policies
        assert (inherited.path, bool(inherited.last_pass.ended_ns), inherited.last_pass.has_counts) == (b"/", True, False)
        assert await may_set("admin", b"own")
        assert await may_set("full", b"own/d")

        monkeypatch.setattr(policy_admin, "PAGE", 1)
        first = await ask("full", "ListPolicies", b"own")
        last = await ask("full", "ListPolicies", b"own", after=first.after)
        assert ([policy.path for policy in (*first.policies, *last.policies)], last.after) == ([b"/own", b"/own/d"], 0)
        monkeypatch.setattr(policy_admin, "POLICIES_MAX", 3)
        assert "at most 3" in (await ask("admin", "SetPolicy", b"other", policy="exempt")).text
        assert "another directory" in (await ask("admin", "SetPolicy", b"own", ino=top)).text


async def test_a_policy_preview_counts_unreadable_directories_without_entering_them(tmp_path, monkeypatch):
    monkeypatch.setattr(policy_preview, "_PAGE_ENTRIES", 1)
    async with secured(tmp_path) as site:
        await site.admin.make_volume(trash_days=1)
        await site.grant("user", **WEAKER["user"])
        peer = await site.admin.peer()
        hidden = [ino_of(await peer.change(mkdir=pb.MkDir(parent=peer.root, name=name, mode=0o711))) for name in (b"a", b"b")]
        async with admin_connection(site.admin) as admin, admin_connection(site.client("user")) as user:
            for path in (b"", b"b"):
                await admin.ok("Admin.SetPolicy", volume="vol", path=path, policy="remove unused=1d")
            before = await outcome_of(user.start("Admin.PreviewPolicy", volume="vol", within_s=10**6))
            for directory in hidden:
                ino_of(await peer.create(b"secret", directory))
            assert await outcome_of(user.start("Admin.PreviewPolicy", volume="vol", within_s=10**6)) == before
            assert before[-1].unreadable == 2


async def test_a_tenant_cannot_use_up_the_policies_of_a_volume(tmp_path, monkeypatch):
    monkeypatch.setattr(policy_admin, "POLICIES_MAX", 4)
    async with secured(tmp_path) as site:
        await site.admin.make_volume()
        peer = await site.admin.peer()
        for tenant, expected in (("greedy", 2), ("late", 1)):
            top = ino_of(await peer.change(mkdir=pb.MkDir(parent=peer.root, name=tenant.encode(), mode=0o777)))
            await site.grant(tenant, path=tenant.encode(), quotas=True)
            async with admin_connection(site.client(tenant)) as call:
                for name in "abcd":
                    ino_of(await peer.change(mkdir=pb.MkDir(parent=top, name=name.encode(), mode=0o777)))
                    await call("Admin.SetPolicy", volume="vol", path=f"{tenant}/{name}".encode(), policy="exempt")
                assert len((await call.ok("Admin.ListPolicies", volume="vol", path=tenant.encode())).policies) == expected
