"""The Activity service of real servers in this process."""

from __future__ import annotations

import asyncio
import errno
import math

import pytest

from bench.sessions.reports import latency
from keelfs import __version__
from keelfs.admin.node import certificate_use
from keelfs.admin.node.group_activity import overview_of
from keelfs.core.access.grant import Role
from keelfs.core.model import SessionRecord
from keelfs.metaserver.activity import claims, history
from keelfs.metaserver.activity.mount_reports import MountGauges, TallySummary
from keelfs.metaserver.admin import activity_service, hints
from keelfs.metaserver.background import limit_survey
from keelfs.metaserver.lease import table
from keelfs.metaserver.serving import leader_activity, session_streams
from keelfs.metaserver.serving.leader_activity import ProcessLoad
from keelfs.metaserver.session.sessions import LiveSession
from keelfs.protos import meta_pb2
from keelfs.raft.log import atomic_file
from tests.kit.servers.granted import secured
from tests.kit.servers.mirrored import sites
from tests.kit.servers.scraping import scrape
from tests.kit.servers.stream_peer import serving
from tests.kit.waiting import let_pass_async, until
from tests.unit.metaserver.admin_calls import admin_connection
from tests.unit.metaserver.working import mkdir, report, write


@pytest.fixture(autouse=True)
def lasting_window(monkeypatch):
    """Lengthen the window and lift the report rate limit, so that results do not depend on the machine's speed."""
    monkeypatch.setattr(leader_activity, "_SLOTS", 100)
    monkeypatch.setattr(leader_activity, "REPORT_GAP_S", 0)
    monkeypatch.setattr(leader_activity, "REPORTS_PER_S", math.inf)
    monkeypatch.setattr("keelfs.metaserver.activity.sampler.RUN", 1000)


def counts(rates, reply):
    return {rate.operation: round(rate.per_s * reply.window_ms / 1000) for rate in rates}


def hints_with_cause(reply, *causes):
    return [hint for hint in reply.hints if hint.cause in causes]


async def test_the_overview_reports_rates_and_latencies_per_volume(tmp_path):
    async with serving(tmp_path) as harness, admin_connection(harness) as call:
        await harness.make_volume("other")
        peer, stranger = await harness.peer(), await harness.peer(volume="other")
        for name in (b"a", b"b", b"c"):
            await peer.create(name)
        operations = {"read": latency(90, 0.002), "create": latency(10, 0.2), "lock": latency(5, 30)}
        await report(peer, operations=operations, store={"get": latency(4, 0.02)}, read_bytes=500, store_errors={"get": 2})
        await report(stranger, operations={"read": latency(50, 9)})
        overview = await call.ok("Activity.Overview", volume="vol")
        assert list(counts(overview.at_mounts, overview).items()) == [("", 100), ("read", 90), ("create", 10), ("lock", 5)]
        assert counts(overview.at_leader, overview) == {"": 4, "create": 3, "confirm": 1}
        assert counts(overview.at_store, overview) == {"": 4, "get": 4}
        assert overview.at_mounts[0].mean_s == pytest.approx(0.0218)
        assert 0.001 < overview.at_mounts[0].p50_s < 0.0025 < 0.1 < overview.at_mounts[0].p99_s < 0.25
        assert (overview.sessions, overview.read_bytes_per_s / overview.store_errors_per_s) == (1, pytest.approx(250))
        everything = await call.ok("Activity.Overview")
        assert (everything.sessions, counts(everything.at_mounts, everything)["read"]) == (2, 140)
        assert (await call("Activity.Overview", volume="none")).reason == "no-volume"


async def test_monitoring_recalls_no_lease_and_lease_waits_count_as_latency(tmp_path, monkeypatch):
    monkeypatch.setattr(table, "SLOW_RECALL_S", 0.05)
    monkeypatch.setattr(table, "LEASE_S", 600)
    monkeypatch.setattr(session_streams, "LEASE_S", 600)
    async with serving(tmp_path) as harness, admin_connection(harness) as call:
        await harness.server.leader_state.limit_survey.run_once()
        holder, other = await harness.peer(acknowledges=True, leases=True), await harness.peer()
        leased = await mkdir(holder, b"d")
        await call.ok("Activity.Overview")
        await call.ok("Activity.History", volume="vol")
        assert (await call.ok("Activity.Mounts", session=holder.attached.session)).mounts[0].directories_leased == 1
        assert (await scrape(harness.server))("keelfs_leased_directories") == 1
        assert not holder.notes
        lookup_task = asyncio.create_task(other.lookup(b"d"))
        await holder.until(lambda: holder.notes)
        await let_pass_async(0.06, "the recall is slow")
        await holder.send(meta_pb2.ClientFrame(returned=[leased]))
        await lookup_task
        assert next(rate for rate in (await call.ok("Activity.Overview")).at_leader if rate.operation == "lookup").mean_s > 0.05
        assert harness.server.leader_state.sessions.get(holder.attached.session).slow_recall[1] > 0.05
        assert (await scrape(harness.server))("keelfs_lease_recalls_total") == 1


