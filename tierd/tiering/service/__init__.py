"""The tierer as a service: its process and request handlers, the broker's client for it, and their messages. Start at
`modes`."""
