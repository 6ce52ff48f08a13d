"""KeelFS works with the lowest versions that pyproject.toml declares."""

from __future__ import annotations

import re
import subprocess
import tomllib
from importlib.metadata import distributions
from pathlib import Path
from typing import Final

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

ROOT: Final = Path(__file__).resolve().parents[2]
LOWEST: Final = ROOT / ".venv/lowest"

#: Together, these tests use every library.
TESTS: Final = (
    "unit/cli/test_guidance.py::test_every_command_shows_its_help",
    "unit/cli/test_console.py",
    "unit/csi/test_sidecar.py",
    "unit/metaserver/access/test_decoding.py",
    "unit/metaserver/proxy/test_detours.py::test_another_cluster_reaches_the_leader_through_a_follower",
    "unit/metaserver/test_server_admin.py",
    "unit/objects/cloud/test_bucket_policies.py",
    "unit/objects/cloud/test_cloud_credentials.py",
    "unit/objects/cloud/test_cloud_faults.py",
    "unit/objects/test_encoded_blocks.py",
    "system/api/test_api_access.py",
    "system/api/test_api_calls.py",
    "system/cli/test_cli_profile.py::test_slow_operations_are_traced_and_a_dead_collector_is_harmless",
    "system/cli/test_cli_profile.py::test_the_report_and_metrics_of_a_mount_count_operations_and_bytes_exactly[kernel]",
    "system/cluster/test_essentials.py",
    "system/dashboard/test_http.py",
    "system/ecosystem/test_fsspec.py",
    "system/ecosystem/test_fsspec_caches.py::test_a_failed_read_leaves_no_wrong_bytes_in_the_cache",
    "system/encoding/test_live_volumes.py::test_an_encrypted_volume_leaves_no_plaintext",
    "system/gateway/test_s3_objects.py::test_the_s3_gateway_and_a_mount_see_each_others_changes_at_once",
    "system/gateway/test_s3_objects.py::test_the_transfer_manager_uploads_copies_and_downloads_in_parts",
    "system/gateway/test_webdav.py",
)

IMPORT_ALL: Final = """
import pkgutil, keelfs
for module in pkgutil.walk_packages(keelfs.__path__, "keelfs."):
    if not module.name.endswith(".__main__") and "pyfuse3" not in module.name:
        __import__(module.name)
"""


def minimums() -> dict[str, Version]:
    """Return the lowest declared version of each library. pyfuse3 is left out, because it has only one."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = [
        line for name, lines in project["optional-dependencies"].items() if name not in ("dev", "pyfuse3") for line in lines
    ]
    return {
        requirement.name: min(Version(bound.version) for bound in requirement.specifier)
        for requirement in map(Requirement, project["dependencies"] + extras)
    }


def run(*command: str | Path) -> None:
    process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stdout + process.stderr


def test_generated_code_accepts_the_lowest_declared_protobuf_and_grpcio() -> None:
    code = "".join(path.read_text() for path in ROOT.glob("protos/*_pb2*.py"))
    assert max(map(Version, re.findall(r"Protobuf Python Version: (\S+)", code))) <= minimums()["protobuf"]
    [generator] = re.findall(r"grpcio-tools==(\S+)", (ROOT / "requirements/protoc.lock").read_text())
    assert max(map(Version, [generator, *re.findall(r"GENERATED_VERSION = '(.+)'", code)])) <= minimums()["grpcio"]


@pytest.mark.full
@pytest.mark.needs("fuse")
def test_the_lowest_declared_versions_work(home: Path) -> None:
    run(".ci/setup", "lowest")
    libraries = distributions(path=[str(path) for path in LOWEST.glob("lib/*/site-packages")])
    installed = {canonicalize_name(library.name): Version(library.version) for library in libraries}
    assert {name: installed[name] for name in minimums()} == minimums(), "another library forces a higher version"
    run(LOWEST / "bin/python", "-c", IMPORT_ALL)
    # The libraries' own dependencies are the newest, and deprecate what the old libraries use.
    options = (
        "-q",
        "--tb=short",
        "-Wignore::DeprecationWarning",
        "-pno:cacheprovider",
        "-m",
        "not clouds",
        f"--basetemp={home}",
    )
    run(LOWEST / "bin/python", "-m", "pytest", *options, *(f"tests/{name}" for name in TESTS))
