"""Work on the files of a stopped daemon: status, why, retention preview, topic id assignment and restore."""
