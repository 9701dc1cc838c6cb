"""TLS for listeners: certificates, handshakes, encrypted connections and client certificate principals."""
