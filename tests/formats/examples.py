"""Writes and opens the stored examples of a release, in releases/VERSION:

    files.tar.gz     what that release wrote, and the descriptors of its .proto files
    expected.json    what each of the READERS returned then

Writers and readers work in the current directory. Readers return only plain data, so no renaming changes what is expected.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

from tests.formats import history, objects, proto_changes, servers, takeover
from tests.kit.repository import ROOT

RELEASES = Path(__file__).with_name("releases")
DESCRIPTORS = Path("protos.binpb")

#: The cheapest come first.
READERS = {
    "blocks": objects.read_blocks,
    "other objects": objects.read_others,
    "experimental objects": objects.read_reference,
    "node files": servers.read_node_files,
    "setup files": servers.read_setup_files,
    "archive notes": history.read_notes,
    "takeover records": takeover.read,
    "operations": history.read_stable,
    "experimental operations": history.read_all,
    "node": servers.read_node,
    "single server": servers.read_single_server,
    "dumps": servers.read_dumps,
    "backups": servers.read_backups,
}


def releases() -> list[Path]:
    """List the folders of the releases, the oldest first."""
    return sorted(RELEASES.iterdir(), key=lambda folder: [int(part) for part in folder.name.split(".")])


def expected(release: Path) -> dict[str, Any]:
    return json.loads((release / "expected.json").read_text())


@contextmanager
def unpacked(release: Path) -> Iterator[None]:
    """Change into a temporary copy of a release's files."""
    with tempfile.TemporaryDirectory() as directory, chdir(directory):
        subprocess.run(["tar", "-xf", release / "files.tar.gz"], check=True)
        yield


def read(release: Path, example: str) -> Any:
    with unpacked(release):
        return json.loads(json.dumps(READERS[example]()))


def check(release: Path, example: str) -> None:
    """Fail unless this code reads an example as its release did."""
    actual, recorded = read(release, example), expected(release)[example]
    differences = {name: (value, actual.get(name)) for name, value in recorded.items() if actual.get(name) != value}
    assert actual == recorded, (
        f"see 'Change a format' in CONTRIBUTING.md. Expected and read: {differences or (recorded, actual)}"
    )


def check_round_trip() -> None:
    """Fail unless this code can write examples, and read them again."""
    with tempfile.TemporaryDirectory() as directory:
        generate(Path(directory, "new"))


def generate(release: Path, changelog: Path = ROOT / "CHANGELOG.md") -> None:
    """Write the examples into a release's folder.

    Raises FileExistsError if the folder exists and the changelog lists that release.
    """
    if release.exists() and re.search(rf"(?m)^## \W?{re.escape(release.name)}\b", changelog.read_text()):
        raise FileExistsError(f"{release.name} is released, so its examples must stay; name the next version with RELEASE=")
    with tempfile.TemporaryDirectory() as directory, chdir(directory), _neutral_machine():
        objects.write()
        history.write()
        servers.write()
        takeover.write()
        DESCRIPTORS.write_bytes(proto_changes.current().SerializeToString())
        release.mkdir(parents=True, exist_ok=True)
        subprocess.run(["tar", "-cSzf", release / "files.tar.gz", "--owner=0", "--group=0", "--exclude=./tmp", "."], check=True)
    contents = {example: read(release, example) for example in READERS}
    (release / "expected.json").write_text(json.dumps(contents, indent=1, sort_keys=True) + "\n")


@contextmanager
def _neutral_machine() -> Iterator[None]:
    """Keep this machine's name and umask out of the examples."""
    umask = os.umask(0o022)
    try:
        with mock.patch("socket.gethostname", return_value="laptop"):
            yield
    finally:
        os.umask(umask)
