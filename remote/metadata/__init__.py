"""tierd's own metadata objects under `tierd/` in the bucket: their formats, and how they are read and updated."""
