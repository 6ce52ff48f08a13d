"""Switchovers between the cluster and its mirror."""

from __future__ import annotations

import contextlib
import json
import os
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from keelfs.base.errors import ClientError
from tests.kit.real.cluster import Cluster
from tests.kit.real.pod_traits import Trait
from tests.kit.real.sites import await_copy, without
from tests.kit.waiting import wait_for
from tests.system.whole.model import AREAS, VOLUMES, volume_of
from tests.system.whole.plan import Kind, verb
from tests.system.whole.step import ROOT, SIZES, Skip, Step
from tests.system.whole.tree import require_equal
from tests.system.whole.verbs import changelog, checks, files
from tests.system.whole.world import MOUNTS, RECOVERY_S


@verb(Kind.ALONE, weight=0.4)
def switch_over_and_back(step: Step) -> None:
    """Switch over to the mirror and back, while the mounts keep their open files and journals.

    The quota is set through the site that is the mirror then. After each switchover, either site alone must have everything.
    """
    world = step.world
    world.forget_backups()
    follower = min(world.cluster.nodes.keys() - world.leaders().values())
    proxied = world.cluster.mount("proxied", "--prefer-node", world.cluster.place(follower).listen)
    for old, new in ((world.cluster, world.mirror), (world.mirror, world.cluster)):
        area, limit = step.pick(AREAS), step.rng.randint(100, 999) << 30
        step.command("quota", "set", _url_at(new, step, world.url(area)), "--bytes", f"{limit}B", is_logged=False)
        changelog.compare(step, old)
        changelog.stay(step, step.rng.sample(world.readers, len(world.readers) - 1))
        _work(step)
        _switch(step, old, new)
        os.utime(proxied)  # a mirror has no proxies, so this mount has to find the leader
        _work(step)
        world.close_files(step.model.open_files)  # the sessions may expire while their site is down
        world.sync(MOUNTS)
        changelog.compare(step, new)
        await_copy(new, old)
        quotas = []
        for site, lost in ((old, new), (new, old)):
            step.log(f"the {'owner' if site is new else 'mirror'} alone")
            with without(lost):
                checks.compare_everything(step, world.cluster.mount("alone", "--consistency", "local", url=site.url))
                world.cluster.unmount("alone")
                quotas.append(
                    json.loads(step.command("quota", "get", _url_at(site, step, world.url(area)), "--json", is_logged=False))
                )
            await_copy(new, old)
        assert quotas[0]["bytes_used"] == quotas[1]["bytes_used"], quotas
        assert [quota["limits"]["bytes"] for quota in quotas] == [limit, limit], quotas
    world.cluster.unmount("proxied")
    step.model.ages.record_event("a switchover", *VOLUMES)
    world.leaders()
    step.claim_volumes()
    world.await_archive()


@verb(Kind.ALONE, weight=0.4)
def start_without_mirror(step: Step) -> None:
    """Restart all nodes while the mirror is down. It returns, or an administrator ends the wait first."""
    world = step.world

    def all_groups_wait() -> bool:
        with contextlib.suppress(ClientError), world.cluster.admin() as client:
            return all(group.mirror_status().awaited for group in client.each_group().values())
        return False

    world.close_files(step.model.open_files)  # the sessions may expire while their site is down
    world.sync(MOUNTS)
    world.mirror.stop()
    world.cluster.stop()
    world.cluster.start_nodes()
    wait_for(all_groups_wait, "all Raft groups to wait for the mirror", RECOVERY_S, every_s=0.2)
    if step.pick([False, True]):
        step.command("mirror", "proceed", world.cluster.address, "--yes", is_logged=False)
    world.mirror.start_nodes()
    _work(step)
    step.model.ages.record_event("a restart", *VOLUMES)
    world.leaders()
    step.claim_volumes()
    world.await_archive()


