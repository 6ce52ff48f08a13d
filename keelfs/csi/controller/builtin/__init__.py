"""The built-in provisioner, resizer and snapshotter: they turn Kubernetes objects into calls of the controller service.

They use the annotations and finalizers of the standard sidecars, so a cluster can change from one to the other. They put no
finalizer on a claim or a VolumeSnapshot, so they can never keep one, or its namespace, from being deleted.
"""
