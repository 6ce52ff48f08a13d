"""The commands that list Raft groups and place volumes in them."""

from __future__ import annotations

import json
from typing import Any

from tests.kit.real.cluster import Cluster, keelfs


def list_groups(server: str) -> list[dict[str, Any]]:
    groups: list[dict[str, Any]] = json.loads(keelfs("cluster", "group", "list", server, "--json").stdout)
    return groups


def create(cluster: Cluster, name: str, group: int) -> None:
    cluster.keelfs("format", cluster.url_of(name), "--store", cluster.store, "--group", group)


def volumes(cluster: Cluster, group: int) -> list[str]:
    with cluster.admin() as client:
        return [volume.name for volume in client.of_group(group).own_volumes()]
