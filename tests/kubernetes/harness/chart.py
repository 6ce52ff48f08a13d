"""The Helm chart without a cluster, and the plain manifests that are rendered from it."""

from __future__ import annotations

import subprocess
from typing import Final

from tests.kit.real import programs
from tests.kubernetes.harness.site import ROOT

CHART: Final = ROOT / "packaging/helm/keelfs"
MANIFESTS: Final = ROOT / "packaging/kubernetes/keelfs.yaml"
EXAMPLE: Final = ("--namespace=keelfs", "--set=store.url=s3://my-bucket", "--set=store.secret=bucket")
_HEADER: Final = """\
# KeelFS without Helm: the chart with its default values. `make manifests` writes this file.
# Replace localhost/keelfs and s3://my-bucket, and create the namespace and the Secret as in docs/guides/kubernetes.md.
"""


def helm(*words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([programs.helm(), *words], capture_output=True, text=True, check=False)


def rendered(*settings: str) -> str:
    """The chart with the example's values, and with settings such as `meta.replicas=1`."""
    process = helm("template", "keelfs", str(CHART), "--no-hooks", *EXAMPLE, *(f"--set={setting}" for setting in settings))
    assert process.returncode == 0, process.stderr
    return process.stdout


def manifests() -> str:
    return _HEADER + rendered()
