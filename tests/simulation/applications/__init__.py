"""Exactly-once applications on the model of Kafka, and their results after a recovery.

| Module     | Job                                                                                 |
|------------|-------------------------------------------------------------------------------------|
| `brokers`  | Acknowledged writes and markers; elections, outages and compaction                  |
| `members`  | The members of the consumer groups, each with the list of its commits               |
| `topology` | The topics, and which members read and write them                                   |
| `recovery` | Runs a consistent restore or replay, and reads the records and offsets that it left |
| `causes`   | Why a group may be inexact                                                          |
| `checks`   | Guarantee 14                                                                        |
| `scenario` | What `mirror_apps_scenario` and `watch_apps_scenario` share                         |
"""
