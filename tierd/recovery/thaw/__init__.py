"""`--thaw`: finds the objects that a command would read, and requests those in an archive storage class.

It *rehearses* the command: it runs the command's own planning without writes, and downloads only what decides about
further reads. A new reading command passes its rehearsal to `cli/common/thaw_options.py`.
"""
