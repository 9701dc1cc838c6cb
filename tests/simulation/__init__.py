"""A deterministic simulation of several tierd processes that share a bucket. See "Simulation" in CONTRIBUTING.md.

| Module | Job |
|---|---|
| `kernel`, `runtime` | Virtual time and tasks, and their use by the standard library, so that tierd runs unchanged |
| `schedule`, `seed_pool` | Which seed runs next; one forked process for each |
| `bucket`, `programs` | The bucket with its faults; the real commands and daemons as simulated processes |
| `ledger`, `readers`, `checker`, `kafka_client` | What was written, and the guarantees. They import nothing of tierd |
| `promise_monitor` | What the bucket has at the instant of each acknowledgment, deletion and eviction |
| `progress`, `watch_progress` | Whether a daemon uploads everything and becomes healthy once the faults stop |
| `kafka`, `kafka_hosts`, `watch_ledger` | A model of Kafka that writes log directories, connected to tierd |
| `source_client`, `data_disk`, `mirror_ledger` | A mirror's connection to that model, its disk and its ledger |
| `power_cuts` | Interrupted replays, false reports of power failures, and what the commit journal has |
| `hosts`, `cluster_hosts`, `*_scenario` | The actors. A scenario is a function `run(rng, root)` |
| `operations`, `reads`, `group_commits` | Windowed reads, exports, restores, replays and groups, with their checks |
| `applications` | Exactly-once applications, and their offsets and results after a recovery |
| `wal` | The write-ahead log: its objects, what clients were promised, and recoveries |
| `source_audit`, `promotion` | Whether every offset of the source is accounted for; the checks after a promotion |
| `rewriting`, `key_erasing`, `key_erasure_ledger` | Merges, compactions and erasures of keys, with their checks |
| `watch_uploads` | Whether Kafka has acknowledged and decided the records that a leader uploads |
| `clients`, `watch_pins` | Producers and consumers with an exact ledger; whether a pin could have prevented a loss |
| `target`, `thresholds`, `timestamps` | The cluster that a replay writes to; small pages and windows; record times |
| `mishap_events`, `snapshots`, `reports` | Lost files, rollbacks and wrong clocks, and what tierd reports about them |
| `*_cases` | Scripted runs for faults that seeds have found, and for safety rules |
| `safety_rules` | Safety rules that can be disabled, to show that the simulation needs them |

Scenario code is blocking code in kernel tasks. It must not iterate over a set of objects that are hashed by address.
Run it with `PYTHONPATH=tests python -m simulation --help`.
"""
