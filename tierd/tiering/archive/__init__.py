"""Archive mode: polls a read-only bucket and reports its topics to the broker."""
