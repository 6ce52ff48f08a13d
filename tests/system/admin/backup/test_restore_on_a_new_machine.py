"""The machine on which a cluster is restored has the node's certificates, and no settings."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from pathlib import Path

from keelfs.objects import ownership
from keelfs.objects.stores import open_store
from keelfs.tls.certificates import make_ca, make_node
from tests.kit.real.cluster import VOLUME, Cluster, keelfs


def test_a_restore_needs_the_nodes_certificate_to_probe_the_old_cluster(home: Path) -> None:
    with Cluster(home) as cluster:
        cluster.start()
        with cluster.admin() as client:
            client.flush_backups()
    with closing(open_store(cluster.store)) as store:
        owner = ownership.read(store, VOLUME)
        assert owner is not None
        ownership.write(store, VOLUME, replace(owner, admins="0.0.0.0:1"))  # not a loopback address, yet refused at once
    make_ca(certs := home / "certs")
    make_node(certs, "n1", ["127.0.0.1"])

    refused = keelfs("backup", "restore", cluster.store, "--data", home / "single", check=False)
    assert (refused.returncode, "it cannot be asked" in refused.stderr) == (1, True)
    node = ("--name", "n1", "--listen", cluster.address, "--certs", certs)
    keelfs("backup", "restore", cluster.store, "--data", home / "node", *node)
