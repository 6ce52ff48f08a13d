"""This folder is a package, so that pytest stops the shared cluster after its last test."""
