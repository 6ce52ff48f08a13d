"""Mounts inside an application's pod, for nodes without the driver's node part (docs/concepts/kubernetes.md#sidecars)."""
