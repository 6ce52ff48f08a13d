"""Which tenants may change policies, and what they learn of others'."""

from __future__ import annotations

from keelfs.core.access.grant import Mode
from keelfs.metaserver.admin import policy_admin
from keelfs.protos import meta_pb2 as pb
from tests.kit.servers.granted import secured
from tests.kit.servers.stream_peer import ino_of
from tests.unit.metaserver.admin_calls import is_denied, line

WEAKER = {"no-quotas": {"quotas": False}, "user": {"users": (7,), "groups": (7,)}, "reader": {"mode": Mode.READ_ONLY}}


async def test_a_tenant_gains_nothing_by_a_policy(tmp_path, monkeypatch):
    async with secured(tmp_path) as site:
        await site.admin.make_volume(trash_days=1)
        peer = await site.admin.peer()
        for name in (b"own", b"other"):
            top = ino_of(await peer.change(mkdir=pb.MkDir(parent=peer.root, name=name, mode=0o777)))
            ino_of(await peer.change(mkdir=pb.MkDir(parent=top, name=b"d", mode=0o777)))

        async def ask(who, method, path, **fields):
            async with line(site.client(who)) as call:
                return await call(f"Admin.{method}", volume="vol", path=path, **fields)

        async def may_set(who, path, policy="exempt"):
            return not is_denied(await ask(who, "SetPolicy", path, policy=policy))

        for name, terms in (WEAKER | {"full": {}}).items():
            await site.grant(name, **{"path": b"own", "quotas": True} | terms)
            assert await may_set(name, b"own/d") == (name == "full")
            assert is_denied(await ask(name, "RunPolicies", b"own/d")) == (name != "full")
        assert not any([await may_set("full", path) for path in (b"", b"own", b"other/d", b"own/../other/d")])

        assert await may_set("admin", b"", "remove unused=1d")
        assert not await may_set("full", b"own/d")
        await ask("admin", "RunPolicies", b"")
        (above,) = (await ask("full", "ListPolicies", b"own", nearest=True)).policies
        assert (above.path, bool(above.last_pass.ended_ns), above.last_pass.has_counts) == (b"/", True, False)
        assert await may_set("admin", b"own")
        assert await may_set("full", b"own/d")

        monkeypatch.setattr(policy_admin, "PAGE", 1)
        first = await ask("full", "ListPolicies", b"own")
        last = await ask("full", "ListPolicies", b"own", after=first.after)
        assert ([one.path for one in (*first.policies, *last.policies)], last.after) == ([b"/own", b"/own/d"], 0)
        monkeypatch.setattr(policy_admin, "POLICIES_MAX", 3)
        assert "at most 3" in (await ask("admin", "SetPolicy", b"other", policy="exempt")).text
        assert "another directory" in (await ask("admin", "SetPolicy", b"own", ino=top)).text
