"""Adoption of objects: automatic if their cluster is gone, on request if it is unreachable, and only by force if it lives."""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from keelfs.admin.stores import store_owner
from keelfs.admin.stores.store_owner import Effort, take_ownership
from keelfs.base.errors import ClientError
from keelfs.base.exit_codes import ExitCode
from keelfs.objects import ownership
from keelfs.objects.ownership import Owner
from keelfs.objects.stores import open_store
from keelfs.protos import admin_pb2, changelog_pb2

HERE = socket.gethostname()


class Cluster:
    """A fake admin client of a cluster. If `error` is set, `members` raises it."""

    def __init__(self, name: str, store: str, uuid: str = "u1", error: ClientError | None = None, **mirror_fields: Any) -> None:
        self.name, self.error, self.mirror_fields = name, error, mirror_fields
        settings = json.dumps({"store": store, "uuid": uuid})
        self.docs = admin_pb2.Volume(name="docs", settings_json=settings)

    def members(self) -> admin_pb2.MembersReply:
        if self.error is not None:
            raise self.error
        return admin_pb2.MembersReply(cluster_id=self.name, members=[admin_pb2.MemberStatus(admin=f"{self.name}:1")])

    def mirror_status(self) -> changelog_pb2.MirrorStatusReply:
        return changelog_pb2.MirrorStatusReply(**self.mirror_fields)

    def groups(self) -> list[admin_pb2.RaftGroup]:
        return [admin_pb2.RaftGroup(number=self.docs.group)] if self.docs.group else []

    def each_group(self) -> dict[int, Cluster]:
        return {1: self}

    def own_volumes(self) -> list[admin_pb2.Volume]:
        return [self.docs]

    def volume(self, name: str) -> admin_pb2.Volume:
        return self.docs

    def set_volume(self, name: str, changes_json: str) -> admin_pb2.Volume:
        return self.docs


def owner_after_claim(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, other: Cluster, effort: Effort, **record: str) -> str:
    """Let the cluster "new" try to take the objects of the cluster "old", and return the resulting owner.

    `other` is the cluster that answers at the recorded address of "old".
    """
    url = f"file://{tmp_path}/objects"

    @contextmanager
    def admin(address: str, timeout_s: float) -> Iterator[Cluster]:
        yield other

    monkeypatch.setattr(store_owner, "admin", admin)
    store = open_store(url)
    fields = {"cluster": "old", "volume": "u1", "admins": "old:1", "host": HERE} | record
    ownership.write(store, "docs", Owner(**fields))  # type: ignore[arg-type]  # all are strings
    new = Cluster("new", url)
    with suppress(ClientError):
        take_ownership(new, new.docs, store, effort)  # type: ignore[arg-type]  # a fake client
    owner = ownership.read(store, "docs")
    assert owner is not None
    return owner.cluster


def silent() -> ClientError:
    return ClientError("nobody is there", exit_code=ExitCode.UNAVAILABLE)


def denied() -> ClientError:
    return ClientError("another authority's certificate", exit_code=ExitCode.DENIED)


@pytest.mark.full
@pytest.mark.parametrize(
    ("old_owner_state", "owner_by_default", "owner_on_request"),
    [
        ("lives", "old", "old"),
        ("moved", "new", "new"),
        ("at a path that is empty on this machine", "old", "old"),
        ("replaced", "new", "new"),
        ("another", "new", "new"),
        ("unrelated, because the owner has new addresses", "old", "new"),
        ("destroyed", "new", "new"),
        ("restored while it was being destroyed", "new", "new"),
        ("silent", "old", "new"),
        ("denied", "old", "old"),
    ],
)
def test_adoption_depends_on_the_old_owners_state_and_on_the_options_given(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, old_owner_state: str, owner_by_default: str, owner_on_request: str
) -> None:
    url = f"file://{tmp_path}/./objects/"
    ownership.write(open_store(f"file://{tmp_path}/elsewhere"), "docs", Owner("old", "u1"))
    (tmp_path / "empty").mkdir()
    other = {
        "lives": Cluster("old", url),
        "moved": Cluster("old", f"file://{tmp_path}/elsewhere"),
        "at a path that is empty on this machine": Cluster("old", f"file://{tmp_path}/empty"),
        "replaced": Cluster("old", url, replaced_by="x:1"),
        "another": Cluster("third", url),
        "unrelated, because the owner has new addresses": Cluster("third", url, uuid="u2"),
        "destroyed": Cluster("old", url, uuid="u2"),
        "restored while it was being destroyed": Cluster("third", url),
        "silent": Cluster("old", url, error=silent()),
        "denied": Cluster("old", url, error=denied()),
    }[old_owner_state]
    other.docs.destroyed = old_owner_state.startswith("restored")
    assert owner_after_claim(monkeypatch, tmp_path, other, Effort.BY_ITSELF) == owner_by_default
    assert owner_after_claim(monkeypatch, tmp_path, other, Effort.ASKED) == owner_on_request
    assert owner_after_claim(monkeypatch, tmp_path, other, Effort.FORCED) == "new"


@pytest.mark.parametrize(("owner", "expected"), [("old", "old"), ("restored", "new")])
def test_a_volume_that_has_moved_to_another_raft_group_still_owns_its_objects(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, owner: str, expected: str
) -> None:
    other = Cluster("group 2", f"file://{tmp_path}/objects")
    other.docs.group, other.docs.owner = 2, owner
    assert owner_after_claim(monkeypatch, tmp_path, other, Effort.ASKED) == expected


def test_claiming_a_store_needs_force_if_its_remote_owner_has_a_loopback_address(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    other = Cluster("third", f"file://{tmp_path}/objects")
    remote_owner = {"admins": "127.0.0.1:7421", "host": "another machine"}
    assert owner_after_claim(monkeypatch, tmp_path, other, Effort.ASKED, **remote_owner) == "old"
    assert owner_after_claim(monkeypatch, tmp_path, other, Effort.FORCED, **remote_owner) == "new"
