"""A versioned bucket, a foreign client that deletes and overwrites its objects, and these guarantees:

15. A read with `--as-of` equals a read of the objects that were current at that time, without the erased records. It
    may report offsets as missing, or be refused, only after a purge. It is never refused just before damage. After
    a day, it may lack what only the write-ahead log had, and must then say so.
16. A command that fails because of damage prints one that returns what was archived before.
17. A purge keeps each needed version that the foreign client superseded, and no old version of an undamaged bucket.
"""
