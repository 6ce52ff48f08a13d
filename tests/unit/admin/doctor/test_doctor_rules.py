"""The rules of `keelfs doctor`, tested with constructed facts, and its reference page."""

from __future__ import annotations

import errno
from dataclasses import replace

import pytest

from keelfs.admin.doctor import checks
from keelfs.admin.doctor import facts as f
from keelfs.admin.node import cluster_view
from keelfs.admin.node.protection import GroupBackups
from keelfs.base import descriptor_limit
from keelfs.client.session.terms import Terms
from keelfs.core.access.grant import Grant, Role
from keelfs.fuseclient.kernel.negotiation import WANTED
from keelfs.fuseclient.kernel.protocol import InitFlag
from keelfs.metaserver.config import ServerConfig
from keelfs.metaserver.port import descriptors
from keelfs.objects import policies
from keelfs.protos.admin_pb2 import BackupStatus, VolumeBackup
from tests.kit.operating_docs import documented, section, tables
from tests.kit.servers.fake_admin import FakeCluster, admin_of

NOW, DAY, GIB = 1_800_000_000, 86400, 1 << 30


def health(*silent: str, leader: str = "n1", backups: GroupBackups | None = None) -> f.HealthFacts:
    cluster = FakeCluster.of("n1", "n2", "n3", leader=leader)
    cluster.silent = cluster.cut = set(silent)
    return f.HealthFacts(replace(cluster_view.query_group([admin_of("n1")], cluster.connect), backups=backups))


def backed_up(interval_s: int = 3600, **status: object) -> f.HealthFacts:
    backup_status = BackupStatus(**{"store": "s3://b", "since_s": NOW, "has_state": True} | status)
    return health(backups=GroupBackups(backup_status, (VolumeBackup(volume="v", interval_s=interval_s),), NOW))


def mirror(**status: object) -> f.HealthFacts:
    evidence = {"n1": {"mirror": {"is_mirror": True, "store": "s3://own", "data_index": 1} | status}}
    return f.HealthFacts(cluster_view.query_group([admin_of("n1")], replace(FakeCluster.of("n1"), evidence=evidence).connect))


FUSE = f.Fuse(47, WANTED)
ALIVE = f.Liveness("/a b", "keel://h/v", 0, 53, 77)
STATE = f.MountState("1", "1")
CERTIFICATE = f.CertificateFacts(
    "node n1", "CA", NOW - DAY, NOW + 91 * DAY, NOW, hosts=("*.example.org",), used_at="N1.example.org"
)
GRANT = Grant("team", Role.MOUNT, "v", b"team")
PORT = f.PortFacts("client", "h:1", True, 0.001)

HEALTHY = (
    *(f.Kernel("5.4.0-1"), FUSE, f.UserMounts(False, "/bin/fusermount3", True, True), f.Python("3.11.2", True)),
    *(f.MemoryFacts(GIB, GIB), f.ClockSync(True), f.Descriptors(7, True, 65536, 100), f.Descriptors(7, False, 1024, 100)),
    *(f.ServerFacts(7, ""), f.SpaceFacts("data", GIB, GIB), f.FsyncFacts(0.001), ALIVE, STATE, replace(STATE, dirty_bytes=1)),
    *(CERTIFICATE, f.KeyFile("k", 0o640), f.TokenFacts("a/b", NOW - 800, NOW + 200, NOW), f.Grants("team", (GRANT,), NOW)),
    *(
        backed_up(),
        f.SessionFacts(Terms()),
        f.ReachabilityFacts((PORT,)),
        f.RouteFacts("h", 1420, 1, True),
        f.NodeClock(0.1, 0),
    ),
    *(f.NodeClock(70, 69), f.Versions("1", (("n1", "1"),), ("1",)), mirror(lag_ms=50), f.Hints(())),
    *(f.StoreFacts("write", 0.05), f.StoreClock(0.9, 0.5), f.StorePolicies(()), f.UserMounts(True, "", False, False)),
    *(f.MountSettings(), f.VolumeKey()),
)