async def test_mounts_are_sorted_searched_and_paged(tmp_path):
    async with serving(tmp_path) as harness, admin_connection(harness) as call:
        fast, slow, hanging, _ = [await harness.peer(client=name) for name in ("fast", "slow", "hanging", "mute")]
        await report(fast, host="b", operations={"read": latency(900, 0.001)}, cache_hits={"disk": 9}, written_bytes=9)
        await report(slow, host="C", operations={"read": latency(9, 0.5)}, cache_misses={"disk": 1}, read_bytes=9)
        await report(hanging, host="a", longest_wait_ms=20_000, errors=1)

        async def names(**fields):
            return [mount.client for mount in (await call.ok("Activity.Mounts", **fields)).mounts]

        assert await names() == ["hanging", "slow", "fast", "mute"]
        first_by_sort = {
            "operations": "fast",
            "read": "slow",
            "written": "fast",
            "errors": "hanging",
            "hits": "slow",
            "host": "hanging",
        }
        assert {sort: (await names(sort=sort))[0] for sort in first_by_sort} == first_by_sort
        for sort in first_by_sort:  # pages from several Raft groups are merged by these ranks
            ranks = [(rank.number, rank.text) for rank in (await call.ok("Activity.Mounts", sort=sort)).ranks]
            assert (len(ranks), sorted(ranks)) == (4, ranks)
            assert ranks[0] < ranks[-1]
        assert await names(offset=1, limit=2) == ["slow", "fast"]
        assert await names(search="c:") == ["slow"]
        assert (await call("Activity.Mounts", sort="size")).reason == "bad-sort"
        last_page = await call.ok("Activity.Mounts", offset=3)
        assert (last_page.total, last_page.mounts[0].reports, last_page.mounts[0].HasField("cache_hit_ratio")) == (
            4,
            False,
            False,
        )
        (mount,) = (await call.ok("Activity.Mounts", session=slow.attached.session)).mounts
        assert (mount.host, mount.all.mean_s, mount.operations[0].operation, mount.cache_hit_ratio) == ("C", 0.5, "read", 0)
        (mount,) = (await call.ok("Activity.Mounts", limit=1)).mounts
        assert [hint.cause for hint in mount.hints] == ["io-errors", "request-stuck"]


@pytest.mark.full
async def test_the_overview_hides_directory_names_from_an_operator(tmp_path, monkeypatch):
    monkeypatch.setattr(hints, "CONTENDED_PER_S", 0)
    async with secured(tmp_path) as site:
        await site.admin.make_volume(capacity_inodes=18)
        await site.grant("operator", Role.OPERATOR)
        peers = [await site.admin.peer() for _ in range(4)]
        run = await mkdir(peers[0], b"secret-run", await mkdir(peers[0], b"data"))
        shared = await mkdir(peers[0], b"secret-locks")
        for number, peer in enumerate(peers):
            await write(peer, await mkdir(peer, b"shard%d" % number, run), 1 << 20)
            for _ in range(3):
                await peer.create(b"%d" % number, shared)
                await peer.create(b"lock", shared)
        async with admin_connection(site.admin) as admin, admin_connection(site.client("operator")) as operator:
            await admin.ok("Admin.SetQuota", account={"volume": "vol", "number": shared}, inodes=5)
            await site.server.leader_state.limit_survey.run_once()
            overview, redacted = await admin.ok("Activity.Overview"), await operator.ok("Activity.Overview")
            await peers[0].change(rename=meta_pb2.Rename(parent=peers[0].root, name=b"data", parent2=peers[0].root, name2=b"x"))
            assert (await admin.ok("Activity.Overview")).growing[0].path == b"/x/secret-run"
    assert (overview.hot[0].path, overview.hot[0].mounts, overview.hot[0].volume) == (b"/secret-locks", 4, "vol")
    assert (overview.growing[0].path, overview.growing[0].bytes) == (b"/data/secret-run", 4 << 20)
    assert overview.growing[0].bytes_per_s * overview.window_ms / 1000 == pytest.approx(4 << 20, rel=0.01)
    causes = ("volume-nearly-full", "quota-nearly-full", "contended-directory")
    assert [hint.text for hint in hints_with_cause(overview, *causes)[:3]] == [
        "The volume vol is 94% full.",
        "The directory /secret-locks in volume vol uses 100% of its quota.",
        "The directory /secret-locks in volume vol is changed by 4 mounts.",
    ]
    assert (
        hints_with_cause(redacted, *causes)[2].text
        == f"The directory with inode {shared} in volume vol is changed by 4 mounts."
    )
    assert (redacted.hot[0].ino, redacted.growing[0].ino) == (shared, run)
    assert b"secret" not in redacted.SerializeToString()


