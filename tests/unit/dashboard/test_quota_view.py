"""The commands and the dashboard judge a quota as the rule that refuses writes does."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from keelfs.admin.volume import quota_view, volume_view
from keelfs.core.inode.usage import UNIT
from keelfs.core.model import Limits, implied_inodes
from keelfs.core.space import quotas
from keelfs.core.space.fullness import QuotaState
from keelfs.dashboard import quota_form
from keelfs.protos import admin_pb2

SIZES = st.sampled_from([0, 1, UNIT, 3 * UNIT, 4 * UNIT - 1, 4 * UNIT])
COUNTS = st.sampled_from([0, 1, 2, implied_inodes(UNIT) - 1, implied_inodes(UNIT), implied_inodes(4 * UNIT)])


@given(st.tuples(SIZES, COUNTS, SIZES, COUNTS).map(lambda four: Limits(*four)), SIZES, COUNTS, SIZES, COUNTS, st.booleans())
def test_a_quota_is_full_exactly_if_it_has_no_room_for_a_block_or_an_inode(limits, size, files, kept, kept_files, is_over):
    account = quotas.NOTHING._replace(bytes=size + kept, files=files + kept_files, limits=limits, since_ns=int(is_over))
    left = quotas.headroom(account, 10**9)
    message = admin_pb2.Quota(
        bytes_used=size,
        files=files,
        kept_bytes_charged=kept,
        kept_inodes_charged=kept_files,
        limits=limits._asdict(),
        grace_left_s=-is_over,
    )
    assert quota_view.fullness(message) == quotas.fullness(account, 10**9)
    is_full = (left.bytes is not None and left.bytes < UNIT) or left.inodes == 0
    assert (quota_view.fullness(message).state is QuotaState.FULL) == is_full


@given(st.integers(1, 1023), st.integers(0, 52))
def test_the_form_shows_a_size_so_that_it_is_read_back_exactly(number, shift):
    text = quota_form._exact(number << shift, quota_form._SIZE_UNITS)
    assert quota_view.set_request(admin_pb2.QuotaAccount(), {"bytes": text}).bytes == number << shift


def test_a_volume_has_the_inode_limit_that_its_capacity_implies():
    volume = admin_pb2.Volume(inodes_used=implied_inodes(UNIT), settings_json=f'{{"capacity_bytes": {UNIT}}}')
    assert volume_view.capacity(volume).state is QuotaState.FULL


def test_a_volume_whose_store_is_lost_is_not_in_service():
    volume = admin_pb2.Volume(settings_json='{"store_lost": "cluster x"}')
    assert volume_view.brief_state(volume) == "store lost, read-only"
    assert volume_view.brief_state(admin_pb2.Volume()) == ""
