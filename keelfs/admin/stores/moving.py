"""Moving a volume's data to another store while it is in use, or following its store to another address.

    1. Test the new store, and make this volume its owner.
    2. Set the new store in the volume's settings, and the old one as `far_store`. Mounts learn of it at once. They write to the
       new store, and fall back to the old store for objects that the new one lacks.
    3. Copy the objects that the metadata refer to, and wait until all mounts have reconnected.
    4. Set `slices_min`. From then on the servers refuse new objects that may be only in the old store. Copy the rest.
    5. Remove the old store from the settings. Nothing is deleted there. The leader closes the volume's dormant sessions,
       so that a mount that comes back sets its files aside whole.

After a failure, the same command continues. The volume can be used all the time, as long as both stores work.

Different addresses may refer to the same store (store_owner.compare). If the new address is proven to refer to the current
store, only the setting changes. If the old address does not respond, a store with the volume's ownership record may be the same
store or a copy. It must then have every block. All steps still run, normally with nothing to copy, because a mount may yet
commit an object that only the old store has.
"""

from __future__ import annotations

import heapq
import json
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from itertools import count, islice
from typing import Final

from keelfs.admin.stores import backup_setup, mirror_store, store_owner
from keelfs.admin.stores.location import require_usable
from keelfs.admin.stores.mirror_copying import MirrorCopier
from keelfs.admin.stores.store_owner import Sameness
from keelfs.base.console import command
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.rate import Pace
from keelfs.objects import policies, sharing
from keelfs.objects.garbage import SliceSet, slice_of
from keelfs.objects.inventory import Inventory
from keelfs.objects.layout import ORIGIN_SHIFT, block_size
from keelfs.objects.object_store import ObjectClasses, ObjectDenied, ObjectStore, ObjectStoreError, store_errors
from keelfs.objects.stores import make_store, open_store
from keelfs.objects.tiered_store import has_block
from keelfs.objects.volume_settings import VolumeSettings
from keelfs.protos import activity_pb2, admin_pb2
from keelfs.rpc.admin_client import AdminClient

#: A mount commits written data within 5 s. The move waits longer than that, so that step 4 refuses no ordinary write.
SETTLE_S: Final = 10.0
_FOLLOW_S: Final = 120.0
_QUIET_S: Final = 5.0  # a longer wait is announced
_POLL_S: Final = 0.2
_BATCH: Final = 500_000  # slices in memory
_SUSPECTS_MAX: Final = 100
_NAMED_MAX: Final = 10
_MOUNTS_PAGE: Final = 500
_BOTH_STAY: Final = "The volume continues to use both stores; 'keelfs fsck' lists the files that need the old one"


def move(
    client: AdminClient, name: str, url: str, say: Callable[[str], None], *, force: bool = False, settle_s: float = SETTLE_S
) -> None:
    """Make `url` the volume's only store. Raises ClientError; calling again resumes the move.

    With `force`, the move begins even if the new store is an incomplete copy, would lack the objects of backups, if objects
    are archived, or if the old store's marks cannot be checked. A disputed volume never moves.
    """
    volume = client.volume(name)
    initial_urls = store_owner.store_urls(volume)
    if initial_urls == [url]:
        return
    with store_errors("a store does not work", "Repeat the command to continue."):
        if initial_urls[0] != url:
            _begin(client, volume, url, say, force=force)
        if old := VolumeSettings.parse(client.volume(name).settings_json).previous_store:
            sameness = _finish(client, volume, url, old, say, settle_s, force=force)
        else:
            sameness = Sameness.SAME
            say(f"{url} is the volume's present store under another address; nothing needs to be copied")
    old_url = initial_urls[-1]
    _follow_with_backups(client, old_url, url, sameness, say)
    if others := [other.name for other in client.volumes() if not other.destroyed and old_url in store_owner.store_urls(other)]:
        more = f" and {len(others) - _NAMED_MAX} more" if len(others) > _NAMED_MAX else ""
        say(f"other volumes still have the store {old_url}: {', '.join(others[:_NAMED_MAX])}{more}")


