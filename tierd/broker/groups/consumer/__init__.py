"""State and rules of KIP-848 consumer groups, in which members only send heartbeats and the broker assigns."""
