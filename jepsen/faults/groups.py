"""Faults of cache group members: kills, pauses, slow replies, full disks, corrupt or forged blocks, and missing keys."""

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


def _random_hosts(rng: random.Random) -> list[str]:
    return rng.sample(HOSTS, rng.randint(1, len(HOSTS)))


def _avoided(cluster: Cluster, reason: str) -> Callable[[], str]:
    """Return an effect function that reports how often, from now on, the mounts log avoiding a member for `reason`."""

    def count() -> int:
        lines = (line for mount in cluster.mounts.values() for line in mount.log.read_text(errors="replace").splitlines())
        return sum("avoiding a member" in line and reason in line for line in lines)

    before = count()
    return lambda: f"mounts avoided it {times} times" if (times := count() - before) else ""


def kill_members(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    members, hosts = _group(cluster).members, _random_hosts(rng)
    for host in hosts:
        members[host].kill()
    return Fault(" ".join(hosts), lambda: "" if any(members[host].runs for host in hosts) else "dead")


def freeze_members(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    hosts, effect = _random_hosts(rng), _avoided(cluster, "")
    for host in hosts:
        _group(cluster).members[host].send_signal(signal.SIGSTOP)
    return Fault(" ".join(hosts), effect)


def fill_members(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Fill the disks of random members. A disk stays full only until its member evicts blocks."""
    group, hosts = _group(cluster), _random_hosts(rng)
    before = {path for host in hosts for path in group.blocks(host)}
    for host in hosts:
        group.disks[host].fill(0)

    def effect() -> str:
        evicted = sum(not path.exists() for path in before)
        return f"{evicted} blocks evicted" if evicted else ""

    return Fault(" ".join(hosts), effect)


def flip_cached_bits(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Flip bits in every cached block of one member, which may be a mount."""
    host = rng.choice([*HOSTS, *cluster.mounts])
    damaged = {}
    for path in sorted(_group(cluster).blocks(host)):
        with contextlib.suppress(FileNotFoundError), open(path, "r+b", buffering=0) as file:
            for offset in rng.sample(range(os.fstat(file.fileno()).st_size), _FLIPS):
                byte = os.pread(file.fileno(), 1, offset)[0]
                mask = 1 << rng.randrange(8)
                os.pwrite(file.fileno(), bytes([byte ^ mask]), offset)
            damaged[path] = hash(file.readall())

    def is_gone(path: Path) -> bool:
        with contextlib.suppress(FileNotFoundError):
            return hash(path.read_bytes()) != damaged[path]
        return True

    return Fault(host, lambda: f"{gone} of {len(damaged)} blocks replaced" if (gone := sum(map(is_gone, damaged))) else "")


def _forge(cluster: Cluster, kind: str, reason: str, rng: random.Random) -> Fault:
    host, effect = rng.choice(HOSTS), _avoided(cluster, reason)
    _group(cluster).forge(host, kind)
    return Fault(host, effect)


def impostor(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _forge(cluster, "impostor", "cannot prove", rng)


def liar(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _forge(cluster, "liar", "wrong data", rng)


def trickler(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    return _forge(cluster, "trickler", "the store is faster", rng)


def old_key(cluster: Cluster, leader: str, rng: random.Random) -> Fault:
    """Rotate the volume key and re-encrypt all data, while one member has only the old key."""
    group, host = _group(cluster), rng.choice(HOSTS)
    assert group.key_file is not None
    group.mount_with_key(host, Path(shutil.copy(group.key_file, group.home / "old.key")))
    group.keelfs("volume", "key", "create", "--add", group.key_file)
    output = group.keelfs("volume", "key", "rotate", group.url, "--reencrypt", "--key-file", group.key_file)
    for log in re.findall(r"\(log (\S+)\)", output):  # this log is outside the run's directory
        Path(log).unlink(missing_ok=True)
    before = group.blocks(host)
    return Fault(host, lambda: f"keeps {new} blocks of the new key" if (new := len(group.blocks(host) - before)) else "")
