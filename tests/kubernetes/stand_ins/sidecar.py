"""What the controller's sidecars share: the calls to the driver, Secrets, the limit of requests, and the election."""

from __future__ import annotations

import asyncio
import datetime
import socket
import sys
import time
from argparse import Namespace
from typing import Any, Final

import grpc

from keelfs.base.errors import ClientError
from keelfs.csi import secret
from keelfs.csi.api import SECRET, Api, ApiError, Json, ResourceKind
from keelfs.protos import csi_pb2 as csi
from keelfs.protos import csi_pb2_grpc
from tests.kubernetes.stand_ins.queue import Duty, Queue

_LEASE: Final = ResourceKind("coordination.k8s.io/v1", "Lease", "leases")
_TERM_S: Final = 15
_RENEW_S: Final = 10
_ELECTION_S: Final = 5
_CONNECT_S: Final = 30


class CallFailed(ClientError):
    def __init__(self, error: grpc.aio.AioRpcError) -> None:
        super().__init__(f"rpc error: code = {error.code().name.title().replace('_', '')} desc = {error.details()}")
        self.code = error.code()


def channel_to(path: str) -> grpc.aio.Channel:
    """It never closes an idle connection."""
    options = [("grpc.max_reconnect_backoff_ms", 1000), ("grpc.client_idle_timeout_ms", 2**31 - 1)]
    return grpc.aio.insecure_channel(f"unix:{path}", options)


async def wait_for_driver(channel: grpc.aio.Channel) -> None:
    """Exits if the driver's socket does not appear."""
    try:
        await asyncio.wait_for(channel.channel_ready(), _CONNECT_S)
    except TimeoutError:
        sys.exit(f"the driver's socket has not answered for {_CONNECT_S} s")


class _Limited(Api):
    """At most `qps` requests in a second, after a burst."""

    given: Namespace
    _free_s = 0.0

    async def _request(self, *request: Any, **options: Any) -> Json:
        now_s, qps = time.monotonic(), self.given.kube_api_qps
        self._free_s = max(self._free_s, now_s - self.given.kube_api_burst / qps) + 1 / qps
        await asyncio.sleep(self._free_s - now_s)
        return await super()._request(*request, **options)


class Sidecar:
    def __init__(self, role: str, given: Namespace) -> None:
        self.given = given
        self.api = _Limited.connect(role)
        self.api.given = given
        self._election = Api.connect(role)  # as in the real programs, it does not queue behind the workers' requests
        self._role = role
        self._channel = channel_to(given.csi_address)

    async def call(self, method: str, secret_name: Json | None, **fields: Any) -> Any:
        """`secret_name`: a name and a namespace. Raises ClientError."""
        if secret_name:
            if not (found := await self.api.get(SECRET, **secret_name)):
                why = 'error getting secret {name} in namespace {namespace}: secrets "{name}" not found'
                raise ClientError(why.format(**secret_name))
            fields["secrets"] = secret.values(found)
        stub = (csi_pb2_grpc.IdentityStub if "Plugin" in method else csi_pb2_grpc.ControllerStub)(self._channel)
        request = getattr(csi, f"{method}Request")(**fields)
        try:
            return await getattr(stub, method)(request, timeout=self.given.timeout)
        except grpc.aio.AioRpcError as error:
            raise CallFailed(error) from None

    async def serve(self, workers: int, *duties: Duty) -> None:
        """Work once this pod leads. Exits when the connection to the driver breaks."""
        await wait_for_driver(self._channel)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._lead(workers, duties))
            await self._channel.wait_for_state_change(grpc.ChannelConnectivity.READY)
            sys.exit("the connection to the driver has broken")

    async def _lead(self, workers: int, duties: tuple[Duty, ...]) -> None:
        """Exits when it cannot renew the lease. It never releases the lease, so a successor waits for the end of the term."""
        lease = {"name": f"{self._role}-csi-keelfs-io", "namespace": self.given.leader_election_namespace or self.api.namespace}
        await self._acquire(lease)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.maintain())
            for duty in duties:
                tasks.create_task(Queue(self.api, duty, self.given.retry_interval_max).run(workers))
            while True:
                await asyncio.sleep(_ELECTION_S)
                try:
                    await asyncio.wait_for(self._acquire(lease), _RENEW_S)
                except TimeoutError:
                    sys.exit(f"the lease was not renewed for {_RENEW_S} s")

    async def maintain(self) -> None:
        """The leader's work besides its duties."""

    async def _acquire(self, lease: Json) -> None:
        while self.given.leader_election:
            if await self._holds(lease):
                return
            await asyncio.sleep(_ELECTION_S)

    async def _holds(self, name: Json) -> bool:
        """All nodes of the tests have one clock."""
        now, me = datetime.datetime.now(datetime.UTC), socket.gethostname()
        held = {"holderIdentity": me, "leaseDurationSeconds": _TERM_S, "renewTime": f"{now:%Y-%m-%dT%H:%M:%S.%fZ}"}
        try:
            if (lease := await self._election.get(_LEASE, **name)) is None:
                return bool(await self._election.create(_LEASE, {"metadata": name, "spec": held}))
            age = now - datetime.datetime.fromisoformat(lease["spec"]["renewTime"])
            is_free = lease["spec"]["holderIdentity"] == me or age.total_seconds() > _TERM_S
            return is_free and bool(await self._election.replace(_LEASE, lease | {"spec": held}))
        except ApiError as error:
            print("the election has failed:", error, flush=True)
            return False
