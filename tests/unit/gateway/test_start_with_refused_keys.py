"""Which failures of its keys keep a gateway from starting."""

import pytest

from keelfs.base.errors import ClientError, FsError
from keelfs.gateway.tenants import RefusedKey, Tenants


def tenants_with(tmp_path, failure):
    async def connect(key, stack):
        raise failure

    (path := tmp_path / "keys").touch(0o600)
    path.write_text('[guest]\nsecret = "0123456789abcdef"\n')
    return Tenants(path, connect, lambda tree: None)


async def test_a_gateway_starts_if_only_its_file_needs_a_correction_and_the_key_stays_refused(tmp_path):
    tenants = tenants_with(tmp_path, RefusedKey("it names no user"))
    await tenants.start()
    with pytest.raises(FsError, match="EACCES: it names no user"):
        await tenants.get("guest").connected()


async def test_a_gateway_does_not_start_if_no_key_reaches_its_volume(tmp_path):
    with pytest.raises(ClientError, match="no such volume"):
        await tenants_with(tmp_path, ClientError("no such volume")).start()
