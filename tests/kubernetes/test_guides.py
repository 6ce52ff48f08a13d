"""The two guides for Kubernetes work word by word on a fresh cluster: all their blocks that begin with ```sh kubernetes.

A line `# -> PATTERN` is what the output of its block must contain next, as in tests/test_docs_examples.py. Only the names
that a reader must replace are replaced. The image goes through a real registry.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.kubernetes.harness import containers, registry
from tests.kubernetes.harness.cluster import Kubernetes
from tests.kubernetes.harness.control_plane import S3_ENDPOINT, S3_KEYS
from tests.kubernetes.harness.site import ROOT
from tests.test_docs_examples import Block, unmatched

GUIDES = ("docs/guides/kubernetes.md", "docs/operations/kubernetes-for-administrators.md")
LARGE_JOBS = "docs/guides/large-jobs.md"  # test_large_jobs.py runs it
_BLOCK = re.compile(r"^```sh kubernetes\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_MARK = "######## "
_READERS_OWN = {
    "registry.example.org/tools": containers.WORKLOAD,
    "registry.example.org": registry.NAME,
    "https://s3.example.org": S3_ENDPOINT,
    "my-key": S3_KEYS["AWS_ACCESS_KEY_ID"],
    "my-secret": S3_KEYS["AWS_SECRET_ACCESS_KEY"],
}


def blocks_of(guide: str) -> list[Block]:
    text = (ROOT / guide).read_text()
    for example, real in _READERS_OWN.items():
        text = text.replace(example, real)
    return [Block(f"{guide}:{len(text[: match.start()].splitlines()) + 1}", match[1], False) for match in _BLOCK.finditer(text)]


def checkout(place: Path) -> Path:
    """One in which `make image` may write."""
    for name in ("Makefile", ".ci", "keelfs", "packaging"):
        (place / name).symlink_to(ROOT / name)
    return place


@pytest.mark.parametrize("guide", [*GUIDES, LARGE_JOBS])
def test_every_command_of_a_guide_is_run_and_checked(guide: str) -> None:
    blocks = blocks_of(guide)
    assert len(blocks) == (ROOT / guide).read_text().count("```sh") > 3
    assert all(block.expected for block in blocks)


@pytest.mark.soak
def test_a_reader_can_follow_both_guides(own_kubernetes: Kubernetes, home: Path) -> None:
    site = own_kubernetes.site
    start = f"exec 2>&1; cd {checkout(home)}; export BASE=mmdebstrap; PATH=$PATH:{registry.start(site)}\n"
    for guide in GUIDES:
        blocks = blocks_of(guide)
        script = start + "".join(f"echo; echo '{_MARK}{block.name}'\n{block.script}" for block in blocks)
        done = site.run("bash", "-e", "-o", "pipefail", "-c", script, check=False, limit_s=1200)
        print(done.stdout)
        outputs = dict(part.partition("\n")[::2] for part in done.stdout.split(_MARK)[1:])
        assert done.returncode == 0, f"{list(outputs)[-1]} failed"
        for block in blocks:
            missing = unmatched(block.expected, outputs[block.name])
            assert missing is None, f"{block.name}: the output has no (further) line with {missing!r}"
