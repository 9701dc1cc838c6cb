"""`tierd restore`: the command, its end offsets, and the metadata that it writes."""
