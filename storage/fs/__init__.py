"""File system access: durable writes, descriptors, disk failure, reserved space, locks, ids and SQLite."""
