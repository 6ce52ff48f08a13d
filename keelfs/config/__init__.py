"""What a process learns from its machine: settings, certificates, and the mounts that run there."""
