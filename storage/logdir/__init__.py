"""A data directory: loads its logs, writes its checkpoints, and creates, moves and deletes partitions."""
