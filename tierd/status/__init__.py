"""The status document, and the summary of it that `tierd status` and the status page share. No I/O.

`daemon/status/document.py` fills the document for a running daemon, and `daemon/offline/status.py` for a stopped one.

- A `Problem` has a kind, a topic and a partition. One that follows from stored state belongs in `stored_problems.py`,
  which serves both documents and `status --remote`.
- What tierd cannot tell is an *unverified range*, not a problem. The tierer records it with `context.unverified`.
- The place that catches an error records whether it `awaits_bucket`. An outage is reported in place of exactly those
  failures and waits.
- A partition's archive lag is the largest of the age of its oldest record that is not uploaded (`tiering/status.py`),
  that of its active segment, and a mirror's distance from its source (`broker/monitoring/`).
"""