def _begin(client: AdminClient, volume: admin_pb2.Volume, url: str, say: Callable[[str], None], *, force: bool) -> None:
    """Make the volume write to the store at `url`. If that is not its current store, an old store remains as `far_store`."""
    require_usable(url)
    if make_store(url):
        say(f"created {url}")
    with closing(open_store(url)) as store:
        store.probe()
        sameness = {old_url: store_owner.compare(store, old_url, volume) for old_url in store_owner.store_urls(volume)}
        others = [old_url for old_url in sameness if sameness[old_url] is Sameness.OTHER]
        unknown = [old_url for old_url in sameness if sameness[old_url] is Sameness.UNKNOWN]
        is_current = next(iter(sameness.values())) is Sameness.SAME
        # The new store would not show a dispute. This comes first, because the other refusals would give harmful advice.
        for old_url in () if is_current else others:
            _check_marks(client, volume, old_url, say, force=force)
        if Sameness.SAME in sameness.values() or (unknown and store_owner.has_record(store, volume)):
            if not force:
                _require_complete(client, volume, store, others, unknown)
            # Only warn, because refusing would cut the volume off from its data.
            for finding in policies.check(url, prefixes=_prefixes(volume)):
                say(f"warning: {finding.text}")
        else:
            _require_new_move(client, volume, force=force)
            if others and not force:
                _require_none_archived(client.of_volume(volume.name), volume, others[0])
            policies.require(url, _prefixes(volume), say)
        if not is_current:
            mirror_store.require_not_mirror_store(store)
            _require_free(store, volume, url)
            store_owner.take_ownership(client, volume, store, store_owner.Effort.ASKED)
    fallback = {} if is_current else {"far_store": (others or unknown)[0]}
    client.set_volume(volume.name, json.dumps({"store": url, **fallback}))


def _check_marks(client: AdminClient, volume: admin_pb2.Volume, url: str, say: Callable[[str], None], *, force: bool) -> None:
    """Record the volume's position in its old store. Raises Disputed, or unless forced, ClientError if the store fails."""
    try:
        with suppress(ObjectDenied), closing(open_store(url, create=False)) as store:  # a volume may leave a read-only store
            store_owner.require_undisputed(client, volume, store)
    except ObjectStoreError as error:
        if not force:
            raise ClientError(f"the marks in {url} cannot be checked: {error}. --force moves the volume anyway") from error
        say(f"warning: the move ignores the marks in {url}: {error}")


def _prefixes(volume: admin_pb2.Volume) -> list[str]:
    return [prefix for _, prefix in VolumeSettings.parse(volume.settings_json).objects(volume.name).prefixes()]


def _require_new_move(client: AdminClient, volume: admin_pb2.Volume, *, force: bool) -> None:
    """Refuse a move to a third store during another move, and one that would leave the data of backups behind."""
    current, *previous = store_owner.store_urls(volume)
    if previous:
        raise ClientError(
            f"the data of volume {volume.name} is still being moved from {previous[0]} to {current}. Finish that first, "
            f"with --store '{current}'",
            exit_code=ExitCode.USAGE,
        )
    if not force:
        _require_no_other_history(client, volume.name)


def _require_none_archived(client: AdminClient, volume: admin_pb2.Volume, url: str) -> None:
    """Refuse a move that could not finish, because the volume needs objects that are archived in the store at `url`."""
    names = VolumeSettings.parse(volume.settings_json).objects(volume.name)
    archived = SliceSet()
    with closing(open_store(url, create=False)) as store:
        for origin, prefix in names.prefixes() if isinstance(store, ObjectClasses) else ():
            numbers = (slice_of(prefix, info.key) for info in store.list(f"{prefix}/chunks/") if info.is_archived)
            archived.update(number | origin << ORIGIN_SHIFT for number in numbers if number is not None)
    for piece in client.slices_in_use(copies=True):
        if any(owner == volume.id and slice_id in archived for slice_id, owner in zip(piece.used, piece.volumes, strict=True)):
            raise ClientError(
                f"volume {volume.name} has archived data, which cannot be copied. Bring its files back with "
                "`keelfs file recall`, also those in snapshots and in the trash, and repeat the command. With --force, the "
                "volume uses both stores until then"
            )


def _finish(
    client: AdminClient,
    volume: admin_pb2.Volume,
    url: str,
    old: str,
    say: Callable[[str], None],
    settle_s: float,
    *,
    force: bool,
) -> Sameness:
    """Complete a move to another store (steps 3 to 5). Returns whether `old` and `url` are the same store."""
    name = volume.name
    with closing(open_store(url, create=False)) as store:
        sameness = store_owner.compare(store, old, volume)
        if sameness is Sameness.OTHER:  # a disk from before the move looks only there, and could delete uncopied data
            _check_marks(client, volume, old, say, force=force)

        def complete(group: AdminClient) -> None:
            if sameness is Sameness.OTHER:
                _copy(group, name, old)
            elif lacking := find_missing_block(group, volume, [store]):
                with store_errors(f"{url} lacks blocks, for example {lacking}, and {old} does not work", _BOTH_STAY):
                    _copy(group, name, old)

        say(f"volume {name} now writes to {url}" + (f"; copying its data from {old}" if sameness is Sameness.OTHER else ""))
        _in_group(client, name, complete)
        _in_group(client, name, partial(wait_for_mounts, name=name, say=say))
        time.sleep(settle_s)
        since = VolumeSettings.parse(client.volume(name).settings_json).store_since
        client.set_volume(name, json.dumps({"slices_min": since}))
        _in_group(client, name, complete)
        sameness = store_owner.compare(store, old, volume)
    client.set_volume(name, json.dumps({"far_store": ""}))
    if sameness is Sameness.OTHER:
        withdraw_notes(volume, old)
        prefix = VolumeSettings.parse(volume.settings_json).prefix or name
        with closing(open_store(old, create=False)) as former:
            is_shared = sharing.last_shared(former, prefix) > 0
        use = (
            "may still be needed by a copy of the volume, or by a lost cluster's backups" if is_shared else "are no longer used"
        )
        remark = f"{old} keeps its objects; those below {prefix}/ {use}"
    elif sameness is Sameness.SAME:
        remark = f"{old} is the same store under another address"
    else:
        remark = f"{old} does not answer as the volume's store. It may be the same store, so delete nothing there"
    say(f"all data of volume {name} is in {url}. {remark}")
    return sameness


