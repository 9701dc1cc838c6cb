"""The cuts that the broker takes for the write-ahead log in the bucket. Start with `cutter.py`."""
