"""The CSI node plugin: it mounts volumes, and keeps a mount pod running for each mount
(docs/concepts/kubernetes.md)."""
