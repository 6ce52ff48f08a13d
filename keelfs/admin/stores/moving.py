"""Moving a volume's data to another store while it is in use, or following its store to another address.

    1. Test the new store, and make this volume its owner.
    2. Set the new store in the volume's settings, and the old one as `far_store`. Mounts learn of it at once. They write to the
       new store, and read from the old one what the new one lacks.
    3. Copy the objects that the metadata refer to, and wait until all mounts have reconnected.
    4. Set `slices_min`. From then on the servers refuse new objects that may be only in the old store. Copy the rest.
    5. Remove the old store from the settings. Nothing is deleted there. The leader closes the volume's dormant sessions,
       so that a mount that comes back sets its files aside whole.

After a failure, the same command continues. The volume can be used all the time, as long as both stores work.

An address does not tell which store it leads to (store_owner.compare). If the new one is shown to lead to the present store,
only the setting changes. If the old one does not answer, a store with the volume's ownership record may be the same one, or a
copy. It must have every block, and then goes through all steps, which find nothing to copy: a mount may still commit an object
that only the old store has.
"""

from __future__ import annotations

import heapq
import json
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from functools import partial
from itertools import count, islice
from typing import Final

from keelfs.admin.stores import backup_setup, mirror_store, store_owner
from keelfs.admin.stores.location import require_no_mount
from keelfs.admin.stores.mirror_copying import MirrorCopier
from keelfs.admin.stores.store_owner import Sameness
from keelfs.admin_client import AdminClient
from keelfs.base.console import command
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.base.rate import Pace
from keelfs.objects import policies, sharing
from keelfs.objects.garbage import SliceSet, slice_of
from keelfs.objects.inventory import Inventory
from keelfs.objects.layout import ORIGIN_SHIFT, block_size
from keelfs.objects.object_store import ObjectClasses, ObjectStore, store_errors
from keelfs.objects.stores import make_store, open_store
from keelfs.objects.tiered_store import holds
from keelfs.objects.volume_settings import VolumeSettings
from keelfs.protos import activity_pb2, admin_pb2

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
    """Make `url` the volume's only store. `force`: begin even if it is a copy that lacks objects, or would lack those of
    backups, or if objects are archived. Raises ClientError; calling it again continues."""
    volume = client.volume(name)
    began_at = store_owner.store_urls(volume)
    if began_at == [url]:
        return
    with store_errors("a store does not work", "Repeat the command to continue."):
        if began_at[0] != url:
            _begin(client, volume, url, say, force=force)
        if old := VolumeSettings.parse(client.volume(name).settings_json).previous_store:
            found = _finish(client, volume, url, old, say, settle_s)
        else:
            found = Sameness.SAME
            say(f"{url} is the volume's present store under another address; nothing needs to be copied")
    left = began_at[-1]
    _follow_with_backups(client, left, url, found, say)
    if others := [one.name for one in client.volumes() if not one.destroyed and left in store_owner.store_urls(one)]:
        more = f" and {len(others) - _NAMED_MAX} more" if len(others) > _NAMED_MAX else ""
        say(f"other volumes still have the store {left}: {', '.join(others[:_NAMED_MAX])}{more}")


def _begin(client: AdminClient, volume: admin_pb2.Volume, url: str, say: Callable[[str], None], *, force: bool) -> None:
    """Make the volume write to the store at `url`. Of its stores so far, one that is not the same stays as `far_store`."""
    require_no_mount(url)
    if make_store(url):
        say(f"created {url}")
    with closing(open_store(url)) as store:
        store.probe()
        found = {one: store_owner.compare(store, one, volume) for one in store_owner.store_urls(volume)}
        others, unknown = ([one for one in found if found[one] is kind] for kind in (Sameness.OTHER, Sameness.UNKNOWN))
        is_present = next(iter(found.values())) is Sameness.SAME
        if Sameness.SAME in found.values() or (unknown and store_owner.has_record(store, volume)):
            if not force:
                _require_complete(client, volume, store, others, unknown)
            for one in policies.check(url, prefixes=_prefixes(volume)):  # a refusal would keep the volume from its data
                say(f"warning: {one.text}")
        else:
            _require_new_move(client, volume, force=force)
            if others and not force:
                _require_none_archived(client.of_volume(volume.name), volume, others[0])
            policies.require(url, _prefixes(volume), say)
        if not is_present:
            mirror_store.require_none(store)
            _require_free(store, volume, url)
            store_owner.take_ownership(client, volume, store, store_owner.Effort.ASKED)
    moved = {} if is_present else {"far_store": (others or unknown)[0]}
    client.set_volume(volume.name, json.dumps({"store": url, **moved}))