#: Each case has a fact, and describes the single non-ok finding that it must cause: check, status, and part of its text or
#: advice.
CASES = (
    (f.Kernel("4.19.0-27-amd64"), "kernel", "problem", "Linux 5.4"),
    (f.Fuse(error="modprobe fuse"), "fuse", "problem", "modprobe fuse"),
    (f.Fuse(error="no device", needed=False), "fuse", "warning", "no device"),
    (f.MountSettings("cache_size: 'x' is not a size", "keelfs.toml"), "settings", "warning", "correct it in keelfs.toml"),
    (f.VolumeKey("the volume is encrypted"), "volume-key", "warning", "cannot mount this volume"),
    (replace(FUSE, flags=WANTED & ~InitFlag.HANDLE_KILLPRIV_V2), "fuse-features", "warning", "each write costs"),
    (replace(FUSE, flags=WANTED & ~InitFlag.HAS_EXPIRE_ONLY, minor=31), "fuse-features", "warning", "at most 20 ms"),
    (f.UserMounts(False, "", False, True), "fusermount", "warning", "install the package fuse3"),
    (f.UserMounts(False, "/bin/f", False, True), "fusermount", "warning", "chmod u+s /bin/f"),
    (f.UserMounts(False, "/bin/f", True, False), "allow-other", "warning", "user_allow_other >> /etc/fuse.conf"),
    (f.Python("3.11.2", False), "python", "warning", "conda-forge"),
    (f.Python("3.11.2", True, ("protobuf",)), "python", "warning", "--force-reinstall protobuf"),
    (f.MemoryFacts(GIB // 4, GIB), "memory", "warning", "256 MiB of 1 GiB"),
    (f.ClockSync(False), "clock-sync", "warning", "timedatectl set-ntp true"),
    (f.Descriptors(0, True, 4096), "descriptors", "warning", "a new server would get 4096"),
    (f.Descriptors(7, True, 1024, 20), "descriptors", "warning", "LimitNOFILE=65536"),
    (f.Descriptors(7, False, 256, 20), "descriptors", "warning", "prlimit --pid 7"),
    (f.Descriptors(7, False, 65536, 65000), "descriptors", "problem", "--nofile=131072"),
    (f.ServerFacts(None, "keelfs server -d"), "server", "problem", "keelfs server -d"),
    (f.ServerFacts(None, "", "it differs"), "server", "problem", "cannot start: it differs"),
    (f.SpaceFacts("data", 1 << 20, GIB), "space", "problem", "accepts only deletes"),
    (f.SpaceFacts("store", GIB // 2, GIB), "space", "warning", "keelfs gc"),
    (f.SpaceFacts("cache", 10 * GIB, 100 * GIB, 0.17), "space", "warning", "--cache-free"),
    (f.SpaceFacts("cache", 0, GIB), "space", "warning", "--cache-dir"),
    (f.FsyncFacts(0.04), "fsync", "warning", "40 ms"),
    (replace(ALIVE, errno=errno.ENOTCONN), "alive", "problem", "keelfs umount '/a b' && keelfs mount -d keel://h/v '/a b'"),
    (replace(ALIVE, errno=None), "alive", "problem", "/sys/fs/fuse/connections/53/abort"),
    (replace(ALIVE, errno=None, is_stopped=True), "alive", "problem", "kill -CONT 77"),
    (replace(ALIVE, errno=None, reports=True), "alive", "problem", "keep it running"),
    (replace(ALIVE, errno=errno.EACCES), "alive", "problem", "its grant"),
    (replace(ALIVE, errno=errno.EIO), "alive", "problem", "Input/output error"),
    (replace(STATE, connected=False), "connected", "problem", "reconnects"),
    (replace(STATE, dirty_bytes=4096, longest_store_wait_ms=30_000), "unstored", "problem", "30 s; 4 KiB"),
    (replace(STATE, requests_waiting=2, longest_wait_ms=30_000), "requests", "problem", "2 requests wait"),
    (replace(STATE, errors=1), "requests", "warning", "1 request has failed"),
    (replace(STATE, version="0"), "mount-version", "warning", "runs 0"),
    (replace(CERTIFICATE, expires_s=NOW + 89 * DAY), "certificate", "warning", "keelfs cluster certs renew"),
    (replace(CERTIFICATE, expires_s=NOW), "certificate", "problem", "expired"),
    (replace(CERTIFICATE, starts_s=NOW + 1), "certificate", "problem", "set the clock"),
    (replace(CERTIFICATE, is_trusted=False), "certificate", "problem", "not in the CA file"),
    (replace(CERTIFICATE, used_at="10.0.0.9"), "certificate", "warning", "--host 10.0.0.9"),
    (f.KeyFile("/k y", 0o644), "key", "problem", "chmod 600 '/k y'"),
    (f.KeyFile("k", 0o660), "key", "problem", "mode 660"),
    (f.TokenFacts("a/b", NOW - 1000, NOW, NOW), "token", "problem", "expired"),
    (f.TokenFacts("a/b", NOW - 1000, NOW + 50, NOW), "token", "warning", "expires in 50 s"),
    (f.TokenFacts("a/b", NOW + 100, NOW + 1000, NOW), "token", "warning", "not valid yet"),
    (f.Grants("team", (), NOW), "grants", "problem", "keelfs grant add team"),
    (f.Grants("team", (replace(GRANT, expires_s=NOW),), NOW), "grants", "problem", "(read-write, v/team) expired"),
    (f.Grants("team", (GRANT, replace(GRANT, expires_s=NOW)), NOW), "grants", "warning", "expired"),
    (f.Grants("team", (replace(GRANT, expires_s=NOW + DAY),), NOW), "grants", "warning", "expires"),
    (backed_up(error="no keys"), "backups", "problem", "no keys"),
    (backed_up(store="", has_state=False), "backups", "problem", "keelfs backup setup"),
    (backed_up(rehearsal_error="a gap"), "backups", "problem", "has failed: a gap"),
    (backed_up(unchecked_backups=2), "backups", "warning", "the file data of 2 earlier backups"),
    (backed_up(since_s=NOW - 8 * DAY), "backups", "problem", "no restore was rehearsed"),
    (backed_up(has_state=False), "health", "problem", "backup yet, so the health is unknown"),
    (backed_up(interval_s=0), "backups", "warning", "--backup-interval"),
    (f.ReachabilityFacts((PORT._replace(error="refused"),)), "ports", "problem", "h:1 does not work from here: refused"),
    (f.ReachabilityFacts((PORT, f.PortFacts("peer", "h:3", False, error="refused"))), "ports", "skipped", "peer port h:3"),
    (f.ReachabilityFacts((PORT._replace(round_trip_s=0.08),)), "ports", "warning", "client 80 ms"),
    (f.RouteFacts("h", 1500, 1, False), "mtu", "problem", "tracepath h"),
    (f.RouteFacts("h", 576, 1, True), "mtu", "warning", "576"),
    (f.NodeClock(-5, 0.1), "clock", "warning", "5 s behind"),
    (f.NodeClock(600, 0.1), "clock", "problem", "10 minutes ahead of"),
    (f.Versions("1", (("n1", "0"),), ("1", "2", "2")), "versions", "warning", "n1 runs 0, 2 mounts run 2"),
    (mirror(trouble="no route"), "mirror", "problem", "no route"),
    (mirror(data_trouble="no keys"), "mirror", "problem", "no keys"),
    (mirror(lag_ms=600_000), "mirror", "problem", "10 minutes behind"),
    (f.Hints((("slow", "do this"),)), "hints", "warning", "do this"),
    (f.StoreFacts("write", 0.01, "another's"), "store", "problem", "keelfs volume claim"),
    (f.StoreFacts("read", 0.5), "store-latency", "warning", "500 ms"),
    (f.StorePolicies((policies.PolicyFinding(True, "a rule deletes. Disable it"),)), "store-policies", "problem", "Disable it"),
    (f.StorePolicies((policies.PolicyFinding(False, "it is public. Block that"),)), "store-policies", "warning", "is public"),
    (f.StorePolicies((policies.PolicyFinding(False, "unknown", is_unknown=True),)), "store-policies", "skipped", "unknown"),
    (f.StoreClock(100, 1), "store-clock", "warning", "100 s ahead"),
    (f.StoreClock(-1000, 1), "store-clock", "problem", "S3 refuses"),
)


def doctor_report(*facts: object) -> dict:
    return checks.describe(checks.judge([f.Observation(type(fact), "it", fact) for fact in facts]))


def test_every_doctor_check_passes_on_a_healthy_system():
    document = doctor_report(*HEALTHY)
    assert [finding for finding in document["findings"] if finding["status"] != "ok"] == []
    assert {finding["check"] for finding in document["findings"]} == {check.name for check in checks.CHECKS}
    assert (document["status"], document["exit_code"]) == ("ok", 0)


@pytest.mark.parametrize(("fact", "check", "status", "words"), CASES, ids=[f"{case[1]}-{case[2]}" for case in CASES])
def test_each_rule_reports_its_problem_with_advice(fact, check, status, words):
    document = doctor_report(fact)
    [reported] = [finding for finding in document["findings"] if finding["status"] != "ok"]
    assert (reported["check"], reported["status"]) == (check, status)
    assert words in f"{reported['text']} {reported['advice']}"
    assert reported["advice"] or status == "skipped"
    assert document["exit_code"] == (3 if status == "problem" else 0)


def test_doctor_exits_with_the_code_of_the_health_verdict():
    assert doctor_report(health("n3"))["exit_code"] == 3
    assert doctor_report(health("n2", "n3", leader=""))["exit_code"] == 11


def test_doctor_reports_unavailable_information_as_one_finding():
    for unknown, status, code in ((f.Unknown("why"), "skipped", 0), (f.Unknown("why", failed=True), "problem", 3)):
        document = checks.describe(checks.judge([f.Observation(f.StoreFacts, "it", unknown)]))
        assert [(finding["check"], finding["status"], finding["text"]) for finding in document["findings"]] == [
            ("store", status, "why")
        ]
        assert document["exit_code"] == code


def test_the_recommended_descriptor_limit_is_exactly_what_a_server_needs(tmp_path):
    config = ServerConfig(tmp_path, sessions_max=descriptors.SESSIONS_MIN)
    plenty = descriptors.shares(config, descriptor_limit.WANTED)
    assert descriptors.shares(config, descriptors.ENOUGH) == plenty != descriptors.shares(config, descriptors.ENOUGH - 1)


def test_the_doctor_reference_page_lists_every_check_and_json_key():
    rows = tables(section("### keelfs doctor"))[0]
    assert [row[:2] for row in rows] == [[check.area, f"`{check.name}`"] for check in checks.CHECKS]
    document = doctor_report(FUSE)
    assert documented("### keelfs doctor --json") == list(document)
    assert documented("### keelfs doctor --json", 1) == list(document["findings"][0])


REFUSED = f.ReachabilityFacts((PORT._replace(error="refused"), f.PortFacts("admin", "h:2", True, error="refused")))


@pytest.mark.parametrize("is_local", [False, True])
@pytest.mark.parametrize("is_single", [False, True])
def test_a_dead_server_is_reported_as_a_single_problem(is_single: bool, is_local: bool) -> None:
    observations = [f.Observation(f.ReachabilityFacts, "h:1" if is_single else "n2", REFUSED)]
    if is_single:
        no_answer = f.Unknown("no server answers", failed=True, down=True)
        observations += [f.Observation(f.HealthFacts, "", no_answer), f.Observation(f.SessionFacts, "main", no_answer)]
    else:
        cluster = replace(FakeCluster.of("n1", "n2", "n3"), silent={"n2"})
        observations.append(
            f.Observation(f.HealthFacts, "", f.HealthFacts(cluster_view.query_group([admin_of("n1")], cluster.connect)))
        )
    if is_local:
        observations.append(
            f.Observation(f.ServerFacts, "/data", f.ServerFacts(None, "keelfs server", name="" if is_single else "n2"))
        )
    document = checks.describe(checks.judge(observations))
    assert [finding["check"] for finding in document["findings"] if finding["status"] == "problem"] == [
        "server" if is_local else "health"
    ]
    assert document["exit_code"] == (11 if is_single else 3)
