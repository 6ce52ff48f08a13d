"""Names of users and groups, also from a directory service that hangs."""

import threading
from unittest.mock import Mock

import pytest

from keelfs.base.errors import ClientError
from keelfs.base.owner_names import GROUPS, USERS, OwnerNames


def test_user_and_group_names_are_converted_to_ids_and_back() -> None:
    assert (USERS.name(0), GROUPS.name(0), USERS.name(2**32 - 5)) == ("root", "root", str(2**32 - 5))
    assert (USERS.number("root"), GROUPS.number("root"), USERS.number("4001")) == (0, 0, 4001)
    with pytest.raises(ClientError, match="no group 'no such'"):
        GROUPS.number("no such")


def test_user_names_are_cached_and_their_control_characters_escaped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("pwd.getpwuid", {7: Mock(pw_name="eve\x1b")}.pop)
    names = OwnerNames("user", wait_s=30)
    assert [names.name(7), names.name(7)] == ["eve\\x1b"] * 2


def test_a_hanging_name_service_costs_only_one_wait_and_one_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    lookups, release = list[int](), threading.Event()

    def hang(number: int) -> None:
        lookups.append(number)
        release.wait()
        raise KeyError(number)

    monkeypatch.setattr("pwd.getpwuid", hang)
    names = OwnerNames("user", wait_s=0.01)
    results = [names.name(number) for number in range(1000)]
    release.set()
    assert results == [str(number) for number in range(1000)]
    assert len(lookups) <= 1
