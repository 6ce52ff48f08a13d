"""One reader follows three nodes while leaders are killed and nodes return: it receives every change once, in order."""

from __future__ import annotations

import threading
from pathlib import Path

from keelfs.admin_client import AdminClient
from keelfs.changes import Changes, Position
from tests.kit.real.cluster import VOLUME, Cluster

FILES = 120


def test_a_reader_survives_the_loss_of_nodes(home: Path) -> None:
    with Cluster(home, 3) as cluster:
        cluster.start()
        mount = cluster.mount("one")
        client = AdminClient(cluster.plan.admin_addresses, tls=cluster.plan.client_tls)
        seen: list[bytes | None] = []

        def follow() -> None:
            with Changes(client, volume=VOLUME, after=Position(0), done=True) as changes:
                for change in changes:
                    if change.op == "create":
                        seen.append(change.path)
                        if len(seen) == FILES:
                            return

        reader = threading.Thread(target=follow)
        reader.start()
        for number in range(FILES):
            (mount / f"f{number}").touch()
            if number % 40 == 20:  # the node that is read from is the first one that answers
                victim = next(node.name for node in cluster.plan.nodes) if number == 20 else cluster.leader()
                cluster.kill(victim)
                cluster.nodes[victim].start()
                cluster.healthy()
        reader.join(120)
        assert seen == [b"/f%d" % number for number in range(FILES)]
        cluster.unmount("one")
