"""The health verdict names the quotas that are full, and stays ok."""

from __future__ import annotations

import asyncio

from keelfs.admin.node import cluster_view
from keelfs.admin.node.health import judge
from keelfs.core.space.accounts import DEFAULT_ID
from keelfs.metaserver.activity import claims
from keelfs.metaserver.background import limit_survey
from keelfs.protos import admin_pb2, meta_pb2
from keelfs.rpc.admin_client import admin
from tests.kit.servers.stream_peer import ino_of, serving
from tests.unit.metaserver.test_quota_admin import mkdir, quota_account, write


async def full_quotas(harness) -> list[str]:
    verdict = judge(await asyncio.to_thread(cluster_view.query_group, [harness.admin], admin))
    assert "quota-full" not in [problem.kind for problem in verdict.problems]
    return [str(warning) for warning in verdict.warnings if warning.kind == "quota-full"]


async def test_every_kind_of_full_quota_is_named(tmp_path):
    async with serving(tmp_path) as harness, harness.admin_stub() as stub:
        peer = await harness.peer()
        await harness.server.leader_state.limit_survey.run_once()
        limits = {b"bytes": {"bytes": 5000}, b"inodes": {"inodes": 1}, b"claim": {"bytes": 4096}, b"roomy": {"bytes": 8192}}
        limits |= {b"soft": {"soft_bytes": 1, "grace_s": 0}, b"in grace": {"soft_bytes": 1, "grace_s": 1000}}
        for name, limit in limits.items():
            folder = await mkdir(peer, name)
            await write(peer, b"f", 4096, folder)
            await stub.SetQuota(admin_pb2.SetQuotaRequest(account=quota_account(number=folder), **limit))
            for mark, value in ((claims.MARK, b"pvc-1"), (claims.CLAIM_NAME, b"team/data")) * (name == b"claim"):
                root = meta_pb2.Cred(skip_checks=True)
                ino_of(await peer.change(setxattr=meta_pb2.SetXattr(ino=folder, name=mark, value=value, cred=root)))
        await peer.change(mkdir=meta_pb2.MkDir(parent=peer.root, name=b"u", cred=meta_pb2.Cred(uid=7, gid=8, skip_checks=True)))
        group = quota_account(kind=admin_pb2.QUOTA_KIND_GROUP, number=8)
        await stub.SetQuota(admin_pb2.SetQuotaRequest(account=group, inodes=1))
        default = quota_account(kind=admin_pb2.QUOTA_KIND_USER, number=DEFAULT_ID)
        await stub.SetQuota(admin_pb2.SetQuotaRequest(account=default, inodes=1))
        await peer.change(mkdir=meta_pb2.MkDir(parent=peer.root, name=b"v", cred=meta_pb2.Cred(uid=9, gid=9, skip_checks=True)))
        await stub.SetVolume(admin_pb2.SetVolumeRequest(name="vol", settings_json='{"capacity_bytes": 8192}'))
        texts = await full_quotas(harness)
        for expected in (
            "volume vol is full: it uses 24",
            "directory '/bytes' in volume vol is full",
            "directory '/inodes' in volume vol is full: it uses 1 of 1 inodes",
            "a soft limit whose grace period is over",
            "expand it with `kubectl -n team edit pvc data`",
            "group 8 in volume vol is full",
            "user 9 in volume vol is full: it uses 1 of 1 inodes, a default quota",
        ):
            assert sum(expected in text for text in texts) == 1, (expected, texts)
        assert not [text for text in texts if "roomy" in text or "in grace" in text or str(DEFAULT_ID) in text]


async def test_further_full_quotas_are_counted_and_many_accounts_are_left_to_the_survey(tmp_path, monkeypatch):
    monkeypatch.setattr(limit_survey, "FULL_NAMED_MAX", 2)
    monkeypatch.setattr(limit_survey, "LIVE_ACCOUNTS_MAX", 3)
    async with serving(tmp_path) as harness, harness.admin_stub() as stub:
        peer, survey = await harness.peer(), harness.server.leader_state.limit_survey
        for count in (5, 1):
            for number in range(count):
                folder = await mkdir(peer, b"%d-%d" % (count, number))
                await stub.SetQuota(admin_pb2.SetQuotaRequest(account=quota_account(number=folder), bytes=1))
            if count == 5:
                await survey.run_once()
            assert (await full_quotas(harness))[2:] == ["3 more quotas are full; see them with `keelfs quota list`"]
        await survey.run_once()
        assert (await full_quotas(harness))[2].startswith("4 more")
