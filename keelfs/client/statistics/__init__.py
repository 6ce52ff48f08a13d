"""What a mount measures about itself, and how the leader, `keelfs profile` and `keelfs log` learn of it."""
