"""Reading by `keel://` URL, against a mount and against s3fs."""
