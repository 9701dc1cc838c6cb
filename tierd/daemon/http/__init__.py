"""The HTTP server: /health, /metrics and the status page."""
