"""The reasons why a segment is not uploaded, evicted or deleted, and the remedy for each.

`tierd status` shows the reason (`views.Waiting`), and `tierd why` also shows the remedy. A test checks that every
reason in the code is listed here.
"""

from collections.abc import Mapping

NOTHING = "no action needed"

NEXT_STEPS: Mapping[str, str] = frozendict(
    {
        # Why a segment is not uploaded
        "active": "no action needed: it is uploaded when it rolls (segment.bytes, segment.ms) or its oldest record "
        "reaches tierd.archive.max.age.ms; `tierd copy --wait --roll` uploads it now",
        "unflushed": "no action needed: it will be flushed shortly; if this persists, check the log for disk errors",
        "pinned": "end the transaction: commit or abort it in its producer, or abort it with kafka-transactions.sh; "
        "its coordinator, if it has one, aborts it after transaction.timeout.ms",
        "cleaning": NOTHING,
        "uncleaned": "wait for compaction, or upload it uncompacted with `tierd copy --wait --roll`; the topic's "
        "max.compaction.lag.ms and tierd.archive.max.age.ms limit the wait",
        "lag": "wait, or lower the topic's tierd.copy.lag.ms",
        "copying": NOTHING,
        "quota": "wait, or raise the rate limit and run `tierd config reload`",
        "hung": "check that the bucket is reachable; the request is retried after remote.request.timeout.ms",
        "retrying": "fix the reported error; the upload is retried automatically, or immediately by `tierd copy`",
        "claim": "pending: correct the error that is shown; the claim is retried automatically. Lost: stop this tierd, "
        "because another instance owns the bucket",
        "untiered": "set remote.storage.enable=true for the topic, and run tierd with a bucket (--remote)",
        "internal": "no action needed: internal topics are never uploaded; committed offsets are backed up separately",
        "paused": "run `tierd resume`, or set remote.log.copy.disable=false for the topic",
        "unknown": "try again when tierd is running (`tierd serve`) and has reached the bucket",
        "loading": "no action needed: uploads begin when tierd has loaded the partition's state",
        "lost": "see `tierd gaps list`: restore the object, or accept the loss with `tierd gaps accept`; data that is "
        "still on the local disk or in the write-ahead log is uploaded again automatically",
        "dropped": "these records cannot be recovered (see `tierd gaps list`); add disk space to prevent further loss",
        "offline": "mount or repair the disk and restart tierd; if it is permanently lost, start once with --lost DIR, "
        "as `tierd status` shows",
        "unarchived": "correct the cause that is named; uploads resume without a restart unless stated otherwise",
        "excluded": "change the setting that is named and restart tierd, if the topic should be archived",
        "not leader": "run `tierd why` on the partition's leader; `tierd status` shows the archive lag of every node",
        "read-only": "restore the partition.metadata file in the partition's directory, then restart tierd",
        "behind": "wait for the mirror to catch up; if it does not, raise the bandwidth limit or the source's quota, "
        "or split the topics between several mirrors",
        "source": "correct the cause that is named; fetching resumes by itself unless it has stopped",
        "purge check": "no action needed: uploads continue within about two minutes if the bucket is reachable",
        "wal": "no action needed: uploads continue within remote.wal.interval.ms if the bucket is reachable",
        # Why an uploaded segment is still on the local disk
        "kept": "wait, or lower the limit shown; `tierd evict` deletes the local files of all uploaded segments now",
        "due": "no action needed: it is evicted at the next retention check (log.retention.check.interval.ms)",
        "clock": "correct the clock (NTP); deletions by time resume when it agrees with the server's or, with a "
        "file: bucket, when the delay ends",
        # Why a segment is still in the bucket
        "within limits": "wait, or lower the limit shown",
        "delayed": "no action needed: expired data is kept for tierd.delete.delay.ms, in case it was a mistake",
        "refused": "allow the deletion (check Object Lock and the bucket policy); it is retried automatically",
    }
)


def next_step(reason: str) -> str:
    """Return the remedy for *reason*."""
    return NEXT_STEPS.get(reason, NOTHING)
