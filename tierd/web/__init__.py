"""The daemon's administrative interfaces: control socket, /health, /metrics and systemd notifications."""
