"""Runs the commands of the guides in the cluster's network."""

from __future__ import annotations

from tests.kubernetes.harness import containers, registry
from tests.kubernetes.harness.control_plane import S3_ENDPOINT, S3_KEYS
from tests.kubernetes.harness.site import Site

LARGE_JOBS = "docs/guides/large-jobs.md"  # test_large_jobs.py runs it
TWO_SITES = "docs/guides/kubernetes-two-sites.md"  # test_two_sites.py runs it
PLACEHOLDERS = {
    "registry.example.org/tools": containers.WORKLOAD,
    "registry.example.org": registry.NAME,
    "https://s3.example.org": S3_ENDPOINT,
    "my-key": S3_KEYS["AWS_ACCESS_KEY_ID"],
    "my-secret": S3_KEYS["AWS_SECRET_ACCESS_KEY"],
}


def in_shell(site: Site, start: str, script: str) -> str:
    """The output of a script that runs in the cluster's network, after the commands `start`."""
    return site.run("bash", "-c", f"{start}\n{script}", check=False, limit_s=1200).stdout
