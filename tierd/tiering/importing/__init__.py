"""`tierd import`: copies Kafka log directories into a bucket without a broker.

`source` reads the directories, `plan` compares a partition with the archive, `staging` prepares the files that the
copier reads, and `run` claims the bucket and uploads them.
"""
