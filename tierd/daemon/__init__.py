"""Runs a daemon: its startup and shutdown, its control socket and HTTP server, and its tierer process."""
