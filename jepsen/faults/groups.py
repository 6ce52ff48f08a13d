"""Members of a cache group that die, stand still, trickle, have no space, hold damaged or forged blocks, or lack a key."""

from __future__ import annotations

import contextlib
import os
import random
import re
import shutil
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Final

from jepsen.cluster import Cluster
from jepsen.faults.fault import Fault
from jepsen.group import HOSTS, Group

_FLIPS: Final = 4  # in each block


def _group(cluster: Cluster) -> Group:
    assert cluster.group is not None
    return cluster.group


def _some(rng: random.Random) -> list[str]:
    return rng.sample(HOSTS, rng.randint(1, len(HOSTS)))


def _avoided(cluster: Cluster, why: str) -> Callable[[], str]:
    """Evidence from the mounts' logs: how often they have avoided a member for this reason, from now on."""

    def count() -> int:
        lines = (line for mount in cluster.mounts.values() for line in mount.log.read_text(errors="replace").splitlines())
        return sum("avoiding a member" in line and why in line for line in lines)

    before = count()
    return lambda: f"mounts avoided it {times} times" if (times := count() - before) else ""


def kill_members(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    members, hosts = _group(cluster).members, _some(rng)
    for host in hosts:
        members[host].kill()
    return Fault(" ".join(hosts), lambda: "" if any(members[host].runs for host in hosts) else "dead")


def freeze_members(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    hosts, effect = _some(rng), _avoided(cluster, "")
    for host in hosts:
        _group(cluster).members[host].tell(signal.SIGSTOP)
    return Fault(" ".join(hosts), effect)


def fill_members(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """The disk stays full only until the member has given up its blocks."""
    group, hosts = _group(cluster), _some(rng)
    before = {path for host in hosts for path in group.blocks(host)}
    for host in hosts:
        group.disks[host].fill(0)
    return Fault(
        " ".join(hosts), lambda: f"{lost} blocks given up" if (lost := sum(not one.exists() for one in before)) else ""
    )


def flip_cached_bits(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """In every block of one member, which may be a mount."""
    host, damaged = rng.choice([*HOSTS, *cluster.mounts]), {}
    for path in sorted(_group(cluster).blocks(host)):
        with contextlib.suppress(FileNotFoundError), open(path, "r+b", buffering=0) as file:
            for at in rng.sample(range(os.fstat(file.fileno()).st_size), _FLIPS):
                os.pwrite(file.fileno(), bytes([os.pread(file.fileno(), 1, at)[0] ^ 1 << rng.randrange(8)]), at)
            damaged[path] = hash(file.readall())

    def is_gone(path: Path) -> bool:
        with contextlib.suppress(FileNotFoundError):
            return hash(path.read_bytes()) != damaged[path]
        return True

    return Fault(host, lambda: f"{gone} of {len(damaged)} blocks replaced" if (gone := sum(map(is_gone, damaged))) else "")


def _forge(cluster: Cluster, kind: str, why: str, rng: random.Random) -> Fault:
    host, effect = rng.choice(HOSTS), _avoided(cluster, why)
    _group(cluster).forge(host, kind)
    return Fault(host, effect)


def impostor(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _forge(cluster, "impostor", "cannot prove", rng)


def liar(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _forge(cluster, "liar", "wrong data", rng)


def trickler(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _forge(cluster, "trickler", "the store is faster", rng)


def old_key(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """The volume gets a new key and all data is encrypted again, while one member has only the old key."""
    group, host = _group(cluster), rng.choice(HOSTS)
    assert group.key_file is not None
    group.mount_with_key(host, Path(shutil.copy(group.key_file, group.home / "old.key")))
    group.keelfs("volume", "key", "create", "--add", group.key_file)
    said = group.keelfs("volume", "key", "rotate", group.url, "--reencrypt", "--key-file", group.key_file)
    for log in re.findall(r"\(log (\S+)\)", said):  # it is outside the run's folder
        Path(log).unlink(missing_ok=True)
    before = group.blocks(host)
    return Fault(host, lambda: f"keeps {new} blocks of the new key" if (new := len(group.blocks(host) - before)) else "")
