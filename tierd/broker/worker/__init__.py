"""The worker: a child process for CPU-heavy work on records, namely log compaction and validation of large batches."""
