"""Storage class changes, archives and restores, against each emulator that supports them and against a store with faults."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing

import pytest

from keelfs.objects.cloud.store import CloudStore
from keelfs.objects.layout import ObjectNames
from keelfs.objects.object_store import Availability, ObjectArchived, ObjectMissing, ObjectStoreError
from keelfs.objects.tiered_store import TieredStore, UnderlyingStore, has_block
from tests.kit.stores.emulators import MARKS
from tests.kit.stores.fake_store import Call, FakeStore, google_key
from tests.kit.stores.memory_store import MemoryStore
from tests.kit.stores.object_servers import Bucket

Connect = Callable[[str], CloudStore]


@pytest.fixture
def emulated(request: pytest.FixtureRequest, fake: FakeStore, connect: Connect, monkeypatch: pytest.MonkeyPatch) -> CloudStore:
    if request.param == "fake":
        url, fake.bucket.restores_at_once = f"s3://bucket/a b+c?endpoint={fake.endpoint}", True
    elif request.param == "moto":
        with closing(Bucket(request.getfixturevalue("moto"))) as bucket:
            url = bucket.url
    else:
        url = request.getfixturevalue("emulators").new_bucket(request.param, monkeypatch)
    store = connect(url)
    store.put("x", [b"data"])
    return store


@pytest.mark.full
@pytest.mark.parametrize(
    ("emulated", "name"),
    [
        ("fake", "STANDARD_IA"),
        ("moto", "GLACIER_IR"),
        pytest.param("minio", "REDUCED_REDUNDANCY", marks=MARKS),
        pytest.param("azurite", "Cool", marks=MARKS),
    ],
    indirect=["emulated"],
)
def test_an_object_can_move_to_another_storage_class_and_back(emulated: CloudStore, name: str) -> None:
    for target_class in ("", name, name, ""):
        emulated.change_class("x", target_class)
        emulated.restore("x")
        assert emulated.state_of("x") == (target_class or emulated.bucket.default_class, Availability.ONLINE)
        assert emulated.get("x") == b"data"
    emulated.put_in_class("new", [b"data"], name)
    assert emulated.state_of("new").storage_class == name
    with pytest.raises(ObjectMissing):
        emulated.change_class("absent", name)


@pytest.mark.full
@pytest.mark.parametrize(
    ("emulated", "name"),
    [("fake", "GLACIER"), ("moto", "DEEP_ARCHIVE"), pytest.param("azurite", "Archive", marks=MARKS)],
    indirect=["emulated"],
)
def test_an_archived_object_is_readable_only_after_a_restore(emulated: CloudStore, name: str) -> None:
    for _ in range(2):
        emulated.change_class("x", name)
    for call in (lambda: emulated.get("x"), lambda: emulated.get("x", -2, 2), lambda: emulated.change_class("x", "")):
        with pytest.raises(ObjectArchived):
            call()
    assert emulated.state_of("x") == (name, Availability.ARCHIVED)
    assert (emulated.size("x"), [info.is_archived for info in emulated.list("x")]) == (4, [True])
    emulated.restore("x")
    assert emulated.state_of("x").is_readable
    emulated.change_class("x", "")
    assert (emulated.get("x"), emulated.state_of("x").availability) == (b"data", Availability.ONLINE)


@pytest.mark.parametrize(
    "emulated", ["moto", *(pytest.param(name, marks=MARKS) for name in ("minio", "azurite", "gcs"))], indirect=True
)
def test_an_unsupported_storage_class_is_a_permanent_error(emulated: CloudStore) -> None:
    with pytest.raises(ObjectStoreError, match="to the class NEARLINE") as caught:
        emulated.change_class("x", "NEARLINE")
    assert (caught.value.transient, emulated.get("x")) == (False, b"data")


def test_a_read_during_a_restore_fails_after_a_single_request(fake: FakeStore, store: CloudStore) -> None:
    store.change_class("x", "GLACIER")
    for _ in range(5):
        store.restore("x")
        fake.seen.clear()
        with pytest.raises(ObjectArchived):
            store.get("x")
        assert [is_native for _, _, is_native, _ in fake.seen] == [True]  # and obstore stays in use
    assert store.state_of("x").availability is Availability.RESTORING
    fake.bucket.finish_restores()
    assert store.state_of("x") == ("GLACIER", Availability.RESTORED)


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (b"  <Error><Code>InternalError</Code></Error>", "InternalError"),
        (b"<html>Welcome</html>", "not that of a store"),
        (b"<CopyObjectResult/>", "left the object in STANDARD"),
    ],
)
def test_status_200_alone_does_not_confirm_a_class_change(
    fake: FakeStore, store: CloudStore, body: bytes, message: str
) -> None:
    fake.fault = lambda call: call.command == "PUT" and call.reply(200, body)
    with pytest.raises(ObjectStoreError, match=message):
        store.change_class("x", "GLACIER")


def test_a_copy_whose_answer_is_lost_is_not_repeated(fake: FakeStore, store: CloudStore) -> None:
    def lose(call: Call) -> None:
        if call.command == "PUT":
            fake.bucket.answer("PUT", call.path, call.fields, b"")
            call.cut()

    fake.fault = lose
    store.change_class("x", "GLACIER_IR")
    assert fake.bucket.copies == ["x"]


def test_a_class_change_uses_the_options_of_the_store_url(fake: FakeStore, store: CloudStore, connect: Connect) -> None:
    connect(f"{store.url}&kms_key=ours&storage_class=ONEZONE_IA").change_class("x", "")
    [headers] = [headers for method, *_, headers in fake.seen if method == "PUT"]
    assert (headers["x-amz-storage-class"], headers["x-amz-server-side-encryption-aws-kms-key-id"]) == ("ONEZONE_IA", "ours")


def test_a_class_change_on_gcs_sends_no_checksum(fake: FakeStore, connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GOOGLE_SERVICE_ACCOUNT_KEY", google_key(fake.endpoint))
    names = iter(("STANDARD", None, "COLDLINE"))
    fake.fault = lambda call: call.reply(200, b"<CopyObjectResult/>", {"x-goog-storage-class": next(names)})
    connect(f"gs://bucket?endpoint={fake.endpoint}").change_class("x", "COLDLINE")
    sent = {name[7:]: value for name, value in fake.seen[1][3].items() if name.startswith("x-goog-")}
    assert sent == {"copy-source": "/bucket/x", "metadata-directive": "REPLACE", "storage-class": "COLDLINE"}


def test_a_tiered_store_reads_an_archived_object_from_its_second_store(store: CloudStore) -> None:
    store.put_in_class("x", [bytes(500)], "GLACIER")
    assert has_block(store, "x", 1000)  # it may be compressed
    first, second = UnderlyingStore("first:", lambda: store), UnderlyingStore("second:", MemoryStore)
    with closing(TieredStore(first, second, primary=first, block_of=ObjectNames("v").block)) as tiered:
        with pytest.raises(ObjectArchived):
            tiered.get("x")
        second.store().put("x", [b"copy"])
        assert (tiered.get("x"), first.avoid_until_s) == (b"copy", 0)
