"""The tierer, the child process that accesses the bucket, and the broker's client for it.

`own`, `watch` and `archive` assemble the process for a mode, and it imports only the one that it needs.

| Mode    | Reader | Uploader                    | Bucket poller |
|---------|--------|-----------------------------|---------------|
| own     | yes    | the broker's own logs       | no            |
| mirror  | yes    | the logs that it fetches    | no            |
| watch   | yes    | the logs of a Kafka broker  | yes           |
| archive | yes    | no                          | yes           |
"""
