"""The Python API: `keelfs.Volume` and `keelfs.AsyncVolume`, a mount's client without the kernel (docs/guides/python.md).

    Volume -> AsyncVolume -> runner (a thread with an event loop) -> Paths -> Client (keelfs/client/assembly.py)

A change is `shielded` from cancellation: only its answer updates the caches, and an open's answer brings a handle to close.
"""
