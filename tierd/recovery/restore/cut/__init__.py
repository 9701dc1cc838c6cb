"""Where a recovery ends each partition: at a consistent cut, or at `--until` and `--offsets`."""