async def test_operators_see_a_full_persistent_volume_with_advice_to_resize_it(tmp_path, monkeypatch):
    monkeypatch.setattr(limit_survey, "REPORTED_MAX", 2)
    async with secured(tmp_path) as site:
        await site.admin.make_volume(capacity_inodes=26)
        await site.grant("operator", Role.OPERATOR)
        peer = await site.admin.peer()
        claim, plain, emptier = [await mkdir(peer, name) for name in (b"secret-claim", b"secret-plain", b"emptier")]
        inner = await mkdir(peer, b"inner", claim)
        for ino, mark in ((claim, b"pvc-1"), (inner, b"copied"), (plain, b"`rm -r`")):
            await peer.change(setxattr=meta_pb2.SetXattr(ino=ino, name=claims.MARK, value=mark))
        for number in range(9):
            await peer.create(b"%d" % number, inner)
            await peer.create(b"%d" % number, emptier)
        await write(peer, plain, 1 << 20)
        async with admin_connection(site.admin) as admin, admin_connection(site.client("operator")) as operator:
            for ino, limit in ((emptier, {"inodes": 10}), (claim, {"inodes": 10}), (plain, {"bytes": 1_100_000})):
                await admin.ok("Admin.SetQuota", account={"volume": "vol", "number": ino}, **limit)
            await site.server.leader_state.limit_survey.run_once()
            overview, redacted = await operator.ok("Activity.Overview"), await operator.ok("Activity.NearlyFull")
            await admin.ok("Admin.SetQuota", account={"volume": "vol", "number": claim}, inodes=100)
            after_raise = await admin.ok("Activity.NearlyFull")
    hint, other = hints_with_cause(overview, "quota-nearly-full")
    assert (hint.text, hint.persistent_volume, hint.is_full) == ("The PersistentVolume pvc-1 is 100% full.", "pvc-1", True)
    assert (other.text, other.is_full) == (f"The directory with inode {plain} in volume vol uses 95% of its quota.", False)
    assert "storage request" in hint.advice
    assert {directory.ino: directory.persistent_volume for directory in overview.hot}.items() >= {
        inner: "pvc-1",
        plain: "",
    }.items()
    reported_limits = [(quota.path, quota.persistent_volume, quota.bytes_max or quota.inodes_max) for quota in redacted.limits]
    assert reported_limits == [(b"/", "", 26), (b"", "pvc-1", 10), (b"", "", 1_100_000)]
    assert [quota.path for quota in after_raise.limits] == [b"/", b"/secret-plain"]


@pytest.mark.parametrize(("name", "is_valid"), [("team/data", True), ("team/data; rm -r", False)])
async def test_activity_reports_name_the_kubernetes_claim_of_hints_mounts_and_directories(tmp_path, name, is_valid):
    async with serving(tmp_path) as harness, admin_connection(harness) as call:
        await harness.make_volume("k8s")
        top = await harness.peer(volume="k8s")
        claim = await mkdir(top, b"claim")
        for key, value in ((claims.MARK, b"pvc-1"), (claims.CLAIM_NAME, name.encode())):
            await top.change(setxattr=meta_pb2.SetXattr(ino=claim, name=key, value=value))
        await (await harness.peer(volume="k8s", subdir=b"claim")).create(b"file", claim)
        await call.ok("Admin.SetQuota", account={"volume": "k8s", "number": claim}, inodes=1)
        await harness.server.leader_state.limit_survey.run_once()
        overview, search_reply = await call.ok("Activity.Overview"), await call.ok("Activity.Mounts", search="of claim team/")
    (hint,) = hints_with_cause(overview, "quota-nearly-full")
    assert hint.text == f"The {'claim team/data' if is_valid else 'PersistentVolume pvc-1'} is 100% full."
    assert ("`kubectl -n team edit pvc data`" in hint.advice) == is_valid
    assert (
        [mount.claim for mount in search_reply.mounts]
        == [directory.claim for directory in overview.hot if directory.claim]
        == [name] * is_valid
    )


