"""A read-only view of a bucket in which the write-ahead log has become ordinary segments and documents."""
