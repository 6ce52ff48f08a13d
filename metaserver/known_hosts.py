"""Keeps the IP addresses of all nodes that a server may have to call, so that it needs no name server when that time comes.

The answers are also saved in the data directory. So a server can restart while all name servers are down.
"""

from __future__ import annotations

import asyncio
import json
from functools import partial
from typing import TYPE_CHECKING, Final

from keelfs.base.addresses import LOCALHOST, hosts_of, ip_of
from keelfs.base.local_files import drafting
from keelfs.base.log import get_logger
from keelfs.base.resolver import resolver
from keelfs.base.tasks import in_daemon_thread
from keelfs.core.cluster import mirror, positions

if TYPE_CHECKING:
    from pathlib import Path

    from keelfs.metaserver.resources import ServerResources

_log = get_logger(__name__)

FILE: Final = "state/hosts.json"
CHECK_S: Final = 1.0  # for new names and new answers
REFRESH_S: Final = 30.0
_BYTES_MAX: Final = 1 << 20

Answers = dict[str, list[str]]


def restore(data_dir: Path) -> None:
    """Give the resolver the saved answers. They can be looked up again, so a damaged file is ignored."""
    try:
        with open(data_dir / FILE, "rb") as file:
            resolver.restore({host: list(map(str, ips)) for host, ips in json.loads(file.read(_BYTES_MAX)).items()})
    except FileNotFoundError:
        pass
    except (OSError, ValueError, TypeError, AttributeError, RecursionError) as error:
        _log.warning("cannot read the saved addresses of other nodes", path=str(data_dir / FILE), why=str(error))


async def run(resources: ServerResources) -> None:
    """Look the names up, and save the answers, until cancelled."""
    asked_s: dict[str, float] = {}
    saved: Answers = {}
    while True:
        now_s, names = resources.clock(), _names(resources)
        due = [name for name in names if name not in asked_s or now_s - asked_s[name] >= REFRESH_S]
        resolver.prefetch(due)
        asked_s = {name: now_s if name in due else asked_s[name] for name in names}
        answers = {name: sorted(ips) for name in names if (ips := resolver.known(name))}
        if answers != saved:
            try:
                await in_daemon_thread(partial(_save, resources.config.data_dir, answers))
                saved = answers
            except OSError:
                pass  # the node reports a full or failing disk anyway, and the next round tries again
        await asyncio.sleep(CHECK_S)


def _names(resources: ServerResources) -> list[str]:
    config, source = resources.config, mirror.find(resources.store)
    addresses = [config.listen, config.admin, config.peer_listen or ""]
    addresses += [address for member in resources.members() for address in (member.peer, member.client, member.admin)]
    addresses += [position.source for position in positions.all_positions(resources.store)]
    addresses += [source.source, source.through] if source is not None else []
    return [host for host in hosts_of(*addresses) if ip_of(host) is None and host != LOCALHOST]


def _save(data_dir: Path, answers: Answers) -> None:
    with drafting(data_dir / FILE) as file:
        file.write(json.dumps(answers, indent=1).encode() + b"\n")
