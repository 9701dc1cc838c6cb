"""Garbage collection of the bucket (`tierd sweep`): orphaned objects, abandoned multipart uploads and old object
versions."""
