"""KeelFS on Kubernetes: the CSI driver, the sidecar webhook, and what the dashboard shows of them
(docs/concepts/kubernetes.md)."""
