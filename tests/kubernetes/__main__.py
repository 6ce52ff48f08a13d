"""Manages a cluster that keeps running between runs of pytest: `python -m tests.kubernetes COMMAND`.

up [VALUES]      start one with the chart, and print KEELFS_TEST_CLUSTER, which the tests and the other commands read
bare             the same without the chart
reload [VALUES]  load the code of this checkout, upgrade the release, and restart the driver. VALUES is a JSON object
run COMMAND...   run kubectl, helm or another program in the cluster's network
node N COMMAND...  run a program inside node N
show             print pods, events and logs
down             remove the cluster
manifests        render the plain manifests from the chart; it needs no cluster
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

from tests.kubernetes.harness import chart, containers
from tests.kubernetes.harness.cluster import Kubernetes, start_keeper
from tests.kubernetes.harness.release import Release
from tests.kubernetes.harness.report import describe


def _start() -> Kubernetes:
    cluster, _ = start_keeper(outlives_us=True)
    print(f"export KEELFS_TEST_CLUSTER={cluster.site.directory}", flush=True)
    cluster.start()
    return cluster


def _existing_cluster() -> Kubernetes:
    return Kubernetes(Path(os.environ.get("KEELFS_TEST_CLUSTER") or sys.exit("set KEELFS_TEST_CLUSTER as `up` has printed it")))


def _reload(cluster: Kubernetes, values: str = "{}") -> None:
    containers.build(cluster.images)
    cluster.load_images()
    release = Release(cluster)
    for kind in ("deployment", "daemonset"):
        for item in release.namespace.list(kind):
            labels = ",".join(f"{key}={value}" for key, value in item["spec"]["selector"]["matchLabels"].items())
            release.namespace.kubectl("delete", "pods", f"--selector={labels}")
    release.install(json.loads(values))


def _exec_in_network(cluster: Kubernetes, *command: str) -> None:
    with cluster.site.network():
        os.execvpe(command[0], command, cluster.site.environment)


def main(words: list[str]) -> None:
    match words:
        case ["up", *values]:
            Release(_start()).install(json.loads("".join(values) or "{}"))
        case ["bare"]:
            _start()
        case ["reload", *values]:
            _reload(_existing_cluster(), *values)
        case ["run", *command]:
            _exec_in_network(_existing_cluster(), *command)
        case ["node", number, *command]:
            _exec_in_network(
                _existing_cluster(), "nsenter", f"--target={_existing_cluster().nodes[f'node{number}'].pid}", "--all", *command
            )
        case ["show"]:
            print(describe(_existing_cluster()))
        case ["down"]:
            _existing_cluster().stop()
        case ["manifests"]:
            chart.MANIFESTS.write_text(chart.manifests())
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main(sys.argv[1:])