async def test_hints_name_every_nearly_full_quota_until_it_is_raised(tmp_path, monkeypatch):
    async with serving(tmp_path) as harness, admin_connection(harness) as call:
        await harness.make_volume("many")
        peer, paths = await harness.peer(volume="many"), [b"/d%d" % number for number in range(activity_service.LISTED_MAX + 2)]
        for path in paths:
            await peer.create(b"file", ino := await mkdir(peer, path[1:]))
            await call.ok("Admin.SetQuota", account={"volume": "many", "number": ino}, inodes=1)
        await harness.server.leader_state.limit_survey.run_once()
        overview = await call.ok("Activity.Overview")
        for reply in (overview, overview_of({1: overview})):
            assert {hint.path for hint in hints_with_cause(reply, "quota-nearly-full")} == set(paths)
        await call.ok("Admin.SetQuota", account={"volume": "many", "raw_path": paths[0]}, inodes=2)
        assert {hint.path for hint in hints_with_cause(await call.ok("Activity.Overview"), "quota-nearly-full")} == set(
            paths[1:]
        )
        monkeypatch.setattr(activity_service, "FULL_NAMED_MAX", 2)
        *named, rest = hints_with_cause(await call.ok("Activity.Overview"), "quota-nearly-full")
        assert (len(named), rest.text) == (2, "The last survey found 20 more quotas nearly full.")


async def test_a_removed_directory_is_no_longer_reported_as_nearly_full(tmp_path):
    async with serving(tmp_path) as harness, admin_connection(harness) as call:
        await harness.make_volume("kept", trash_days=1)
        peer, survey = await harness.peer(volume="kept"), harness.server.leader_state.limit_survey
        await peer.create(b"file", full := await mkdir(peer, b"full"))
        await call.ok("Admin.SetQuota", account={"volume": "kept", "number": full}, inodes=1)
        await survey.run_once()
        assert hints_with_cause(await call.ok("Activity.Overview"), "quota-nearly-full")
        await call.ok("Admin.RemoveTree", volume="kept", path=b"/full")
        await survey.run_once()
        assert not hints_with_cause(await call.ok("Activity.Overview"), "quota-nearly-full")
        assert not (await call.ok("Activity.NearlyFull")).limits


@pytest.mark.full
async def test_the_timeline_is_bounded_and_has_no_latency_without_operations(tmp_path, monkeypatch):
    monkeypatch.setattr(leader_activity, "PERIOD_S", 0)  # each period ends immediately
    async with serving(tmp_path) as harness, admin_connection(harness) as call:

        async def is_full():
            return len((await call.ok("Activity.Timeline")).periods) == 181

        await until(is_full)
        monkeypatch.setattr(leader_activity, "PERIOD_S", 3600)
        operations = {"read": latency(90, 0.002), "lock": latency(5, 30)}
        await report(await harness.peer(), operations=operations, read_bytes=900, errors=4, store_errors={"get": 5})
        *before, now = (await call.ok("Activity.Timeline")).periods
    assert (len(before), before[0].HasField("p99_s"), now.age_s) == (180, False, 0)
    assert before[0].age_s > before[-1].age_s > 0
    assert 0.001 < now.p99_s < 0.003
    assert [10 * now.operations_per_s, 100 * now.errors_per_s] == pytest.approx([now.read_bytes_per_s] * 2)


async def test_idle_directories_age_out_of_the_activity_window(tmp_path, monkeypatch):
    monkeypatch.setattr(leader_activity, "_SLOTS", 4)
    monkeypatch.setattr("keelfs.metaserver.activity.directories.FOLLOWED_PER_VOLUME_MAX", 2)
    async with serving(tmp_path) as harness:
        peer, sampled = await harness.peer(), harness.server.leader_state.activity.directories
        # There is room to track the second directory only after the first has aged out.
        for name in (b"first", b"second"):
            directory = await mkdir(peer, name)
            await write(peer, await mkdir(peer, b"below", directory), 4096)
            assert [growth.ino for growth in await sampled.growing(0)] == [directory]
            for _ in range(4):
                await sampled.advance_slot()
            assert (await sampled.hot(0), await sampled.growing(0)) == ([], [])