def _prefixes(volume: admin_pb2.Volume) -> list[str]:
    return [prefix for _, prefix in VolumeSettings.parse(volume.settings_json).objects(volume.name).prefixes()]


def _require_new_move(client: AdminClient, volume: admin_pb2.Volume, *, force: bool) -> None:
    """Refuse a move to a third store during another move, and one that would leave the data of backups behind."""
    now, *before = store_owner.store_urls(volume)
    if before:
        raise ClientError(
            f"the data of volume {volume.name} is still being moved from {before[0]} to {now}. Finish that first, with "
            f"--store '{now}'",
            exit_code=ExitCode.USAGE,
        )
    if not force:
        _require_no_other_history(client, volume.name)


def _require_none_archived(client: AdminClient, volume: admin_pb2.Volume, url: str) -> None:
    """Refuse a move that could not finish, because the volume needs objects that are archived in the store at `url`."""
    names, archived = VolumeSettings.parse(volume.settings_json).objects(volume.name), SliceSet()
    with closing(open_store(url, create=False)) as store:
        for origin, prefix in names.prefixes() if isinstance(store, ObjectClasses) else ():
            found = (slice_of(prefix, one.key) for one in store.list(f"{prefix}/chunks/") if one.is_archived)
            archived.update(number | origin << ORIGIN_SHIFT for number in found if number is not None)
    for piece in client.slices_in_use(copies=True):
        if any(owner == volume.id and one in archived for one, owner in zip(piece.used, piece.volumes, strict=True)):
            raise ClientError(
                f"volume {volume.name} has archived data, which cannot be copied. Bring its files back with "
                "`keelfs file recall`, also those in snapshots and in the trash, and repeat the command. With --force, the "
                "volume uses both stores until then"
            )


def _finish(
    client: AdminClient, volume: admin_pb2.Volume, url: str, old: str, say: Callable[[str], None], settle_s: float
) -> Sameness:
    """Complete a move to another store (steps 3 to 5). Returns whether the old store is the new one."""
    name = volume.name
    with closing(open_store(url, create=False)) as store:
        found = store_owner.compare(store, old, volume)

        def complete(group: AdminClient) -> None:
            if found is Sameness.OTHER:
                _copy(group, name, old)
            elif lacking := _lacking(group, volume, [store]):
                with store_errors(f"{url} lacks blocks, for example {lacking}, and {old} does not work", _BOTH_STAY):
                    _copy(group, name, old)

        say(f"volume {name} now writes to {url}" + (f"; copying its data from {old}" if found is Sameness.OTHER else ""))
        _in_group(client, name, complete)
        _in_group(client, name, partial(wait_for_mounts, name=name, say=say))
        time.sleep(settle_s)
        since = VolumeSettings.parse(client.volume(name).settings_json).store_since
        client.set_volume(name, json.dumps({"slices_min": since}))
        _in_group(client, name, complete)
        found = store_owner.compare(store, old, volume)
    client.set_volume(name, json.dumps({"far_store": ""}))
    if found is Sameness.OTHER:
        _withdraw(volume, old)
        prefix = VolumeSettings.parse(volume.settings_json).prefix or name
        with closing(open_store(old, create=False)) as former:
            is_shared = sharing.last_shared(former, prefix) > 0
        use = (
            "may still be needed by a copy of the volume, or by a lost cluster's backups" if is_shared else "are no longer used"
        )
        rest = f"{old} keeps its objects; those below {prefix}/ {use}"
    elif found is Sameness.SAME:
        rest = f"{old} is the same store under another address"
    else:
        rest = f"{old} does not answer as the volume's store. It may be the same store, so delete nothing there"
    say(f"all data of volume {name} is in {url}. {rest}")
    return found


