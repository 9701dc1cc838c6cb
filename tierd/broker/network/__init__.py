"""Listeners and client connections: accepting, receiving, sending, TLS and SASL."""
