"""The object stores: S3, Azure, a directory, and a versioned bucket as of an earlier time."""
