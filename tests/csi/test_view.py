"""What the dashboard makes of Kubernetes objects: one case for each rule, and its load on the API server."""

from __future__ import annotations

import asyncio

import pytest

from keelfs.base.errors import ClientError
from keelfs.csi.api import Api, timestamp
from keelfs.csi.view import observer, records
from keelfs.csi.view.rules import RECENT_S, RULES
from keelfs.csi.view.survey import Records, Survey
from tests.csi.objects import LONG_AGO, RUNNING, WAITING, bound, claim, event, mount_pod, node, pod, storage_class
from tests.csi.stored_api import stored_api
from tests.waiting import until

NOW_S = 2e9
NOW = timestamp(NOW_S)
READERS = {
    "Pod": records.Pod.of,
    "PersistentVolumeClaim": records.Claim.of,
    "PersistentVolume": records.Volume.of,
    "StorageClass": records.StorageClass.of,
    "Node": records.Node.of,
    "CSINode": records.node_with_driver,
    "Event": records.Event.of,
}
HANDLE = "pv-team-data"


def survey(*objects, full=()):
    """Of a healthy pod `app`, in which these objects replace those of the same name."""
    usual = [storage_class(), *node("n0"), *bound("data"), pod("app", "data"), mount_pod("m", HANDLE)]
    every = {one["metadata"]["uid"]: one for one in (*usual, *objects)}.values()
    found = ([record for one in every if one["kind"] == kind and (record := read(one))] for kind, read in READERS.items())
    return Survey(Records(*found), full, "keelfs", NOW_S)


def problem(made):
    (row,) = made.select("pods", "team", "app", "")
    return row.problem and row.problem.rule.key


def starting(message, step="MountVolume.MountDevice"):
    return [waiting := pod("app", "data", status=WAITING), event(waiting, "FailedMount", f"{step} failed: {message}")]


def unbound(message="", **options):
    pending = claim("data", **options)
    return [
        pending,
        pod("app", "data", node="", status=WAITING),
        *[event(pending, "ProvisioningFailed", message)] * bool(message),
    ]


def told(reason, when=NOW):
    return [event(pod("app"), reason, "details", when)]


def with_sidecar(**container):
    status = WAITING | {"initContainerStatuses": [{"name": "keelfs-fs-data", "restartCount": 0, **container}]}
    return pod("app", "data", status=status, labels={"keelfs.io/injected": "true"})


def ended(reason, message="", when=NOW):
    return {"terminated": {"reason": reason, "exitCode": 1, "message": message, "finishedAt": when}}


def changed(one, **metadata):
    return one | {"metadata": one["metadata"] | metadata}


