"""The node part of the CSI driver: it mounts volumes, and keeps a mount pod running for each mount
(docs/concepts/kubernetes.md)."""
