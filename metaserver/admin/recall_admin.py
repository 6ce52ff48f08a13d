"""The admin call that brings files back to the default storage class."""

from __future__ import annotations

import errno
from dataclasses import replace

from keelfs.core import reads
from keelfs.core.errors import FsError
from keelfs.core.lifecycle.classes import StoreClasses
from keelfs.core.settings import parse_object
from keelfs.core.snapshots.namespace import WithSnapshots
from keelfs.metaserver.admin.base_service import AdminPortService, answering, require_no_link
from keelfs.metaserver.admin.call import Call
from keelfs.metaserver.lifecycle.recall import TreeRecall
from keelfs.protocol import wire
from keelfs.protos import admin_pb2


class RecallAdmin(AdminPortService):
    @answering
    async def RecallFiles(self, request: admin_pb2.RecallFilesRequest, call: Call) -> admin_pb2.RecallFilesReply:
        mover = self._owner_state().background.mover
        txn = WithSnapshots(self._txn)
        if len(request.path) > wire.PATH_BYTES_MAX:
            raise FsError(errno.ENAMETOOLONG, f"the path is longer than {wire.PATH_BYTES_MAX} bytes")
        await self._collect_journals(request.volume, call)
        if call.tenant is None:
            top, subtree = reads.at_path(txn, self._find(request.volume).root, request.path), None
        else:
            top, scope = replace(call.tenant, txn=txn).find(request.volume, request.path)
            subtree = scope.subtree
        require_no_link(top)
        settings = self._find(request.volume).settings_json
        has_classes = len(StoreClasses.of(settings).known) > 1 or bool(parse_object(settings).get("far_store"))
        recall = TreeRecall(self._txn, mover.of(top.volume), subtree, check_all=request.check_all and has_classes)
        return await recall.run(top, self._walk_turns)
