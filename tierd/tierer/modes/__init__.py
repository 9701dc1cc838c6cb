"""Assembles the tierer, the child process that accesses the bucket, for each of the daemon's modes.

Each process imports only the module of its mode.

| Mode    | Reader | Uploader                    | Bucket poller |
|---------|--------|-----------------------------|---------------|
| own     | yes    | the broker's own logs       | no            |
| mirror  | yes    | the logs that it fetches    | no            |
| watch   | yes    | the logs of a Kafka broker  | yes           |
| archive | yes    | no                          | yes           |
"""
