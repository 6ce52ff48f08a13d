"""A Kubernetes API server that only stores objects. It ignores selectors. tests/kubernetes has the real one."""

from __future__ import annotations

import base64
import contextlib
import json
import threading
from collections import Counter
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

Json = dict[str, Any]


def _key(resource: Json) -> tuple[str, str, str]:
    plural = resource["kind"].lower() + ("es" if resource["kind"].endswith("s") else "s")
    return (
        plural,
        resource["metadata"].get("namespace", ""),
        resource["metadata"].get("name") or resource["metadata"]["generateName"],
    )


class StoredApi(ThreadingHTTPServer):
    def __init__(self, home: Path) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.objects: dict[tuple[str, str, str], Json] = {}  # by plural, namespace and name
        self.changes: list[tuple[str, str, Json]] = []  # (plural, type, object); the list's length is the resourceVersion
        self.lists: Counter[str] = Counter()
        self.refusal = 0  # if set, all requests fail with this HTTP status
        self.changed = threading.Condition()
        self.kubeconfig = home / "kubeconfig"
        config = {
            "clusters": [{"name": "c", "cluster": {"server": f"http://127.0.0.1:{self.server_port}"}}],
            "users": [{"name": "u", "user": {"token": "t"}}],
            "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u", "namespace": "keelfs"}}],
        }
        self.kubeconfig.write_text(json.dumps(config | {"current-context": "x"}))

    def put(self, *objects: Json, change: str = "MODIFIED") -> None:
        with self.changed:
            for resource in objects:
                for key, text in resource.pop("stringData", {}).items():
                    resource.setdefault("data", {})[key] = base64.b64encode(text.encode()).decode()
                resource["metadata"]["resourceVersion"] = str(len(self.changes) + 1)
                self.changes.append((_key(resource)[0], change, resource))
                self.objects[_key(resource)] = resource
                if change == "DELETED":
                    del self.objects[_key(resource)]
            self.changed.notify_all()

    def all(self, plural: str) -> list[Json]:
        with self.changed:
            return [resource for key, resource in self.objects.items() if key[0] == plural]


class _Handler(BaseHTTPRequestHandler):
    server: StoredApi

    def _serve(self) -> None:
        url = urlsplit(self.path)
        parts, query = url.path.partition("/v1/")[2].split("/"), dict(parse_qsl(url.query))
        namespace, plural, name = (*(parts[1:] if parts[0] == "namespaces" else ["", *parts]), "")[:3]
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
        old = self.server.objects.get((plural, namespace, name))
        if self.server.refusal or (name and old is None):
            self._answer({"message": "refused or not found"}, self.server.refusal or 404)
        elif self.command == "GET":
            if old:
                self._answer(old)
            elif "watch" in query:
                self._watch(plural, query)
            else:
                self._list(plural, query)
        elif old and old.get("type") != body.get("type"):
            self._answer({"message": "type: field is immutable"}, 422)
        else:
            self.server.put((old or {}) | body | {"metadata": (old or {}).get("metadata", {}) | body["metadata"]})
            self._answer(body)

    do_GET = do_PUT = do_POST = do_PATCH = _serve

    def _list(self, plural: str, query: dict[str, str]) -> None:
        version, resources = len(self.server.changes), self.server.all(plural)
        start = int(query.get("continue", 0))
        end = start + int(query["limit"])
        self.server.lists[plural] += not start
        metadata = {"resourceVersion": str(version), "continue": str(end) if end < len(resources) else ""}
        self._answer({"items": resources[start:end], "metadata": metadata})

    def _watch(self, plural: str, query: dict[str, str]) -> None:
        self._answer(None)
        version = int(query["resourceVersion"])
        with self.server.changed, contextlib.suppress(OSError):
            while not self.server.refusal:
                for kind, change, resource in self.server.changes[version:]:
                    if kind == plural:
                        self.wfile.write(json.dumps({"type": change, "object": resource}).encode() + b"\n")
                version = len(self.server.changes)
                self.server.changed.wait(0.2)

    def _answer(self, body: Json | None, status: int = 200) -> None:
        with contextlib.suppress(OSError):
            self.send_response(status)
            self.end_headers()
            self.wfile.write(b"" if body is None else json.dumps(body).encode())

    def log_message(self, *_: object) -> None:
        pass


@contextlib.contextmanager
def stored_api(home: Path) -> Iterator[StoredApi]:
    with StoredApi(home) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.refusal = 503  # ends the watches
            server.shutdown()
            thread.join()
