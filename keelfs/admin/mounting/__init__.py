"""What commands do to the mounts on this machine: hold, upgrade, profile, warm up and unmount them, and install the helper."""
