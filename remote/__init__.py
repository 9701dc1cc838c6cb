"""Remote storage: the object store interface, its backends, and the format of every object in the bucket
(LAYOUT.md)."""