async def test_a_client_cannot_mark_a_directory_of_another_volume_as_hot(tmp_path):
    async with serving(tmp_path) as harness, admin_connection(harness) as call:
        other = await harness.make_volume("other")
        assert (await (await harness.peer()).create(b"f", other.root)).errno
        assert not (await call.ok("Activity.Overview")).hot


async def test_mounts_with_the_same_problem_share_one_hint(tmp_path):
    async with serving(tmp_path) as harness, admin_connection(harness) as call:
        for number in range(1, 6):
            await report(await harness.peer(), host=f"h{number}", mountpoint="/mnt", longest_store_wait_ms=3000 * number)
        (hint,) = hints_with_cause(await call.ok("Activity.Overview"), "store-slow")
        assert (
            hint.text
            == "The mount h5:/mnt waits for its object store: requests take 15.0 s. The same is true of 4 other mounts."
        )


HEALTHY = TallySummary(20, 9000, 9, 900, 0.9, 400, 8, cpu_s=5)
SYMPTOMS = {
    "store-errors": {"recent": HEALTHY._replace(store_errors=1)},
    "io-errors": {"recent": HEALTHY._replace(errors=1)},
    "store-slow": {"recent": HEALTHY._replace(store_s=200)},
    "metadata-slow": {"recent": HEALTHY._replace(meta_s=90)},
    "mount-blocks": {"blocking_s": 2},
    "mount-silent": {"now_s": 110},
    "request-stuck": {"moment": MountGauges(longest_wait_ms=11_000)},
    "recall-slow": {"now_s": 20},
    "mount-cpu-bound": {"recent": HEALTHY._replace(cpu_s=19)},
    "cache-disk-out": {"moment": MountGauges(cache_disks_out=1)},
    "cache-disk-full": {"moment": MountGauges(cache_disks_full=1)},
    "cache-disk-damaged": {"moment": MountGauges(cache_disks_damaged=1)},
    "mount-lacks-key": {"moment": MountGauges(lacks_key=True)},
    "cache-member-failing": {"moment": MountGauges(failing_members="h:1")},
    "other-version": {"moment": MountGauges(version="{0.1}")},
    "log-disk-slow": {"load": ProcessLoad(20, 5, 100, 10)},
    "leader-cpu-bound": {"load": ProcessLoad(20, 19, 100, 0.1)},
    "sessions-nearly-full": {"sessions": 95},
    "statistics-off": {"statistics": False},
    "": {"recent": HEALTHY._replace(store_s=200, operations_s=0.1)},  # slow uploads that no program waits for
}


@pytest.mark.parametrize("cause", [*(rule.cause for rule in (*hints.MOUNT_RULES, *hints.LEADER_RULES)), ""])
def test_each_hint_rule_fires_only_for_its_own_symptom(cause):
    session = LiveSession(SessionRecord(1, 1, 1, b"", "client", 0, 0), 100.0, awaited=False)
    session.slow_recall = (10.0, 3.0)
    mount = hints.MountView(session, MountGauges(version=__version__), HEALTHY, 101.0, __version__, 60.0)
    leader = hints.Leader(ProcessLoad(20, 5, 100, 0.1), 10, 100, statistics=True)
    mount, leader = (
        subject._replace(**{k: v for k, v in SYMPTOMS[cause].items() if k in subject._fields}) for subject in (mount, leader)
    )
    all_hints = [*hints.about_mounts(hints.findings(mount), str), *hints.about_leader(leader)]
    assert [hint.cause for hint in all_hints] == [cause] * bool(cause)
    assert not cause or cause in hints.CAUSES


async def test_mount_reports_are_rate_limited_except_the_final_one(tmp_path, monkeypatch):
    monkeypatch.setattr(leader_activity, "REPORT_GAP_S", 600)
    monkeypatch.setattr(leader_activity, "WINDOW_S", 600)
    async with serving(tmp_path) as harness:
        peer = await harness.peer()
        for size in (1, 2, 3):
            await report(peer, read_bytes=size)
        assert (await scrape(harness.server))("keelfs_mounts_read_bytes_total") == 1
        await report(peer, read_bytes=4, detach=True)
        assert (await scrape(harness.server))("keelfs_mounts_read_bytes_total") == 4


