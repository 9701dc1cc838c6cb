"""Reads the records of archived topics without a broker, for `tierd.open_archive` and the commands built on it.

1. `plan.py` selects segments and gaps as the read proceeds.
2. `downloads.py` keeps a bounded window of ranges in flight. For `--last` and `--order time`, `pieces.py` splits them.
3. `segment_reader.py` checks the batches, `transactions.py` finds the aborted ones, and `batch_decoder.py` decodes the
   others in threads. Every selected offset is covered by a `RecordBlock` or reported as `MissingRecords`.
4. `where_filter.py` runs in the consumer's thread, because it counts records and may decode them.
5. `not_covered.py` says what the archive does not cover of the selection. A restore uses it too.
"""
