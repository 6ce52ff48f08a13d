"""An administrator's client for the API server. A request costs a hundredth of kubectl's CPU time, so tests can poll."""

from __future__ import annotations

import http.client
import json
import ssl
from typing import Any

from tests.kubernetes.harness.control_plane import API_PORT
from tests.kubernetes.harness.site import ADDRESS, LIMIT_S, Site

Json = dict[str, Any]


class Refused(AssertionError):
    """The API server has answered with an error."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class Api:
    def __init__(self, site: Site) -> None:
        self._site = site
        self._tls = ssl.create_default_context(cafile=site.directory / "ca.crt")
        self._tls.verify_flags &= ~ssl.VERIFY_X509_STRICT  # the CA may lack a key usage, as in some real clusters
        self._token = json.loads(site.kubeconfig.read_text())["users"][0]["user"]["token"]
        self._resources: dict[str, tuple[str, Json]] = {}

    def text(self, method: str, path: str, body: object = None, content_type: str = "application/json") -> str:
        """Send a request and return the response body. Raises Refused for an error status, and OSError if nothing listens."""
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": content_type}
        connection = http.client.HTTPSConnection(ADDRESS, API_PORT, context=self._tls, timeout=LIMIT_S)
        try:
            with self._site.network():
                connection.connect()
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            with connection.getresponse() as response:
                answer = response.read().decode(errors="replace")
        finally:
            connection.close()
        if response.status >= 400:
            raise Refused(response.status, f"{method} {path}: {answer}")
        return answer

    def call(self, method: str, path: str, body: object = None, content_type: str = "application/json") -> Json:
        answer: Json = json.loads(self.text(method, path, body, content_type))
        return answer

    def path(self, kind: str, namespace: str, name: str = "") -> str:
        """Return the URL path of an object, or of its collection if `name` is empty.

        `kind` is any name that kubectl accepts, such as Pod, pods or pvc. `namespace` is ignored for cluster-scoped kinds.
        """
        if kind.lower() not in self._resources:
            self._discover()
        prefix, resource = self._resources[kind.lower()]
        scope = f"/namespaces/{namespace}" if namespace and resource["namespaced"] else ""
        return f"{prefix}{scope}/{resource['name']}/{name}".rstrip("/")

    def _discover(self) -> None:
        groups = [f"/apis/{group['preferredVersion']['groupVersion']}" for group in self.call("GET", "/apis")["groups"]]
        for prefix in ("/api/v1", *groups):
            for resource in self.call("GET", prefix)["resources"]:
                if "/" not in resource["name"]:
                    for name in (resource["name"], resource["kind"].lower(), *resource.get("shortNames", ())):
                        self._resources.setdefault(name, (prefix, resource))
