"""The Fetch and ListOffsets APIs: reads from local logs and from remote storage."""
