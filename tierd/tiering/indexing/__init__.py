"""Builds and extends the key index. It needs only the bucket, and any number of writers may run at once."""
