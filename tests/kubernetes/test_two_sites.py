"""The guide to two sites works verbatim on two clusters, and claims work at the mirror as they do at the source."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pytest

from tests.kit.examples.blocks import blocks_of
from tests.kit.examples.reader import follow
from tests.kit.real import calls_at_a_mirror
from tests.kit.waiting import let_pass
from tests.kubernetes.claims import from_snapshot, is_ready_to_use, path_of, quotas, snapshot, volume_of, wait_until_gone
from tests.kubernetes.guide_shell import TWO_SITES, in_shell
from tests.kubernetes.harness import clouds, snapshots
from tests.kubernetes.harness.clouds import Cloud
from tests.kubernetes.harness.cluster import Kubernetes, running
from tests.kubernetes.harness.control_plane import HOSTS
from tests.kubernetes.harness.namespace import Namespace, eventually, is_ready
from tests.kubernetes.harness.release import Release
from tests.kubernetes.harness.report import describe
from tests.kubernetes.harness.site import ROOT
from tests.kubernetes.mount_pods import storage_class

pytestmark = [pytest.mark.full, pytest.mark.timeout(3600)]

#: Appends numbered lines without `fsync`, alternately to a file that stays open and to one that it opens each time. It prints
#: each number once both writes have succeeded, and ends at the first error.
WRITER: Final = """exec python3 -uc '
import itertools, os, time
with open("/data/open", "a", buffering=1) as log:
    for number in itertools.count():
        if os.path.exists("/tmp/stop"):
            break
        print(number, file=log)
        with open("/data/reopened", "a") as file:
            print(number, file=file)
        print(number)
        time.sleep(0.1)
'"""


@dataclass(frozen=True)
class TwoSites:
    """Two clusters, and the shell in which a reader follows the guide."""

    east: Cloud
    west: Cloud
    home: Path

    def install_first_site(self) -> None:
        """Do what the first guide does, with the options that the tests need besides."""
        (self.home / "packaging").symlink_to(ROOT / "packaging")
        clouds.write_kubeconfig(self.home / "kubeconfig", self.east, self.west)
        for cloud in (self.east, self.west):
            snapshots.install(cloud.cluster)
        values = {
            "store": {"url": f"s3://my-bucket?endpoint={self.east.endpoint}", "secret": "bucket"},
            "meta": {"antiAffinity": "preferred", "minReadySeconds": 0},
            "controller": {"replicas": 1},
            "webhook": {"enabled": True, "replicas": 1},
            "snapshotClass": {"enabled": True},
        }
        (self.home / "keelfs-values.yaml").write_text(json.dumps(values))
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "bucket"}, "stringData": self.east.keys}
        self.east.cluster.new_namespace("keelfs").apply(secret)
        install = ("helm", "install", "keelfs", self.home / "packaging/helm/keelfs", "--namespace=keelfs")
        self.east.cluster.site.run(*install, "--values", self.home / "keelfs-values.yaml")
        Release(self.east.cluster).wait()

    def shell(self, script: str) -> str:
        """Run a script with the functions that the guide has defined so far, and return its output."""
        start = f"cd {self.home}; export KUBECONFIG=$PWD/kubeconfig; touch functions; . ./functions"
        return in_shell(self.east.cluster.site, f"{start}; trap 'declare -f > functions' EXIT", script)

    def follow(self, first: str, before: str) -> None:
        """Follow the guide from the heading that begins with `first` to the one that begins with `before`."""
        text = (ROOT / TWO_SITES).read_text()
        start, end = (text.index(f"## {heading}") for heading in (first, before))
        placeholders = {
            "registry.example.org/keelfs": "localhost/keelfs",
            "https://s3.example.org": self.east.endpoint,
            "https://s3.west.example.org": self.west.endpoint,
            **dict(zip(("my-key", "my-secret"), self.east.keys.values(), strict=True)),
            **dict(zip(("my-west-key", "my-west-secret"), self.west.keys.values(), strict=True)),
        }
        follow([block for block in blocks_of(TWO_SITES, "kubernetes") if start < block.span[0] < end], self.shell, placeholders)

    def run(self, script: str) -> None:
        """Like `shell`, but the script must succeed."""
        output = self.shell(f"exec 2>&1; set -e; {script}; echo succeeded")
        assert output.endswith("succeeded\n"), output

    def await_health(self) -> None:
        self.run("for site in east west; do until at $site status --check; do sleep 1; done; done")

    def scale_east(self, replicas: int) -> None:
        """Stop or start all servers of the east, and wait until their pods are gone or ready."""
        self.run(f"east -n keelfs scale statefulset/keelfs-meta --replicas={replicas}")
        pods = self.east.cluster.namespace("keelfs")
        expected = [True] * replicas
        eventually(lambda: [*map(is_ready, pods.list("pod", "app.kubernetes.io/component=meta"))] == expected, "the pods", 600)

    def epochs_of_owners(self) -> dict[str, int]:
        statuses = {cloud.name: _mirror_status(cloud) for cloud in (self.east, self.west)}
        return {name: status["epoch"] for name, status in statuses.items() if not status["is_mirror"]}


