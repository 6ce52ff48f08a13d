"""The rules of import and export that need no server."""

from __future__ import annotations

import asyncio
import json
from functools import partial
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fuseclient.errors import FsError
from fuseclient.objects.foreign.bucket import Foreign
from fuseclient.objects.layout import Origin
from fuseclient.volume_settings import VolumeSettings
from keelfs.transfer.keys import Clashes, key_of, names_of, own_prefixes
from keelfs.transfer.parallel import tasks
from keelfs.transfer.report import FAILURES_KEPT, Outcome, Report, Skipped
from metaserver.core.data import sources
from metaserver.core.entry import RaiseFormat, SetVolume
from tests.core.core_world import World


@pytest.mark.parametrize("key", ["", "/a", "a/", "a//b", ".", "a/./b", "..", "../a", "a/..", "a\0b", "é" * 128])
def test_a_key_that_is_no_path_is_refused(key: str) -> None:
    with pytest.raises(Skipped):
        names_of(key)


def test_odd_names_are_kept() -> None:
    names = names_of(key := f".../ ./a\\..\\b/{'x' * 255}/é\n%2F")
    assert (len(names), key_of("p/", names)) == (5, f"p/{key}")


@pytest.mark.parametrize("names", [[b"\xff"], [b"x" * 255] * 4])
def test_a_path_that_is_no_key_is_refused(names: list[bytes]) -> None:
    with pytest.raises(Skipped):
        key_of("p/", names)


@given(st.sets(st.text("a./0", min_size=1, max_size=4), max_size=30))
def test_each_key_that_is_also_a_prefix_is_found(keys: set[str]) -> None:
    clashes, listing = Clashes(), [*(Foreign(key, 1, 0, "", "") for key in sorted(keys)), None]
    decided = sorted((one.key, clash) for found in listing for one, clash in clashes.add(found))
    assert decided == [(key, any(other.startswith(f"{key}/") for other in keys)) for key in sorted(keys)]


def test_the_volume_owns_its_prefixes_in_each_of_its_stores() -> None:
    settings = VolumeSettings(
        "s3://b/new", origins={1: Origin("old", False)}, previous_store="s3://c", mirror_store="file:///b"
    )
    assert own_prefixes("v", settings, "b") == ("new/v/", "new/_backups/v/", "new/old/", "new/_backups/old/")
    assert own_prefixes("v", settings, "c")[0] == "v/"
    assert own_prefixes("v", settings, "d") == ()


@pytest.mark.parametrize(
    "settings",
    [{"sources": "s3://b"}, {"sources": ["file:///etc"]}, {"sources": [1]}, {"sources": ["s3://b"] * 65}],
)
def test_invalid_sources_are_refused(settings: dict[str, Any]) -> None:
    with pytest.raises(FsError):
        sources.checked(settings)


def test_sources_need_format_6_and_exclude_presigned_urls() -> None:
    world = World()

    def refusal(**changes: object) -> str:
        return world.serve(SetVolume(world.volume, json.dumps(changes))).detail

    world.serve(RaiseFormat(5))
    assert "cannot be changed" in refusal(sources=["s3://b"])
    world.serve(RaiseFormat(6))
    assert not refusal(sources=["s3://b"])
    assert "both sources and presigned" in refusal(data_access="presigned")
    assert not refusal(data_access="presigned", sources=[])
    assert "both sources and presigned" in refusal(sources=["s3://b"])


def test_a_report_keeps_few_failures() -> None:
    report = Report()
    for number in range(1000):
        with report.attempt(str(number)):
            raise Skipped(f"why {number}")
    assert (report.files[Outcome.FAILED], len(report.failures), len(report.reasons)) == (1000, FAILURES_KEPT, 0)


def test_a_failed_task_cancels_the_others_and_frees_their_slots() -> None:
    started: list[int] = []

    async def work(number: int) -> None:
        started.append(number)
        if number == 2:
            raise Skipped("third")
        await asyncio.Event().wait()

    async def fill(slots: asyncio.Semaphore) -> None:
        async with tasks(slots) as start:
            for number in range(100):
                await start(partial(work, number))

    async def run() -> None:
        with pytest.raises(Skipped, match="third"):
            await fill(slots := asyncio.Semaphore(3))
        for _ in range(3):
            await slots.acquire()
        assert slots.locked()

    asyncio.run(run())
    assert started == [0, 1, 2]
