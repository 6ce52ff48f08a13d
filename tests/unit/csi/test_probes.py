"""The metrics and probes of the CSI plugins."""

from __future__ import annotations

import asyncio
from pathlib import Path

import grpc

from keelfs.csi.serving import serving
from keelfs.protos import csi_pb2, csi_pb2_grpc
from tests.kit.servers.scraping import scrape_at
from tests.kit.stores.object_servers import free_port


async def test_a_plugin_answers_probes_and_counts_its_calls(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # the path of a Unix socket has to be short
    port = free_port()
    async with serving(Path("csi.sock"), lambda _: None, metrics=f"[127.0.0.1]:{port}"):
        async with grpc.aio.insecure_channel("unix:csi.sock") as channel:
            await csi_pb2_grpc.IdentityStub(channel).Probe(csi_pb2.ProbeRequest())
        for path in (b"/live", b"/ready"):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET %b HTTP/1.1\r\n\r\n" % path)
            assert (await reader.read()).startswith(b"HTTP/1.1 200")
            writer.close()
        metric = await asyncio.to_thread(scrape_at, f"127.0.0.1:{port}")
    assert metric("keelfs_csi_calls_total", call="Probe", code="OK") == 1
    assert metric("keelfs_csi_call_duration_seconds_count", call="Probe") == 1
    assert metric("keelfs_build_info") == 1