def _mirror_status(cloud: Cloud) -> dict[str, Any]:
    return dict(json.loads(Release(cloud.cluster).keelfs("mirror", "status", "--json").stdout))


@pytest.fixture(scope="module")
def installed(machine: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[TwoSites]:
    with running() as first, running() as second:
        sites = TwoSites(Cloud("east", 1, first), Cloud("west", 2, second), tmp_path_factory.mktemp("two-sites"))
        clouds.connect(sites.east, sites.west)
        with clouds.balancing(sites.east, sites.west):
            sites.install_first_site()
            yield sites


@pytest.fixture
def sites(installed: TwoSites, request: pytest.FixtureRequest) -> Iterator[TwoSites]:
    """The two sites after step 6 of the guide. Each test leaves the east as the owner."""
    failures = request.session.testsfailed
    if not (installed.home / "functions").exists():
        _prepare_while_a_pod_writes(installed)
    yield installed
    if request.session.testsfailed > failures:
        print(*(f"the {cloud.name}:\n{describe(cloud.cluster)}" for cloud in (installed.east, installed.west)))


def _prepare_while_a_pod_writes(sites: TwoSites) -> None:
    writer = _start_writer(sites.east.cluster)
    sites.follow("1.", "7.")
    _stop_and_check(writer)


def _start_writer(cluster: Kubernetes) -> Namespace:
    team = cluster.new_namespace()
    team.claim("data")
    team.pod("writer", "data", script=WRITER)
    team.wait_ready("writer")
    _await_more_lines(team)
    return team


def _await_more_lines(team: Namespace) -> None:
    before = team.logs("writer")
    eventually(lambda: len(team.logs("writer")) > len(before) + 20, "more lines")
    assert re.fullmatch(r"(\d+\n)*", team.logs("writer"))


def _stop_and_check(team: Namespace) -> list[str]:
    """End the writer, and check through a new mount that both files have all its lines. Returns the lines."""
    _await_more_lines(team)
    team.sh("writer", "touch /tmp/stop")
    team.wait("pod", "writer", lambda pod: pod["status"]["phase"] == "Succeeded")
    lines = team.logs("writer").split()
    assert lines == [str(number) for number in range(len(lines))]
    other_node = ({"node1", "node2"} - {team.get("pod", "writer")["spec"]["nodeName"]}).pop()
    assert _output(team, "cat /data/open /data/reopened", node=other_node).split() == lines * 2
    return lines


def _output(team: Namespace, script: str, claim: str = "data", node: str = "") -> str:
    """Run a script in a new pod, and return its output."""
    team.pod("once", claim, script=script, node=node)
    ended = team.wait("pod", "once", lambda pod: pod["status"]["phase"] in ("Succeeded", "Failed"))
    output = team.logs("once")
    assert ended["status"]["phase"] == "Succeeded", output
    team.delete("pod", "once")
    return output


@pytest.mark.examples(page=TWO_SITES)
def test_the_mirror_has_no_key_of_the_ca_and_no_node_name_of_its_source(sites: TwoSites) -> None:
    ca_key = sites.east.cluster.namespace("keelfs").get("secret", "keelfs-ca")["data"]["ca.key"]
    assert ca_key not in json.dumps(sites.west.cluster.namespace().list("secret"))
    mirror = Release(sites.west.cluster)
    assert re.match(r"ok: west-\d leads, 3 of 3 voters", mirror.keelfs("status", "--check").stdout)
    Release(sites.east.cluster).keelfs("status", "--check")


@pytest.mark.parametrize(
    ("site", "files"), [("east", ""), ("east", "east"), ("east", "sites west"), ("west", ""), ("west", "sites east")]
)
def test_helm_refuses_an_upgrade_without_the_values_files_of_the_site(sites: TwoSites, site: str, files: str) -> None:
    options = " ".join(f"-f {name}.yaml" for name in ("keelfs-values", *files.split()))
    upgrade = f"helm --kube-context {site} upgrade keelfs packaging/helm/keelfs -n keelfs --dry-run=server {options}"
    assert "give helm all values files of this site" in sites.shell(f"{upgrade} 2>&1; true")


def test_pods_at_the_mirror_read_the_data_set_while_the_bucket_of_the_source_is_blocked(sites: TwoSites) -> None:
    east, west = (cloud.cluster.namespace("training") for cloud in (sites.east, sites.west))
    digest = "cat /data/* | md5sum"
    expected = _output(east, f"head -c 20M /dev/urandom > /data/large; {digest}")
    sites.run("at west mirror wait")
    with sites.west.without_store_of(sites.east):
        assert _output(west, digest) == expected  # no mount at the west has ever read the large file
    _output(east, "rm /data/large")


def test_everything_that_a_claim_does_works_at_the_mirror(sites: TwoSites) -> None:
    source, mirror, team = Release(sites.east.cluster), Release(sites.west.cluster), sites.west.cluster.new_namespace()
    team.claim("data", "8Mi")
    volume = volume_of(team, "data")
    assert quotas(source)[path_of(volume)] == 8 << 20
    fill = "dd if=/dev/urandom of=/data/model bs=1M count=12 conv=fsync"
    assert "Disk quota exceeded" in _output(team, f"! {fill}")

    team.patch("pvc", "data", {"spec": {"resources": {"requests": {"storage": "64Mi"}}}})
    team.wait("pvc", "data", lambda claim: claim["status"]["capacity"]["storage"] == "64Mi")
    digest = _output(team, f"{fill} status=none; md5sum /data/model")
    team.apply(snapshot("v1", "data"))
    team.wait("volumesnapshot", "v1", is_ready_to_use)
    _output(team, "echo changed > /data/model")

    storage_class(mirror, "warm", (), cache="hostPath:/var/cache/keelfs", warmup="/")
    team.claim("restored", "64Mi", storageClassName="warm", dataSource=from_snapshot("v1"))
    team.pod("idle", "restored", node="node1")
    team.wait_ready("idle")
    cache = sites.west.cluster.nodes["node1"].disk / "var/cache/keelfs"
    assert sum(path.stat().st_size for path in cache.rglob("*") if path.is_file()) >= 12 << 20
    assert team.sh("idle", "md5sum /data/model") == digest.strip()

    team.patch("namespace", team.name, {"metadata": {"labels": {"keelfs.io/sidecar": "true"}}})
    team.pod("with-sidecar", "data")
    team.wait_ready("with-sidecar")
    assert "keelfs-fs-data" in json.dumps(team.get("pod", "with-sidecar")["spec"]["initContainers"])
    assert team.sh("with-sidecar", "echo more >> /data/model; cat /data/model", container="main") == "changed\nmore"

    team.delete("namespace", team.name)
    wait_until_gone(team, volume)
    assert path_of(volume) not in quotas(source)
    assert team.name in mirror.keelfs("trash", "list", "keel://localhost/main").stdout


def test_the_owner_works_without_its_load_balancers_although_its_nodes_give_out_their_addresses(sites: TwoSites) -> None:
    owner = Release(sites.east.cluster)
    writers = [_start_writer(cloud.cluster) for cloud in (sites.east, sites.west)]
    owner.namespace.kubectl("delete", "services", "--selector=app.kubernetes.io/component=site")
    try:
        eventually(lambda: "east-" not in (sites.east.cluster.site.directory / HOSTS).read_text(), "the end of the names")
        owner.restart("statefulset/keelfs-meta")
        _stop_and_check(writers[0])
        _stop_and_check(_start_writer(sites.east.cluster))
        assert _output(sites.west.cluster.namespace("training"), "cat /data/100") == "100 300\n"
    finally:
        sites.run("deploy east")
    _stop_and_check(writers[1])


@pytest.mark.examples(page=TWO_SITES)
def test_pods_at_both_sites_lose_no_line_in_a_switchover_an_upgrade_and_a_failback(sites: TwoSites) -> None:
    writers = [_start_writer(cloud.cluster) for cloud in (sites.east, sites.west)]
    epoch = sites.epochs_of_owners()["east"]
    sites.follow("7.", "8.")
    assert sites.epochs_of_owners() == {"east": epoch + 2}
    for team in writers:
        print(f"the writer in {team.name} has all its {len(_stop_and_check(team))} lines")


def test_in_a_pod_that_starts_at_a_cut_off_mirror_every_call_that_needs_the_source_waits(sites: TwoSites) -> None:
    team, program = (
        sites.west.cluster.new_namespace(),
        f"python3 -c {shlex.quote(Path(calls_at_a_mirror.__file__).read_text())}",
    )
    team.claim("data")
    _output(team, f"{program} prepare /data", node="node1")
    with sites.west.cut_off_from(sites.east):
        team.pod("calls", "data", script=f"{program} run /data", node="node2")
        team.wait("pod", "calls", lambda pod: pod["status"]["phase"] != "Pending")
        eventually(lambda: team.logs("calls"), "the reads")
        let_pass(20, "a call would return")
        assert team.logs("calls") == "read\n"
    team.wait("pod", "calls", lambda pod: pod["status"]["phase"] == "Succeeded")
    assert sorted(team.logs("calls").splitlines()[1:]) == sorted(f"{name} ok" for name in calls_at_a_mirror.CALLS)
    _output(team, f"{program} check /data", node="node1")
    team.delete("namespace", team.name)
    sites.await_health()


def _claim_with_own_volume(sites: TwoSites) -> Namespace:
    """Create the claim `no` at the east, in a namespace that the west lacks. Both names are no strings in plain YAML."""
    system, team = sites.east.cluster.namespace("keelfs"), sites.east.cluster.new_namespace("1e3")
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "own"}, "stringData": sites.east.keys}
    system.apply(secret | {"data": system.get("secret", "keelfs-admin")["data"]})
    parameters = {"store": f"s3://my-bucket?endpoint={sites.east.endpoint}", "dataAccess": "presigned"}
    for use in ("provisioner", "node-stage"):
        parameters |= {f"csi.storage.k8s.io/{use}-secret-name": "own", f"csi.storage.k8s.io/{use}-secret-namespace": "keelfs"}
    header = {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "own"}}
    system.apply(header | {"provisioner": "csi.keelfs.io", "parameters": parameters})
    team.claim("no", storageClassName="own")
    _output(team, "echo east > /data/file", "no")
    return team


