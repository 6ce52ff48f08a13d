"""The storage classes of an object store, and their prices."""

from __future__ import annotations

import json

import pytest

from keelfs.client.session.write_classes import CLASS_BYTES_MIN
from keelfs.core.errors import FsError
from keelfs.core.lifecycle.classes import StoreClasses
from keelfs.core.settings import parse_settings
from keelfs.objects.cloud.bucket import CLOUDS


def classes(store: str, **prices: float) -> StoreClasses:
    return StoreClasses.of(json.dumps({"store": store, "prices": prices}))


def test_the_core_and_the_cloud_clients_agree_on_storage_classes() -> None:
    for scheme, cloud in CLOUDS.items():
        store_classes = classes(f"{scheme}://bucket")
        assert store_classes.default.name == cloud.standard_class
        assert max(storage_class.minimum_bytes for storage_class in store_classes.known.values()) <= CLASS_BYTES_MIN


def test_a_configured_price_overrides_the_default_or_declares_a_new_storage_class() -> None:
    store_classes = classes("s3://bucket?storage_class=STANDARD_IA", STANDARD_IA=8, DISKS=1)
    assert store_classes.named("").monthly_cost(1) == 1 / 1024  # as for 128 KiB
    assert not store_classes.objection("DISKS", for_new_data=True)
    assert "--price TAPES=" in store_classes.objection("TAPES")
    assert not store_classes.objection("GLACIER")
    assert "move=GLACIER" in store_classes.objection("GLACIER", for_new_data=True)
    assert "is a directory" in classes("file:///objects", DISKS=1).objection("DISKS")


def test_a_class_name_in_the_wrong_case_gets_a_spelling_hint() -> None:
    assert classes("s3://bucket").objection("glacier_ir").endswith("; write GLACIER_IR")


@pytest.mark.parametrize("prices", ["[]", '{"A": -1}', '{"A": NaN}', '{"A": true}', '{"A": "1"}', '{"a b": 1}'])
def test_wrong_prices_are_refused(prices: str) -> None:
    with pytest.raises(FsError, match="price"):
        parse_settings(f'{{"prices": {prices}}}')
