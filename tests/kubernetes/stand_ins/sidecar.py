"""What the controller's sidecars share: the calls to the driver, Secrets, the limit of requests, and the election."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import socket
import time
from argparse import Namespace
from typing import Any, Final

import grpc

from keelfs.base.errors import ClientError
from keelfs.base.tasks import cancel_all
from keelfs.csi import secret
from keelfs.csi.api import SECRET, Api, ApiError, Json, Kind
from keelfs.protos import csi_pb2 as csi
from keelfs.protos import csi_pb2_grpc
from tests.kubernetes.stand_ins.queue import Duty, Queue

_LEASE: Final = Kind("coordination.k8s.io/v1", "Lease", "leases")
_TERM_S: Final = 15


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
        self._role = role
        self._channel = grpc.aio.insecure_channel(f"unix:{given.csi_address}", [("grpc.max_reconnect_backoff_ms", 1000)])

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
            return await getattr(stub, method)(request, timeout=self.given.timeout, wait_for_ready=True)
        except grpc.aio.AioRpcError as error:
            code = error.code().name.title().replace("_", "")
            raise ClientError(f"rpc error: code = {code} desc = {error.details()}") from None

    async def serve(self, workers: int, *duties: Duty) -> None:
        """Work while this pod leads."""
        lease = {"name": f"{self._role}-csi-keelfs-io", "namespace": self.given.leader_election_namespace or self.api.namespace}
        working: list[asyncio.Task[None]] = []
        try:
            async with asyncio.TaskGroup() as tasks:
                while True:
                    if self.given.leader_election and not await self._holds(lease):
                        await cancel_all(working)
                        working = []
                    elif not working:
                        queues = [Queue(self.api, duty, self.given.retry_interval_max) for duty in duties]
                        working = [tasks.create_task(queue.run(workers)) for queue in queues]
                    await asyncio.sleep(_TERM_S / 5)
        finally:
            if working and self.given.leader_election:  # the real ones let the term end, for which no test needs to wait
                with contextlib.suppress(ApiError):
                    await self.api.delete(_LEASE, **lease)

    async def _holds(self, name: Json) -> bool:
        """All nodes of the tests have one clock."""
        now, me = datetime.datetime.now(datetime.UTC), socket.gethostname()
        held = {"holderIdentity": me, "leaseDurationSeconds": _TERM_S, "renewTime": f"{now:%Y-%m-%dT%H:%M:%S.%fZ}"}
        try:
            if (lease := await self.api.get(_LEASE, **name)) is None:
                return bool(await self.api.create(_LEASE, {"metadata": name, "spec": held}))
            age = now - datetime.datetime.fromisoformat(lease["spec"]["renewTime"])
            is_free = lease["spec"]["holderIdentity"] == me or age.total_seconds() > _TERM_S
            return is_free and bool(await self.api.replace(_LEASE, lease | {"spec": held}))
        except ApiError as error:
            print("the election has failed:", error, flush=True)
            return False
