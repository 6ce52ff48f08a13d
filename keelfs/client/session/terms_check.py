"""Checks requests against the terms of a grant. This is not in terms.py, because core.operations is slow to import."""

from __future__ import annotations

import errno
from typing import Final

from keelfs.base.errors import Refusal
from keelfs.client.operations import FATTR_ATIME, FATTR_ATIME_NOW, FATTR_MTIME, FATTR_MTIME_NOW
from keelfs.client.session.terms import Terms
from keelfs.core.model import Mode
from keelfs.core.operations import requests_with
from keelfs.protos import meta_pb2 as pb

#: Requests that need a read-write grant.
REWRITING: Final = requests_with(Mode.READ_WRITE)
#: Requests that need at least an append-only grant.
ADDING: Final = requests_with(Mode.APPEND_ONLY)
_NOW: Final = FATTR_ATIME_NOW | FATTR_MTIME_NOW
_TOUCHES: Final = (_NOW, _NOW | FATTR_ATIME | FATTR_MTIME)


def refusal(terms: Terms, request: pb.Request, *, change: bool) -> Refusal | None:
    """Return the refusal that the server would send because of the grant's terms alone, or None."""
    kind = request.WhichOneof("op") or ""
    rewrites = kind in REWRITING or (kind == "setattr" and request.setattr.valid not in _TOUCHES)
    rewrites = rewrites or (kind == "compact_chunk" and not request.compact_chunk.proof)
    if (rewrites and not terms.read_write) or (terms.read_only and kind in ADDING):
        return terms.wrong_mode()
    cred = getattr(getattr(request, kind), "cred", None)
    if change and cred is not None and terms.users and not terms.squash and cred.uid not in terms.users:
        return Refusal(errno.EACCES, f"the grant does not allow changes as uid {cred.uid}")
    return None
