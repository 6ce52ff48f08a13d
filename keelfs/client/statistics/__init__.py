"""What a mount measures about itself, and how the leader, `keelfs client profile` and `keelfs client log` learn of it."""
