"""What the controller's sidecars share: the calls to the driver, Secrets, rate limiting, and leader election."""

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
_LEASE_DURATION_S: Final = 15
_RENEW_DEADLINE_S: Final = 10
_RETRY_PERIOD_S: Final = 5
_CONNECT_S: Final = 30


class CallFailed(ClientError):
    def __init__(self, error: grpc.aio.AioRpcError) -> None:
        super().__init__(f"rpc error: code = {error.code().name.title().replace('_', '')} desc = {error.details()}")
        self.code = error.code()


def channel_to(path: str) -> grpc.aio.Channel:
    """Open a channel to the driver's socket that never closes an idle connection."""
    options = [("grpc.max_reconnect_backoff_ms", 1000), ("grpc.client_idle_timeout_ms", 2**31 - 1)]
    return grpc.aio.insecure_channel(f"unix:{path}", options)


async def wait_for_driver(channel: grpc.aio.Channel) -> None:
    """Wait for the driver's socket, and exit if it does not answer in time."""
    try:
        await asyncio.wait_for(channel.channel_ready(), _CONNECT_S)
    except TimeoutError:
        sys.exit(f"the driver's socket has not answered for {_CONNECT_S} s")


class _RateLimitedApi(Api):
    """An API client that obeys --kube-api-qps and --kube-api-burst."""

    args: Namespace
    _free_s = 0.0

    async def _request(self, *request: Any, **options: Any) -> Json:
        now_s, qps = time.monotonic(), self.args.kube_api_qps
        self._free_s = max(self._free_s, now_s - self.args.kube_api_burst / qps) + 1 / qps
        await asyncio.sleep(self._free_s - now_s)
        return await super()._request(*request, **options)


class Sidecar:
    def __init__(self, role: str, args: Namespace) -> None:
        self.args = args
        self.api = _RateLimitedApi.connect(role)
        self.api.args = args
        # As in the real programs, the election has its own client, so that renewals do not queue behind the workers' requests.
        self._election = Api.connect(role)
        self._role = role
        self._channel = channel_to(args.csi_address)

    async def call(self, method: str, secret_name: Json | None, **fields: Any) -> Any:
        """Call the driver, with the Secret whose name and namespace `secret_name` gives. Raises ClientError."""
        if secret_name:
            if not (secret_object := await self.api.get(SECRET, **secret_name)):
                message = 'error getting secret {name} in namespace {namespace}: secrets "{name}" not found'
                raise ClientError(message.format(**secret_name))
            fields["secrets"] = secret.values(secret_object)
        stub = (csi_pb2_grpc.IdentityStub if "Plugin" in method else csi_pb2_grpc.ControllerStub)(self._channel)
        request = getattr(csi, f"{method}Request")(**fields)
        try:
            return await getattr(stub, method)(request, timeout=self.args.timeout)
        except grpc.aio.AioRpcError as error:
            raise CallFailed(error) from None

    async def serve(self, workers: int, *duties: Duty) -> None:
        """Run the duties once this pod is the leader. Exits when the connection to the driver breaks."""
        await wait_for_driver(self._channel)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._lead(workers, duties))
            await self._channel.wait_for_state_change(grpc.ChannelConnectivity.READY)
            sys.exit("the connection to the driver has broken")

    async def _lead(self, workers: int, duties: tuple[Duty, ...]) -> None:
        """Acquire the lease, and run the duties while renewing it. Exits if a renewal times out.

        The lease is never released, so a successor must wait until it expires.
        """
        lease = {"name": f"{self._role}-csi-keelfs-io", "namespace": self.args.leader_election_namespace or self.api.namespace}
        await self._acquire(lease)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.maintain())
            for duty in duties:
                tasks.create_task(Queue(self.api, duty, self.args.retry_interval_max).run(workers))
            while True:
                await asyncio.sleep(_RETRY_PERIOD_S)
                try:
                    await asyncio.wait_for(self._acquire(lease), _RENEW_DEADLINE_S)
                except TimeoutError:
                    sys.exit(f"the lease was not renewed for {_RENEW_DEADLINE_S} s")

    async def maintain(self) -> None:
        """Run background work while this pod is the leader. Subclasses may override this."""

    async def _acquire(self, lease: Json) -> None:
        while self.args.leader_election:
            if await self._try_acquire(lease):
                return
            await asyncio.sleep(_RETRY_PERIOD_S)

    async def _try_acquire(self, name: Json) -> bool:
        """Try to acquire or renew the lease. Comparing timestamps is safe, because all test nodes share one clock."""
        now, identity = datetime.datetime.now(datetime.UTC), socket.gethostname()
        spec = {
            "holderIdentity": identity,
            "leaseDurationSeconds": _LEASE_DURATION_S,
            "renewTime": f"{now:%Y-%m-%dT%H:%M:%S.%fZ}",
        }
        try:
            if (lease := await self._election.get(_LEASE, **name)) is None:
                return bool(await self._election.create(_LEASE, {"metadata": name, "spec": spec}))
            age = now - datetime.datetime.fromisoformat(lease["spec"]["renewTime"])
            is_free = lease["spec"]["holderIdentity"] == identity or age.total_seconds() > _LEASE_DURATION_S
            return is_free and bool(await self._election.replace(_LEASE, lease | {"spec": spec}))
        except ApiError as error:
            print("the election has failed:", error, flush=True)
            return False
