"""Commands that show what a cluster or a mount is doing."""