def _follow_with_backups(client: AdminClient, old: str, url: str, found: Sameness, say: Callable[[str], None]) -> None:
    """Give the cluster's backups the new address too, if they are in that store. In another store that works, they stay."""
    if (settings := client.backup_settings()).store != old:
        return
    move_them = command("backup", "setup", "SERVER", "--store", url)
    if found is Sameness.OTHER:
        say(f"the cluster's backups still go to {old}. Keep that store, or move them with: {move_them}")
        return
    try:
        backup_setup.change(client, url, settings.secret, say)
    except ClientError as error:
        raise ClientError(f"the cluster's backups still go to {old}: {error}. Then run: {move_them}") from error
    say(f"the cluster's backups go to {url} now")


def _require_no_other_history(client: AdminClient, name: str) -> None:
    """Refuse while a listed backup needs objects that the metadata do not refer to, because the move would not copy them."""
    try:
        if not client.kept_for_backups(name):
            return
        why = f"volume {name} has backups from before a restore, a recovery or a promotion, whose data a move does not copy"
        advice = "Wait until they expire, or delete them with `keelfs backup delete`"
    except ClientError as error:
        why, advice = f"it is not known which objects the backups of volume {name} need: {error}", "Mend that"
    raise ClientError(f"{why}. {advice}. --force moves the volume anyway, and such backups lose their data")


def _require_complete(
    client: AdminClient, volume: admin_pb2.Volume, store: ObjectStore, others: Sequence[str], unknown: Sequence[str]
) -> None:
    """Refuse a store that looks like one of the volume's, but lacks objects that none of the `others` has. Whoever completes
    such a copy with a program that synchronizes buckets would delete what the mounts have written there."""
    with ExitStack() as stack:
        stores = [store, *(stack.enter_context(closing(open_store(url, create=False))) for url in others)]
        lacking = _lacking(client.of_volume(volume.name), volume, stores)
    if lacking:
        silent = f", and {unknown[0]} does not answer as its store" if unknown else ""
        raise ClientError(
            f"{store.url} lacks blocks of volume {volume.name}, for example {lacking}{silent}. It may be an incomplete copy, "
            "so the volume is unchanged. Complete the copy, or bring the old store back, and repeat the command. If these "
            "blocks are lost, add --force"
        )


