"""What runs beside the nodes: etcd, the API server with its controllers and scheduler, DNS, and MinIO."""

from __future__ import annotations

import json
import secrets
from collections.abc import Iterable, Mapping
from typing import Any, Final

from tests.kubernetes.harness.site import ADDRESS, BRIDGE, Site

API_PORT: Final = 6443
DNS: Final = "10.96.0.10"
HOSTS: Final = "hosts"  # the file with the DNS records of example.org
S3_ENDPOINT: Final = f"http://{ADDRESS}:9000"
S3_KEYS: Final = {"AWS_ACCESS_KEY_ID": "test-key", "AWS_SECRET_ACCESS_KEY": "test-secret"}

_AUDIT_POLICY: Final = {
    "apiVersion": "audit.k8s.io/v1",
    "kind": "Policy",
    "omitStages": ["RequestReceived"],
    "rules": [{"level": "None", "userGroups": ["system:masters", "system:serviceaccounts:kube-system"]}, {"level": "Metadata"}],
}
_DNS_PORTS: Final = [{"name": protocol.lower(), "port": 53, "protocol": protocol} for protocol in ("UDP", "TCP")]
DNS_SERVICE: Final[list[dict[str, Any]]] = [
    {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "kube-dns"}, "spec": {"clusterIP": DNS, "ports": _DNS_PORTS}},
    {
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": "kube-dns", "labels": {"kubernetes.io/service-name": "kube-dns"}},
        "addressType": "IPv4",
        "endpoints": [{"addresses": [ADDRESS]}],
        "ports": _DNS_PORTS,
    },
]


def write_credentials(site: Site, nodes: Iterable[str], *, ca_has_key_usage: bool) -> None:
    """Write a CA, the API server's certificate, and NAME.conf with a token for the administrator and for each node."""
    directory = site.directory
    new_certificate = (
        "openssl",
        "req",
        "-x509",
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:P-256",
        "-nodes",
        "-days",
        "365",
    )
    usage = ("-addext", "keyUsage=critical,digitalSignature,keyCertSign") if ca_has_key_usage else ()
    site.run(*new_certificate, *usage, "-subj", "/CN=test-ca", "-keyout", directory / "ca.key", "-out", directory / "ca.crt")
    site.run(
        *(
            *new_certificate,
            "-subj",
            "/O=system:masters/CN=apiserver",
            "-keyout",
            directory / "api.key",
            "-out",
            directory / "api.crt",
        ),
        *("-CA", directory / "ca.crt", "-CAkey", directory / "ca.key", "-addext", "basicConstraints=CA:FALSE"),
        *("-addext", f"subjectAltName=IP:{ADDRESS},IP:10.96.0.1,DNS:kubernetes.default.svc"),
    )
    users = {"admin": ("admin", "system:masters")} | {node: (f"system:node:{node}", "system:nodes") for node in nodes}
    server = {"server": f"https://{ADDRESS}:{API_PORT}", "certificate-authority": str(directory / "ca.crt")}
    with (directory / "tokens.csv").open("w") as tokens:
        for name, (user, group) in users.items():
            token = secrets.token_hex(16)
            print(token, user, user, group, sep=",", file=tokens)
            config = {
                "apiVersion": "v1",
                "kind": "Config",
                "clusters": [{"name": "test", "cluster": server}],
                "users": [{"name": "test", "user": {"token": token}}],
                "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
                "current-context": "test",
            }
            (directory / f"{name}.conf").write_text(json.dumps(config))


def start_api_server(site: Site) -> None:
    """Create the network bridge, and start etcd, the API server and MinIO."""
    directory = site.directory
    links = f"link set lo up\nlink add {BRIDGE} type bridge\naddress add {ADDRESS}/24 dev {BRIDGE}\nlink set {BRIDGE} up\n"
    site.run("ip", "-batch", "-", stdin=links)
    (directory / "audit-policy.json").write_text(json.dumps(_AUDIT_POLICY))
    site.spawn("etcd", "etcd", f"--data-dir={directory}/etcd", "--unsafe-no-fsync")
    site.spawn(
        *("kube-apiserver", "kube-apiserver", "--etcd-servers=http://127.0.0.1:2379"),
        *(f"--advertise-address={ADDRESS}", f"--secure-port={API_PORT}", "--service-cluster-ip-range=10.96.0.0/24"),
        *(f"--tls-cert-file={directory}/api.crt", f"--tls-private-key-file={directory}/api.key"),
        *(f"--client-ca-file={directory}/ca.crt", f"--token-auth-file={directory}/tokens.csv"),
        *(f"--kubelet-client-certificate={directory}/api.crt", f"--kubelet-client-key={directory}/api.key"),
        "--kubelet-preferred-address-types=InternalIP",
        "--service-account-issuer=https://kubernetes.default.svc",
        *(f"--service-account-key-file={directory}/api.crt", f"--service-account-signing-key-file={directory}/api.key"),
        *("--authorization-mode=Node,RBAC", "--enable-admission-plugins=NodeRestriction", "--allow-privileged"),
        *(f"--audit-policy-file={directory}/audit-policy.json", f"--audit-log-path={directory}/audit.json"),
        "--enable-aggregator-routing",  # no kube-proxy runs here, so webhooks are called at the addresses of their pods
        "--feature-gates=SizeBasedListCostEstimate=false",  # it needs a newer etcd
    )
    start_minio(site, "minio", ADDRESS, S3_KEYS)


def start_minio(site: Site, name: str, address: str, keys: Mapping[str, str]) -> None:
    """Start a MinIO on port 9000."""
    root = (f"MINIO_ROOT_USER={keys['AWS_ACCESS_KEY_ID']}", f"MINIO_ROOT_PASSWORD={keys['AWS_SECRET_ACCESS_KEY']}")
    quiet = ("MINIO_BROWSER=off", "MINIO_UPDATE=off", "MINIO_CI_CD=on")
    site.spawn(name, "env", *root, *quiet, "minio", "server", "--quiet", "--address", f"{address}:9000", site.directory / name)


def start_controllers(site: Site) -> None:
    """Start the controller manager, the scheduler and DNS. The API server must be ready."""
    directory = site.directory
    shared = (f"--kubeconfig={site.kubeconfig}", "--leader-elect=false", "--secure-port=0")
    site.spawn(
        *("kube-controller-manager", "kube-controller-manager", *shared, "--kube-api-qps=200", "--kube-api-burst=400"),
        *(f"--root-ca-file={directory}/ca.crt", f"--flex-volume-plugin-dir={directory}/flex", "--pvclaimbinder-sync-period=3s"),
    )
    site.spawn("kube-scheduler", "kube-scheduler", *shared)
    zone = f"kubernetes cluster.local {{\nkubeconfig {site.kubeconfig} test\n}}"
    (directory / HOSTS).touch()
    hosts = f"example.org:53 {{\nbind {ADDRESS}\nhosts {directory / HOSTS} {{\nreload 1s\n}}\n}}"
    (directory / "Corefile").write_text(f".:53 {{\nbind {ADDRESS}\n{zone}\n}}\n{hosts}\n")
    site.spawn("coredns", "coredns", "-conf", directory / "Corefile")
