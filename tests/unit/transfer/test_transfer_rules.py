"""The rules of import and export that need no server."""

from __future__ import annotations

import asyncio
import json
from contextlib import closing, nullcontext
from email.utils import formatdate
from functools import partial
from typing import Any
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from keelfs.base.errors import ClientError, FsError
from keelfs.base.part import Part
from keelfs.base.workers import Workers
from keelfs.core.data import sources
from keelfs.core.entry import SetVolume
from keelfs.objects.cloud.bucket import BucketUrl
from keelfs.objects.cloud.http import HttpResponse
from keelfs.objects.foreign.bucket import ForeignBucket, ForeignObject
from keelfs.objects.layout import Origin
from keelfs.objects.volume_settings import VolumeSettings
from keelfs.transfer import importing
from keelfs.transfer.keys import Clashes, key_of, names_of, own_prefixes
from keelfs.transfer.parallel import tasks
from keelfs.transfer.report import FAILURES_KEPT, Outcome, Skipped, TransferOptions, TransferReport
from keelfs.transfer.tree import TransferTree
from tests.kit.core.core_world import World

pytestmark = pytest.mark.full


@pytest.mark.parametrize("key", ["", "/a", "a/", "a//b", ".", "a/./b", "..", "../a", "a/..", "a\0b", "é" * 128])
def test_a_key_that_is_not_a_valid_path_is_skipped(key: str) -> None:
    with pytest.raises(Skipped):
        names_of(key)


def test_unusual_names_round_trip_between_keys_and_paths() -> None:
    names = names_of(key := f".../ ./a\\..\\b/{'x' * 255}/é\n%2F")
    assert (len(names), key_of("p/", names)) == (5, f"p/{key}")


@pytest.mark.parametrize("names", [[b"\xff"], [b"x" * 255] * 4])
def test_a_path_that_is_not_a_valid_key_is_skipped(names: list[bytes]) -> None:
    with pytest.raises(Skipped):
        key_of("p/", names)


@given(st.sets(st.text("a./0", min_size=1, max_size=4), max_size=30))
def test_a_key_that_is_also_a_directory_prefix_is_reported_as_a_clash(keys: set[str]) -> None:
    clashes, listing = Clashes(), [*(ForeignObject(key, 1, 0, "", "") for key in sorted(keys)), None]
    decided = sorted((foreign.key, clash) for listed in listing for foreign, clash in clashes.add(listed))
    assert decided == [(key, any(other.startswith(f"{key}/") for other in keys)) for key in sorted(keys)]


def test_the_volume_owns_its_prefixes_in_each_of_its_stores() -> None:
    settings = VolumeSettings(
        "s3://b/new", origins={1: Origin("old", False)}, previous_store="s3://c", mirror_store="file:///b"
    )
    assert own_prefixes("v", settings, "b") == ("new/_backups/", "new/v/", "new/old/")
    assert own_prefixes("v", settings, "c") == ("_backups/", "v/", "old/")
    assert own_prefixes("v", settings, "d") == ()


@pytest.mark.parametrize(
    "settings",
    [{"sources": "s3://b"}, {"sources": ["file:///etc"]}, {"sources": [1]}, {"sources": ["s3://b"] * 65}],
)
def test_invalid_import_sources_are_refused(settings: dict[str, Any]) -> None:
    with pytest.raises(FsError):
        sources.checked(settings)


def test_a_volume_cannot_have_both_import_sources_and_presigned_access() -> None:
    world = World()

    def refusal(**changes: object) -> str:
        return world.serve(SetVolume(world.volume, json.dumps(changes))).detail

    assert not refusal(sources=["s3://b"])
    assert "both sources and presigned" in refusal(data_access="presigned")
    assert not refusal(data_access="presigned", sources=[])
    assert "both sources and presigned" in refusal(sources=["s3://b"])


def test_a_report_counts_all_failures_but_keeps_a_bounded_number() -> None:
    report = TransferReport()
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


@pytest.mark.parametrize(
    ("parts", "error"),
    [
        ([{"etag": '"a"'}] * 2, ""),
        ([{"etag": '"a"'}, {"etag": '"b"'}], "was replaced"),
        ([{"x-amz-version-id": "a"}] * 2, ""),
        ([{"x-amz-version-id": "a"}, {"x-amz-version-id": "b"}], "was replaced"),
        ([{"etag": 'W/"a"', "x-amz-version-id": "null"}] * 2, "no ETag"),
        ([{"last-modified": formatdate(5, usegmt=True)}] * 2, "no ETag"),
        ([{"last-modified": formatdate(second, usegmt=True)} for second in (5, 6)], "no ETag"),
        ([{}, {}], "no ETag"),
        ([{}], ""),
    ],
)
def test_parts_without_an_etag_must_be_from_one_upload(parts: list[dict[str, str]], error: str) -> None:
    """The listing has no ETag. `parts` has the headers of each part."""
    size, tree, report = len(parts), mock.create_autospec(TransferTree, instance=True), TransferReport()
    answers = [
        HttpResponse(
            200, {}, b"<ListBucketResult><Contents><Key>a</Key><Size>%d</Size></Contents></ListBucketResult>" % size, None
        )
    ]
    for offset, identity in enumerate(parts):
        headers = {"content-range": f"bytes {offset}-{offset}/{size}", "x-amz-meta-mtime": "1"}
        answers.append(HttpResponse(206, headers | identity, b"x", None))
    tree.find.return_value, tree.create_unnamed.return_value = None, nullcontext(mock.AsyncMock())
    bucket = ForeignBucket(BucketUrl.of("s3://lake"))
    bucket.connection.send = mock.Mock(side_effect=answers)  # type: ignore[method-assign]
    no_packs, options = mock.MagicMock(takes=lambda size: False), TransferOptions("", "", exports=False, jobs=1, copy=True)
    with closing(Workers("transfer", 1)) as threads, mock.patch.object(importing, "PART_BYTES", 1):
        asyncio.run(importing.Import(bucket, tree, mock.Mock(), mock.Mock(), no_packs, (), threads, options, report).run(b"/"))
    assert [error in failure.why for failure in report.failures] == ([True] if error else [])
    assert tree.publish.called == (not error)


def test_each_key_belongs_to_exactly_one_part_that_is_stable_across_releases() -> None:
    parts = [Part.parse(f"{index}/7") for index in range(7)]
    owners = [[part.index for part in parts if part.owns(b"shard-%05d.tar" % (7 * number))] for number in range(700)]
    assert {len(key_owners) for key_owners in owners} == {1}
    assert min(owners.count([index]) for index in range(7)) > 70
    assert owners[:8] == [[5], [6], [2], [1], [1], [2], [5], [4]]


@pytest.mark.parametrize("text", ["3/3", "0/0", "-1/3", "1", "", "/3", "$(JOB_COMPLETION_INDEX)/3"])
def test_the_error_for_an_invalid_part_explains_the_valid_range(text: str) -> None:
    with pytest.raises(ClientError, match="from 0 to N - 1"):
        Part.parse(text)