def _lacking(client: AdminClient, volume: admin_pb2.Volume, stores: Sequence[ObjectStore]) -> str:
    """The key of a block that the volume needs and none of the stores has; empty if there is none."""
    settings, number = VolumeSettings.parse(volume.settings_json), client.volume(volume.name).id
    names, unit = settings.objects(volume.name), settings.block_bytes
    listed = {
        prefix: [Inventory(prefix, unit, one.list(f"{prefix}/chunks/"), compressed=names.compressed) for one in stores]
        for _, prefix in names.prefixes()
    }

    def unlisted() -> Iterator[tuple[int, int]]:
        for piece in client.slices_in_use(copies=True):
            for slice_id, size, owner in zip(piece.used, piece.sizes, piece.volumes, strict=True):
                if owner == number:
                    origin, there = names.place(slice_id)
                    if not any(one.has(there, size) for one in listed[origin.prefix]):
                        yield slice_id, size

    def absent(slice_id: int, size: int) -> str:
        sizes = (block_size(size, index, unit) for index in range(-(-size // unit)))
        blocks = ((names.key(slice_id, index, length), length) for index, length in enumerate(sizes))
        return next((key for key, length in blocks if not any(holds(one, key, length) for one in stores)), "")

    after, is_cut = 0, True
    while is_cut:
        batch = heapq.nsmallest(_BATCH, (one for one in unlisted() if one[0] > after))
        # A slice may be newer than the listing, or have been deleted since the server has named it.
        found = dict(islice(((one, key) for one, size in batch if (key := absent(one, size))), _SUSPECTS_MAX))
        if found and (key := next((found[one] for one, _ in unlisted() if one in found), "")):
            return key
        is_cut = len(found) == _SUSPECTS_MAX or len(batch) == _BATCH
        after = max(found) if len(found) == _SUSPECTS_MAX else batch[-1][0] if batch else 0
    return ""


def _require_free(store: ObjectStore, volume: admin_pb2.Volume, url: str) -> None:
    """Refuse a store with objects under the volume's prefixes, unless they are its own from an earlier move."""
    for prefix in store_owner.owned_prefixes(volume):
        if not store_owner.is_owner(store, volume, prefix) and next(iter(store.list(f"{prefix}/")), None) is not None:
            raise ClientError(
                f"{url} holds objects below {prefix}/ that are not this volume's. Choose another bucket, prefix or directory"
            )


def _in_group(client: AdminClient, name: str, work: Callable[[AdminClient], None]) -> None:
    """Do the work at the volume's Raft group. Repeat it if the volume has left meanwhile, because it has missed files then."""
    before, moves = -1, client.volume(name).moves
    while moves != before:
        work(client.of_volume(name))
        before, moves = moves, client.volume(name).moves


def _copy(client: AdminClient, name: str, old: str) -> None:
    """Copy the objects that the new store lacks. Raises ClientError when the old one lacks them, too."""
    with closing(MirrorCopier(client, pace=Pace(0), before={name: old})) as worker:
        done = worker.once()
    if done.lost:
        raise ClientError(
            f"{len(done.lost)} blocks are missing or damaged in {old}, for example {done.lost[0]}. The volume continues to use "
            "both stores. 'keelfs fsck' lists the files; restore or remove them, and repeat the command",
            exit_code=ExitCode.PARTIAL,
        )
    if done.archived:
        raise ClientError(
            f"{done.archived} blocks are archived in {old}, so the volume continues to use both stores. Bring its files back "
            "with `keelfs file recall`, and repeat the command",
            exit_code=ExitCode.PARTIAL,
        )


def wait_for_mounts(client: AdminClient, name: str, say: Callable[[str], None]) -> None:
    """Wait until every mount has reconnected, and has uploaded what was waiting for a store. They were disconnected when the
    store changed, and read the settings again."""
    until_s, polls = time.monotonic() + _FOLLOW_S, count(1)

    def pause(awaited: str) -> None:
        if next(polls) == round(_QUIET_S / _POLL_S):
            say(f"waiting up to {until_s - time.monotonic():.0f} s for {awaited}")
        time.sleep(_POLL_S)

    while away := [one.client for one in client.of_volume(name).status().sessions if one.volume == name and not one.connected]:
        if time.monotonic() > until_s:
            raise ClientError(
                f"a mount has not reconnected: {away[0]}. Until it does, the volume uses both stores; repeat the command then",
                exit_code=ExitCode.PARTIAL,
            )
        pause(f"a mount to reconnect, or for its session to expire: {away[0]}")
    # After an outage a mount has a backlog with old slice numbers, which step 4 would refuse.
    since_s, polls = time.monotonic(), count(1)
    while busy := [one.client for one in _mounts(client, name) if _waits_since(one, since_s)]:
        if time.monotonic() > until_s:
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


def _withdraw(volume: admin_pb2.Volume, old: str) -> None:
    """Remove this volume's notes about shared objects of other volumes in the old store."""
    settings = VolumeSettings.parse(volume.settings_json)
    with closing(open_store(old, create=False)) as store:
        for origin in settings.origins.values():
            if not origin.owned:
                sharing.withdraw(store, origin.prefix, settings.uuid)
