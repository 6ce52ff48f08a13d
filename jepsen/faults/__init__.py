"""What breaks a cluster, by what is broken. Each function begins a fault; mending.py ends it, whatever it was."""
