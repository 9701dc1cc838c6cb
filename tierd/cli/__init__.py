"""The `tierd` command line. `main` dispatches to `commands`, which share the helpers in `common`."""
