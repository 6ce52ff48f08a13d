"""A process's local configuration: settings, certificates, and the mounts on its machine."""
