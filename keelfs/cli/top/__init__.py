"""`keelfs top`: readings of a cluster, their layout, and the terminal."""
