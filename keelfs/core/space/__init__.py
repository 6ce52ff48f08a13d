"""Space: the accounts of volumes, directories, users and groups, and what their limits allow."""
