"""Operations on this machine's mounts: takeover, upgrades, profiling, warm-up, unmounting, and installing the mount helper."""
