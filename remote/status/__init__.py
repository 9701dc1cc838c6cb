"""Values that describe the state of remote storage to the broker and to operators."""
