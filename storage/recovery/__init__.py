"""Loading a partition directory, and repairing it after a crash or corruption."""