def _follow_with_backups(client: AdminClient, old: str, url: str, sameness: Sameness, say: Callable[[str], None]) -> None:
    """If the cluster's backups are at `old`, point them to `url` too. They stay if `old` is a different, working store."""
    if (settings := client.backup_settings()).store != old:
        return
    setup_command = command("backup", "setup", "SERVER", "--store", url)
    if sameness is Sameness.OTHER:
        say(f"the cluster's backups still go to {old}. Keep that store, or move them with: {setup_command}")
        return
    try:
        backup_setup.change(client, url, settings.secret, say)
    except ClientError as error:
        raise ClientError(f"the cluster's backups still go to {old}: {error}. Then run: {setup_command}") from error
    say(f"the cluster's backups go to {url} now")


def _require_no_other_history(client: AdminClient, name: str) -> None:
    """Refuse while a listed backup needs objects that the metadata do not refer to, because the move would not copy them."""
    try:
        if not client.kept_for_backups(name):
            return
        reason = f"volume {name} has backups from before a restore, a recovery or a promotion, whose data a move does not copy"
        advice = "Wait until they expire, or delete them with `keelfs backup delete`"
    except ClientError as error:
        reason = f"it is not known which objects the backups of volume {name} need: {error}"
        advice = "Fix that first"
    raise ClientError(f"{reason}. {advice}. --force moves the volume anyway, and such backups lose their data")


def _require_complete(
    client: AdminClient, volume: admin_pb2.Volume, store: ObjectStore, others: Sequence[str], unknown: Sequence[str]
) -> None:
    """Refuse a store that looks like one of the volume's stores, but lacks objects that none of the `others` has.

    If such a copy were later completed with a bucket sync tool, the tool would delete what the mounts had written there.
    """
    with ExitStack() as stack:
        stores = [store, *(stack.enter_context(closing(open_store(url, create=False))) for url in others)]
        lacking = find_missing_block(client.of_volume(volume.name), volume, stores)
    if lacking:
        silent = f", and {unknown[0]} does not answer as its store" if unknown else ""
        raise ClientError(
            f"{store.url} lacks blocks of volume {volume.name}, for example {lacking}{silent}. It may be an incomplete copy, "
            "so the volume is unchanged. Complete the copy, or bring the old store back, and repeat the command. If these "
            "blocks are lost, add --force"
        )