async def test_a_mirror_keeps_the_reports_of_its_mounts(tmp_path):
    async with (
        sites(tmp_path, "copy") as (source, copy),
        admin_connection(source) as at_source,
        admin_connection(copy) as at_copy,
    ):
        peer = await copy.peer()
        await report(peer, host="far", read_bytes=7)
        await mkdir(peer, b"d")
        assert [(mount.host, mount.reports) for mount in (await at_copy.ok("Activity.Mounts")).mounts] == [("far", True)]
        assert [(mount.host, mount.reports) for mount in (await at_source.ok("Activity.Mounts")).mounts] == [("", False)]
        assert [(await scrape(site.server))("keelfs_mounts_read_bytes_total") for site in (source, copy)] == [0, 7]
        overview = await at_copy.ok("Activity.Overview")
        assert (counts(overview.at_leader, overview)["mkdir"], overview.hot[0].path) == (1, b"/")


async def test_a_brief_status_counts_sessions_and_lists_only_the_expiring_ones(tmp_path, monkeypatch):
    async with secured(tmp_path) as site, admin_connection(site.admin) as call:
        await site.admin.make_volume()
        for _ in range(2):
            await site.admin.peer()
        brief, whole = await call.ok("Admin.Status", brief=True), await call.ok("Admin.Status")
        assert (len(brief.sessions), len(whole.sessions), dict(brief.sessions_by_ca)) == (0, 2, {whole.ca: 2})
        assert certificate_use.of_nodes([brief]) == certificate_use.of_nodes([whole])
        monkeypatch.setattr("keelfs.tls.certificate_expiry.is_near", lambda *_: True)
        assert len((await call.ok("Admin.Status", brief=True)).sessions) == 2


async def test_nothing_is_counted_when_statistics_are_off(tmp_path):
    async with serving(tmp_path, statistics=False) as harness, admin_connection(harness) as call:
        peer = await harness.peer()
        await mkdir(peer, b"d")
        await report(peer, read_bytes=7)
        overview = await call.ok("Activity.Overview")
        assert (overview.at_leader, overview.hot, overview.read_bytes_per_s) == ([], [], 0)
        assert hints_with_cause(overview, "statistics-off")
        assert (await scrape(harness.server))("keelfs_mounts_read_bytes_total") is None
    assert not (tmp_path / history.FILE_NAME).exists()


async def test_the_usage_history_survives_a_restart_corruption_and_a_full_disk(tmp_path, monkeypatch):
    async with serving(tmp_path) as harness, admin_connection(harness) as call:
        await harness.make_volume("other", capacity_inodes=11)
        for volume in ("vol", "other"):
            (first,) = {sample.inodes for sample in (await call.ok("Activity.History", volume=volume)).samples}
        apart_ns = harness.server.resources.time.steady_ns() + 10**9  # samples are a second apart at least
    history_file = tmp_path / history.FILE_NAME
    damaged = bytearray(history_file.read_bytes())
    damaged[30] ^= 1
    history_file.write_bytes(damaged)
    monkeypatch.setattr(history.UsageHistory, "run", lambda _: asyncio.sleep(0))
    async with serving(tmp_path, volume=False) as harness, admin_connection(harness) as call:
        await until(lambda: harness.server.resources.time.steady_ns() > apart_ns)
        await (await harness.peer(volume="other")).create(b"f")
        assert len((await call.ok("Activity.History", volume="vol")).samples) == 1
        reply = await call.ok("Activity.History", volume="other", span_s=3600)
        assert (reply.samples[0].inodes, reply.samples[-1].inodes) == (first, first + 1)
        assert reply.full_in_s == 9 * (reply.samples[-1].time_s - reply.samples[0].time_s)

        def raise_enospc(*_):
            raise OSError(errno.ENOSPC, "full")

        monkeypatch.setattr(atomic_file, "replace", raise_enospc)
    assert history_file.read_bytes() == damaged


async def test_the_rates_of_a_job_are_summed_over_its_mounts_and_invalid_values_ignored(tmp_path):
    job = {"uid": 7, "job": "job 12", "operations_per_s": 1, "written_bytes_per_s": 50}
    invalid_users = [{"operations_per_s": math.nan}, job | {"read_bytes_per_s": -1}, {"job": "x" * 999}]
    async with serving(tmp_path) as harness, admin_connection(harness) as call:
        await report(await harness.peer(), users=[{"uid": 8, "operations_per_s": 30}, job])
        await report(await harness.peer(), users=[job, *invalid_users])
        users = (await call.ok("Activity.Overview")).users
    assert [(user.uid, user.job, user.written_bytes_per_s) for user in users] == [(7, "job 12", 100), (8, "", 0)]
