"""A model of a Kafka cluster that writes real broker log directories. It imports nothing from tierd.

| Module     | Job                                                                                  |
|------------|--------------------------------------------------------------------------------------|
| `formats`  | Record batches, indexes and producer snapshots, and their bytes                      |
| `cleaner`  | One round of log compaction, as a pure function                                      |
| `log_dir`  | A broker's log directory: modification times, delayed deletion and creation events   |
| `replica`  | One partition directory: appends, rolls, truncation, retention and segment swaps     |
| `cluster`  | Leaders, replication and transactions, and the history of every record               |
| `groups`   | `__consumer_offsets`: the partition of a group, and the coordinator's records        |
| `admin`    | The responses that librdkafka's admin client would return                            |
| `workload` | Random operations on a cluster                                                       |

The model departs from Kafka in two ways, so that a transaction has one outcome on all replicas. A marker that an
unclean election has discarded is written again, and no marker or tombstone expires before every replica has it.
"""