def find_missing_block(client: AdminClient, volume: admin_pb2.Volume, stores: Sequence[ObjectStore]) -> str:
    """The key of a block that the volume needs and none of the stores has; empty if there is none."""
    settings = VolumeSettings.parse(volume.settings_json)
    volume_id = client.volume(volume.name).id
    names, block_bytes = settings.objects(volume.name), settings.block_bytes
    inventories = {
        prefix: [
            Inventory(prefix, block_bytes, store.list(f"{prefix}/chunks/"), compressed=names.compressed) for store in stores
        ]
        for _, prefix in names.prefixes()
    }

    def unlisted() -> Iterator[tuple[int, int]]:
        for piece in client.slices_in_use(copies=True):
            for slice_id, size, owner in zip(piece.used, piece.sizes, piece.volumes, strict=True):
                if owner == volume_id:
                    origin, local_number = names.place(slice_id)
                    if not any(inventory.has(local_number, size) for inventory in inventories[origin.prefix]):
                        yield slice_id, size

    def missing_key(slice_id: int, size: int) -> str:
        sizes = (block_size(size, index, block_bytes) for index in range(-(-size // block_bytes)))
        blocks = ((names.key(slice_id, index, length), length) for index, length in enumerate(sizes))
        return next((key for key, length in blocks if not any(has_block(store, key, length) for store in stores)), "")

    after, has_more = 0, True
    while has_more:
        batch = heapq.nsmallest(_BATCH, ((slice_id, size) for slice_id, size in unlisted() if slice_id > after))
        # A slice may be newer than the listing, so ask the stores for its blocks directly.
        missing = ((slice_id, key) for slice_id, size in batch if (key := missing_key(slice_id, size)))
        suspects = dict(islice(missing, _SUSPECTS_MAX))
        # A suspect may have been deleted since the server reported it, so confirm that it is still in use.
        if suspects and (key := next((suspects[slice_id] for slice_id, _ in unlisted() if slice_id in suspects), "")):
            return key
        if len(suspects) == _SUSPECTS_MAX:
            after = max(suspects)
        elif len(batch) == _BATCH:
            after = batch[-1][0]
        else:
            has_more = False
    return ""


def _require_free(store: ObjectStore, volume: admin_pb2.Volume, url: str) -> None:
    """Refuse a store with objects under the volume's prefixes, unless they are its own from an earlier move."""
    for prefix in store_owner.owned_prefixes(volume):
        if not store_owner.is_owner(store, volume, prefix) and sharing.is_occupied(store, prefix):
            raise ClientError(
                f"{url} holds objects below {prefix}/ that are not this volume's. Choose another bucket, prefix or directory"
            )


def _in_group(client: AdminClient, name: str, work: Callable[[AdminClient], None]) -> None:
    """Run `work` in the volume's Raft group. Repeat it if the volume moved meanwhile, because it may have missed files."""
    before, moves = -1, client.volume(name).moves
    while moves != before:
        work(client.of_volume(name))
        before, moves = moves, client.volume(name).moves


def _copy(client: AdminClient, name: str, old: str) -> None:
    """Copy the objects that the new store lacks. Raises ClientError when the old one lacks them, too."""
    with closing(MirrorCopier(client, pace=Pace(0), before={name: old})) as worker:
        copied = worker.once()
    if copied.lost:
        raise ClientError(
            f"{len(copied.lost)} blocks are missing or damaged in {old}, for example {copied.lost[0]}. The volume continues "
            "to use both stores. 'keelfs fsck' lists the files; restore or remove them, and repeat the command",
            exit_code=ExitCode.PARTIAL,
        )
    if copied.archived:
        raise ClientError(
            f"{copied.archived} blocks are archived in {old}, so the volume continues to use both stores. Bring its files back "
            "with `keelfs file recall`, and repeat the command",
            exit_code=ExitCode.PARTIAL,
        )


def wait_for_mounts(client: AdminClient, name: str, say: Callable[[str], None]) -> None:
    """Wait until every mount has reconnected and uploaded its backlog.

    A change of the store disconnects the mounts, so that they read the new settings.
    """
    deadline_s, polls = time.monotonic() + _FOLLOW_S, count(1)

    def pause(awaited: str) -> None:
        if next(polls) == round(_QUIET_S / _POLL_S):
            say(f"waiting up to {deadline_s - time.monotonic():.0f} s for {awaited}")
        time.sleep(_POLL_S)

    while away := [
        session.client
        for session in client.of_volume(name).status().sessions
        if session.volume == name and not session.connected
    ]:
        if time.monotonic() > deadline_s:
            raise ClientError(
                f"a mount has not reconnected: {away[0]}. Until it does, the volume uses both stores; repeat the command then",
                exit_code=ExitCode.PARTIAL,
            )
        pause(f"a mount to reconnect, or for its session to expire: {away[0]}")
    # After an outage a mount has a backlog with old slice numbers, which step 4 would refuse.
    since_s, polls = time.monotonic(), count(1)
    while busy := [mount.client for mount in _mounts(client, name) if _waits_since(mount, since_s)]:
        if time.monotonic() > deadline_s:
            raise ClientError(
                f"a mount still waits for the store: {busy[0]}. Its log says why. Until it has stored its data, the volume "
                "uses both stores; repeat the command then",
                exit_code=ExitCode.PARTIAL,
            )
        pause(f"a mount to upload its data: {busy[0]}")


def _mounts(client: AdminClient, name: str) -> Iterator[activity_pb2.Mount]:
    for offset in count(0, _MOUNTS_PAGE):
        page = client.mounts(activity_pb2.MountsRequest(volume=name, sort="host", offset=offset, limit=_MOUNTS_PAGE)).mounts
        yield from page
        if len(page) < _MOUNTS_PAGE:
            return


def _waits_since(mount: activity_pb2.Mount, since_s: float) -> bool:
    return mount.dirty_bytes > 0 and mount.longest_store_wait_ms > 1000 * (time.monotonic() - since_s)


def withdraw_notes(volume: admin_pb2.Volume, old: str) -> None:
    """Remove this volume's notes about shared objects of other volumes in the old store."""
    settings = VolumeSettings.parse(volume.settings_json)
    with closing(open_store(old, create=False)) as store:
        for origin in settings.origins.values():
            if not origin.owned:
                sharing.withdraw(store, origin.prefix, settings.uuid)
