"""Builds the container image of KeelFS, without a registry, a container engine or root: `python -m images`."""