@verb(Kind.ALONE, weight=0.4)
def swap_mirrored_path(step: Step) -> None:
    """Let the mirror copy only one path, and put another directory there. The mirror alone must then have its data."""
    world, area = step.world, step.pick(AREAS)
    chosen, new, old = (area / f"{name}{step.number}" for name in ("chosen", "next", "former"))
    if not step.call(os.mkdir, chosen, user=ROOT):
        raise Skip
    world.sync(MOUNTS)
    await_copy(world.cluster, world.mirror)
    choose = "mirror", "store", world.mirror.store, world.mirror.address
    step.command(*choose, "--only", world.url(chosen).removeprefix(world.cluster.url_of("")), is_logged=False)
    step.call(os.mkdir, new, user=ROOT)
    step.call(files.replace, new / "file", step.data(SIZES[3]), user=ROOT)
    files.move(step, chosen, old, ROOT)
    files.move(step, new, chosen, ROOT)
    world.close_files(step.model.open_files)  # the sessions may expire while their site is down
    world.sync(MOUNTS)
    await_copy(world.cluster, world.mirror)
    with without(world.cluster):
        volume = volume_of(chosen)  # the other one has no store now, so it cannot be mounted
        top = world.cluster.mount("alone", "--consistency", "local", url=world.mirror.url_of(volume))
        require_equal(top / chosen.relative_to(VOLUMES[volume]), step.model.tree(chosen))
        world.cluster.unmount("alone")
    step.model.ages.record_event("a restart", *VOLUMES)
    world.leaders()
    step.command(*choose, is_logged=False)
    await_copy(world.cluster, world.mirror)
    step.claim_volumes()
    world.await_archive()


@verb(Kind.ALONE, weight=3)
def work_in_pod(step: Step) -> None:
    """Work on a pod's mount, which has a token for one area. The other mounts span volumes, so none of them can have one."""
    world, area = step.world, step.pick(AREAS)
    name, token = f"pod/{area}", world.home / "pod.token"
    step.command("token", "create", world.url(area), "--ttl=90d", "--out", token, is_logged=False)
    (world.home / name).mkdir(parents=True, exist_ok=True)
    world.close_files(step.model.open_files)
    world.cluster.mount(name, "--token-file", token, url=world.url(area), traits=Trait.UNSEEN | Trait.OLD_INIT)
    in_pod = Step(world, step.rng.getrandbits(32), step.number, "pod", step.log, step.is_disturbed)
    in_pod.areas = [area]
    acts = (
        files.create,
        files.append,
        files.truncate,
        files.mkdir,
        files.rename,
        files.link,
        files.unlink,
        files.chmod,
        files.set_acl,
    )
    for act in step.rng.choices(acts, k=20):
        with contextlib.suppress(Skip):
            act(in_pod)
    world.cluster.unmount(name)


def _url_at(site: Cluster, step: Step, url: str) -> str:
    return url.replace(step.world.cluster.address, site.address)


def _work(step: Step) -> None:
    for area in AREAS:
        step.call(files.replace, area / f"new{step.number}", step.data(step.rng.randint(*SIZES[1:4:2])), user=ROOT)
    with contextlib.suppress(Skip):
        files.set_acl(step)


def _switch(step: Step, old: Cluster, new: Cluster) -> None:
    """Retry the switchover until it succeeds. The leader of either site may be killed once the first Raft group hands over."""
    victim = step.pick([None, old, new])
    step.log("switches over" + {old: ", and kills the source's leader", new: ", and kills the mirror's leader"}.get(victim, ""))

    def has_begun() -> bool:
        with contextlib.suppress(ClientError), old.admin() as client:
            return (status := client.mirror_status()).handing_over or status.is_mirror
        return False

    step.is_disturbed = victim is not None
    with ThreadPoolExecutor(1) as thread:
        leader = victim.leader() if victim is not None else ""
        command = thread.submit(step.command, "mirror", "switchover", new.address, "--yes", "--wait", "3m", is_logged=False)
        if victim is not None:
            wait_for(has_begun, "the switchover to begin", RECOVERY_S, every_s=0.1)
            victim.kill(leader)
            victim.start_nodes([leader])
        command.result()
    step.is_disturbed = False


#: The verbs that take too long for `make test`.
SLOW: Final = (swap_mirrored_path, switch_over_and_back, start_without_mirror)
