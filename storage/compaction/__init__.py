"""Log compaction by the rules of Kafka: `planner` selects segments, `cleaner` rewrites them in the worker process, and
`segment_swap` installs the result (ENGINE.md, Compaction)."""