def _take_over_all_claims(sites: TwoSites, namespace: str) -> None:
    """Check the claim with a volume of its own, and that the west's own claims stay as they are."""
    west = sites.west.cluster
    listed = json.loads(Release(west).keelfs("claim", "list", "--json").stdout)
    claims = {(claim["namespace"], claim["name"]): (claim["kind"], claim["capacity"]) for claim in listed}
    assert (claims[namespace, "no"], claims["training", "results"]) == (("volume", 1 << 30), ("directory", 1 << 30))
    before = volume_of(west.namespace("training"), "checkpoints")
    output = sites.shell("at west claim manifests --grant 2>grants.txt | west create -f - 2>&1; cat grants.txt")
    assert "west-csi has got a read-write grant for csi-pvc-" in output
    assert _output(west.namespace(namespace), "echo west >> /data/file; cat /data/file", "no") == "east\nwest\n"
    assert volume_of(west.namespace("training"), "checkpoints") == before
    west.namespace("training").patch("pvc", "results", {"spec": {"resources": {"requests": {"storage": "2Gi"}}}})
    west.namespace("training").wait("pvc", "results", lambda claim: claim["status"]["capacity"]["storage"] == "2Gi")


def _missing_paths(cloud: Cloud) -> list[str]:
    return [file["path"] for file in json.loads(Release(cloud.cluster).keelfs("mirror", "missing", "--json").stdout)["files"]]


