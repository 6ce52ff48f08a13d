from __future__ import annotations

import socket
from collections.abc import Iterator
from unittest import mock

import pytest

from keelfs.base.resolver import resolver
from tests.kit.name_service import NameService


@pytest.fixture(autouse=True)
def name_service() -> Iterator[NameService]:
    """Keep the made-up names of tests from the machine's name servers, and one test's answers from the next test."""
    service = NameService()
    resolver._names.clear()
    with mock.patch.object(socket, "getaddrinfo", service.getaddrinfo):
        yield service
        service.answering.set()
