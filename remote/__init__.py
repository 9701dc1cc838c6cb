"""Remote storage: the object store interface, its backends, and the bucket format (see LAYOUT.md)."""
