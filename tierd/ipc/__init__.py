"""Communication with child processes: a socket pair that passes file descriptors, typed RPC, and supervision."""
