"""Authorization: ACLs, the authorizer, the checks of each API, and auditing of administrative requests."""
