"""Work on the files of a stopped daemon: status, why, retention preview and topic id assignment."""