BACKING_OFF = {"waiting": {"reason": "CrashLoopBackOff", "message": "back-off 10s restarting failed container"}}
NO_ROOM = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "Insufficient cpu"}
NO_TOKEN = event(pod("app"), "FailedMount", 'MountVolume.SetUp failed for volume "x" : secret "keelfs-token-data" not found')
CASES = {
    "node-down": node("n0", ready=False),
    "pod-stuck": [pod("app", "data", deletionTimestamp=LONG_AGO)],
    "no-driver": [*node("n0", driver=False), pod("app", "data", status=WAITING)],
    "image": [mount_pod("m", HANDLE, state={"waiting": {"reason": "ImagePullBackOff"}}), *starting("not ready")],
    "no-token": [with_sidecar(state={"waiting": {"reason": "PodInitializing"}}), NO_TOKEN],
    "secret": starting('failed to find the secret x in the namespace keelfs with error: secrets "x" not found'),
    "grant": unbound("csi has no grant for main/claims; an administrator can add one with `keelfs grant add`"),
    "certificate": starting("the certificate of meta was not signed by the CA in --tls-ca"),
    "store": [with_sidecar(state=BACKING_OFF, lastState=ended("Error", "log\nthe volume's object store does not work\n"))],
    "no-volume": unbound("there is no volume 'mian'"),
    "servers": unbound("no server answers on the admin address meta:7421"),
    "parameters": unbound("colour: there is no such setting (see docs/reference/kubernetes.md)"),
    "memory": [mount_pod("m", HANDLE, lastState=ended("OOMKilled"))],
    "evicted": [mount_pod("m", HANDLE) | {"status": {"phase": "Failed", "reason": "Evicted"}}],
    "crash": [mount_pod("m", HANDLE, state=BACKING_OFF, lastState=ended("Error", "a defect"))],
    "token": told("TokenFailed"),
    "not-mounted": starting("something new"),
    "unschedulable": [pod("app", "data", node="", status=WAITING | {"conditions": [NO_ROOM]})],
    "recreated": told("MountRecreated"),
    "unavailable": told("MountUnavailable"),
    "restarted": told("MountRestarted"),
    "upgrade": told("MountUpgradeFailed"),
    "expiring": told("CertificateExpiring"),
    "lost": [claim("data", phase="Lost")],
    "in-use": [changed(bound("data")[0], deletionTimestamp=NOW)],
    "no-class": unbound(storage_class="keelsf"),
    "controller": unbound(conditions=[{"type": "keelfs.io/Problem", "status": "True", "message": "something new"}]),
    "pending": unbound(),
    "full": [],
}
HEALTHY = {
    "running": [],
    "an event of the start": [*starting("has no grant")[1:], pod("app", "data", status=RUNNING)],
    "the pod's own Secret": starting('secret "password" not found', "MountVolume.SetUp"),
    "an old event": told("MountRecreated", timestamp(NOW_S - RECENT_S)),
    "an old kill": [mount_pod("m", HANDLE, lastState=ended("OOMKilled", when=LONG_AGO))],
    "a normal deletion": [pod("app", "data", deletionTimestamp=NOW)],
    "a new claim": [*unbound(), changed(claim("data"), creationTimestamp=NOW)],
    "a sidecar needs no driver": [*node("n0", driver=False), with_sidecar(state={"running": {}}), NO_TOKEN],
    "another claim's mount": [mount_pod("other", "pv-other", lastState=ended("OOMKilled"))],
    "another node's mount": [mount_pod("other", HANDLE, "n1")],
    "a tenant's false mount pod": [changed(mount_pod("m", HANDLE, state=BACKING_OFF), namespace="evil", uid="evil")],
    "a tenant's false event": [changed(told("MountRecreated")[0], namespace="evil")],
}


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.key)
def test_each_rule_explains_the_pod_that_suffers(rule):
    made = survey(*CASES[rule.key], full=[("main", "claims/team/data")] * (rule.key == "full"))
    assert problem(made) == rule.key
    assert made.findings("")[0].example.problem.rule is rule
    assert "{" not in rule.remedy.format(namespace="a", name="b", node="c", driver="d")


@pytest.mark.parametrize("case", HEALTHY)
def test_no_false_alarm(case):
    assert problem(survey(*HEALTHY[case])) is None


def test_a_remedy_names_the_object_that_has_the_problem():
    (finding,) = survey(*CASES["crash"]).findings("")
    assert (finding.example.name, finding.counts) == ("m", {"pods": 1, "mounts": 1})
    assert survey(*CASES["crash"]).findings("team")[0].example.name == "m"


def test_other_storage_is_left_out():
    others = [*bound("disk", driver="ebs"), pod("db", "disk"), storage_class("ebs", "ebs"), claim("new", storage_class="ebs")]
    made = survey(*others, event(others[2], "FailedMount", "x"))
    assert [[row.name for row in made.tables[name]] for name in ("pods", "claims", "events")] == [["app"], ["data"], []]


def test_a_shared_mount_pod_serves_the_claims_below_its_path():
    shared = [mount_pod(f"m-{at}", "", path=path, sharing="class") for at, path in enumerate(("claims", "claims/te"))]
    made = survey(*bound("data", mountSharing="class"), mount_pod("m", "pv-other"), *shared)
    assert [row.name for row in made.tables["pods"][0].mounts] == ["m-0"]


async def test_visitors_share_one_list_which_follows_changes_and_ends_when_they_leave(tmp_path):
    now_s = [NOW_S]

    async def pods():
        now_s[0] += observer.FRESH_S
        await made.wake()
        return len(made.survey(frozenset()).tables["pods"])

    async def has(count):
        return await pods() == count

    async def leave():
        now_s[0] += observer.IDLE_S
        await until(lambda: asyncio.all_tasks() == before)

    with stored_api(tmp_path) as server:
        odd = pod("odd", "data", creationTimestamp="never")
        server.put(*bound("data"), *(pod(f"p{number}", "data") for number in range(1200)), odd)
        api = Api.connect("dashboard", server.kubeconfig)
        made = observer.Observer(api, "keelfs", lambda: now_s[0])
        before = asyncio.all_tasks()
        assert await asyncio.gather(*(pods() for _ in range(5))) == [1200] * 5
        server.put(pod("p0", "data"), change="DELETED")
        await until(lambda: has(1199))
        assert list(server.lists.values()) == [1] * 7
        server.refusal = 403
        await until(lambda: "refused" in made.trouble)
        assert await has(1199)
        await leave()
        with pytest.raises(ClientError, match="refused"):
            await pods()
        await leave()
        await api.close()
