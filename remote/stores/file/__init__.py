"""The `file:` backend of `ObjectStore`, which uses a local or mounted directory as the bucket."""
