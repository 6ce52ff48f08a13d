"""The client library: a volume's files and their data, without the kernel. Mounts, the Python API and the gateways use it."""
