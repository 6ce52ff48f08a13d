"""The IDs that a process in a user namespace sends to the servers."""

from __future__ import annotations

import os

import pytest

from keelfs.base import user_namespace
from keelfs.base.user_namespace import IdRange
from keelfs.client.session.terms import own_cred


def test_a_user_in_a_rootless_namespace_does_not_claim_roots_group(monkeypatch: pytest.MonkeyPatch) -> None:
    inside = {"uid_map": os.geteuid(), "gid_map": os.getegid()}
    monkeypatch.setattr(user_namespace, "id_ranges", lambda _, table: [IdRange(inside[table], 33, 1)])
    monkeypatch.setattr(os, "getgroups", lambda: [0, 65534])
    cred = own_cred()
    assert (cred.uid, cred.gid, cred.groups) == (33, 33, [])
