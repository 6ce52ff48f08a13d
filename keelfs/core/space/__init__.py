"""Space: what inodes cost, who is charged for it, and what limits allow."""