@pytest.mark.examples(page=TWO_SITES)
def test_a_mirror_that_is_behind_takes_over_all_claims_and_the_lost_site_is_rebuilt(sites: TwoSites) -> None:
    writer, team = _start_writer(sites.west.cluster), _claim_with_own_volume(sites)
    sites.run("at west mirror wait")
    with sites.west.without_store_of(sites.east):
        sites.follow("8.", "Get the missing data")
        assert [Path(path).name for path in _missing_paths(sites.west)] == ["last"]
        assert Release(sites.west.cluster).keelfs("status", "--check", check=False).returncode
        eventually(lambda: "lacks 50 MiB" in sites.shell("at west status --check"), "the amount")
        _take_over_all_claims(sites, team.name)
    sites.follow("Get the missing data", "Rebuild a site")
    sites.run("deploy west --set volume.backups=12; deploy east --set volume.backups=12")
    assert not _mirror_status(sites.west)["is_mirror"]
    assert _mirror_status(sites.east)["replaced_by"]
    sites.follow("Rebuild a site", "Next")
    assert list(sites.epochs_of_owners()) == ["east"]
    _stop_and_check(writer)
    assert _output(team, "cat /data/file", "no") == "east\nwest\n"
    sites.await_health()


def test_a_source_that_restarts_without_its_mirror_gets_ready_and_waits_for_the_administrator(sites: TwoSites) -> None:
    team = sites.east.cluster.new_namespace()
    team.claim("data")
    _output(team, "echo before > /data/file")
    with sites.east.cut_off_from(sites.west):
        sites.scale_east(0)
        sites.scale_east(3)
        team.pod("writer", "data", script="cat /data/file; echo after >> /data/file; sync /data/file")
        team.wait("pod", "writer", lambda pod: pod["status"]["phase"] != "Pending")
        eventually(lambda: team.logs("writer") == "before\n", "the read")
        Release(sites.east.cluster).restart("statefulset/keelfs-meta")
        assert "keelfs mirror proceed" in Release(sites.east.cluster).keelfs("status", "--check", check=False).stdout
        assert team.get("pod", "writer")["status"]["phase"] == "Running"
        sites.run("at east mirror proceed --yes; deploy east --set volume.backups=36")
        team.wait("pod", "writer", lambda pod: pod["status"]["phase"] == "Succeeded")
    sites.await_health()


