"""The output formats of `tierd cat` and `tierd export`, and the resumable export to a directory or a bucket."""
