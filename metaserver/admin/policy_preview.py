"""Tells which files are due under a policy, now or soon, without changing anything."""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections.abc import AsyncGenerator, Iterator
from typing import Final

from keelfs.base.paced import paced
from keelfs.core.entry import ROOT
from keelfs.core.errors import FsError
from keelfs.core.inode import permission
from keelfs.core.lifecycle import due, selection
from keelfs.core.lifecycle.clock import Cutoffs
from keelfs.core.lifecycle.due import DueEntry
from keelfs.core.lifecycle.rules import DirectoryPolicy, PolicyRule
from keelfs.core.lifecycle.series import Refusal
from keelfs.core.lifecycle.uses import UseMap
from keelfs.core.lifecycle.walk import WalkedEntry
from keelfs.core.model import Inode
from keelfs.core.txn import ReadTxn
from keelfs.metaserver.admin.tenant import GrantScope
from keelfs.metaserver.lifecycle.report import RefusalExamples
from keelfs.protos import policy_pb2

_PAGE_BYTES: Final = 64 << 10
#: A page ends after this many entries even if it is empty, so that the caller hears from the server.
_PAGE_ENTRIES: Final = 5000
_FILE_BYTES: Final = 32  # besides its texts


class PolicyPreview:
    """Answers one request. `totals` are by rule, and only for a request with a policy."""

    def __init__(
        self, txn: ReadTxn, request: policy_pb2.PreviewRequest, cutoffs: Cutoffs, scope: GrantScope | None, turns: asyncio.Lock
    ) -> None:
        self._txn = txn
        self._request = request
        self._cutoffs = cutoffs
        self._scope = scope
        self._turns = turns
        self._listed = 0
        self.unreadable = 0  # directories
        self.refused: Final = RefusalExamples()
        self.totals: Final[dict[str, policy_pb2.RuleTotal]] = {}

    async def pages(
        self, top: Inode, path: bytes, policy: DirectoryPolicy, below: tuple[bytes, ...] = ()
    ) -> AsyncGenerator[policy_pb2.PreviewPage, None]:
        """Yield the due files under the policy of the directory `top`, which is at `path`. `below`: as for `due`."""
        if not below and not self._enters(top):
            return
        page, size = policy_pb2.PreviewPage(), 0
        async for at, file in paced(enumerate(self._files(top, path.rstrip(b"/") + b"/", policy, below), 1), turns=self._turns):
            if file is not None:
                page.files.append(file)
                size += _FILE_BYTES + len(file.path) + len(file.rule)
            if size > _PAGE_BYTES or at % _PAGE_ENTRIES == 0:
                yield page
                page, size = policy_pb2.PreviewPage(), 0
        yield page

    def _files(
        self, top: Inode, prefix: bytes, policy: DirectoryPolicy, below: tuple[bytes, ...]
    ) -> Iterator[policy_pb2.DueFile | None]:
        def note_refusal(entry: WalkedEntry, why: Refusal) -> None:
            is_asked = all(name == asked for name, asked in zip(entry.path.split(b"/"), below, strict=False))
            if is_asked and (self._scope is None or self._scope.lists(prefix + entry.path)):
                self.refused.add(entry, why, prefix)

        request, cutoffs = self._request, self._cutoffs.later(self._request.within_s * 10**9)
        for rule in policy.rules if request.HasField("policy") else ():
            self.totals[rule.text] = policy_pb2.RuleTotal(rule=rule.text)
        for found in due.due(self._txn, top, policy, cutoffs, below, self._enters, note_refusal):
            yield None
            if found is None or not self._is_wanted(found):
                continue
            inode, path = found.entry.inode, prefix + found.entry.path
            if self._scope is not None and not self._scope.lists(path):
                continue
            size = found.unit.size if found.unit and inode.is_dir else inode.size
            if (total := self.totals.get(found.rule.text)) is not None:
                total.files += 1
                total.bytes += size
            if not request.HasField("files_max") or self._listed < request.files_max:
                self._listed += 1
                candidates = [found.rule, *[rule for rule in found.outranked if rule.removes]]
                in_s, text = min([(self._in_s(found, rule), rule.text) for rule in candidates], key=lambda pair: pair[0])
                yield policy_pb2.DueFile(path=path, uid=inode.uid, size=size, rule=text, in_s=in_s)

    def _enters(self, directory: Inode) -> bool:
        """Whether the caller may read a directory. Counts it if not."""
        is_shown = self._scope is None or self._scope.shows_usage(directory)
        self.unreadable += not is_shown
        return is_shown

    def _is_wanted(self, found: DueEntry) -> bool:
        if not found.rule.removes:
            return self._request.HasField("policy")
        try:
            permission.require_removal(self._txn, found.entry.directory.inode, found.entry.inode, ROOT)
        except FsError:
            return False
        if found.entry.inode.is_dir and self._scope is not None and not self._scope.shows_usage(found.entry.inode):
            return False
        return found.unit is None or not found.unit.is_protected

    def _in_s(self, found: DueEntry, rule: PolicyRule) -> int:
        """The seconds until the rule is due. Steps of the clock make the cutoffs jump, so this searches for the moment."""
        inode, moved_ns, wanted = found.entry.inode, found.entry.directory.moved_ns, rule.selection
        stamps = (
            (wanted.unmodified_ns, selection.modified_ns(inode, moved_ns)),
            (wanted.unused_ns, selection.used_ns(inode, moved_ns, UseMap(self._txn, inode.volume))),
        )

        def is_due(in_s: int) -> bool:
            then = self._cutoffs.later(in_s * 10**9)
            if found.unit is not None:
                return found.unit.is_old(wanted, then)
            return all(age_ns is None or stamp_ns < then.before(age_ns) for age_ns, stamp_ns in stamps)

        return bisect_left(range(self._request.within_s), True, key=is_due)
