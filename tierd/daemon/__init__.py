"""The daemon process: starts the broker and the tierer, connects them, and shuts them down in order."""