def _rebuild_too_early(sites: TwoSites) -> None:
    """Begin to rebuild the east while the west needs its bucket. The first pod says why it waits."""
    log = "east -n keelfs logs keelfs-meta-0 -c join 2>&1"
    sites.run("east -n keelfs delete pvc -l app.kubernetes.io/component=meta")
    sites.run("east -n keelfs scale statefulset/keelfs-meta --replicas=3")
    sites.run(f"until REBUILD=$({log} | grep -o 'site.rebuild=.*'); do sleep 2; done; deploy east --set $REBUILD --wait=false")
    eventually(lambda: "still fetches data of volume main" in sites.shell(log), "the reason for the wait", 600)


def test_both_sites_recover_from_a_rollback_and_a_promotion_can_give_up_the_old_bucket(sites: TwoSites) -> None:
    """The rollback makes the east give out names of its Services, which at the west lead to the west's own pods."""
    writer, team = _start_writer(sites.west.cluster), sites.east.cluster.new_namespace()
    sites.run("helm --kube-context east rollback keelfs 1 -n keelfs --wait --wait-for-jobs --timeout 15m; deploy east")
    sites.await_health()
    hosts = [f"east-{number}.example.org:7421" for number in range(3)]
    eventually(lambda: sorted(_mirror_status(sites.west)["source"].split(",")) == hosts, "the source's addresses")
    sites.run(f"at west mirror follow --source {','.join(hosts)}")
    _stop_and_check(writer)

    team.claim("data")
    sites.run("at west mirror wait")
    with sites.west.without_store_of(sites.east):
        _output(team, "head -c 5M /dev/urandom > /data/lost")
        eventually(lambda: _missing_paths(sites.west), "the file's name at the west")
        sites.scale_east(0)
        sites.run("at west mirror promote --yes --force")
        (path,) = _missing_paths(sites.west)
        _rebuild_too_early(sites)
        assert path in sites.shell("at west mirror abandon --yes 2>&1")
        sites.run(f"at west file remove keel://localhost/main{path} --skip-trash")
        sites.run("until at west status --check; do sleep 1; done")
    sites.run("at east mirror wait; deploy east; at east mirror switchover --yes")
    assert list(sites.epochs_of_owners()) == ["east"]
    sites.await_health()
