"""A daemon of a test starts as an installed one does, without hypothesis.

kio imports it where it finds it, for a third of a second, and leaves a `.hypothesis/` in the current directory.
Its wall clock is wrong by CLOCK_SKEW_S seconds.
"""

import os
import sys
import time

sys.modules["hypothesis"] = None  # type: ignore[assignment]

if _skew_s := int(os.environ.get("CLOCK_SKEW_S", "0")):
    _true_ns = time.time_ns
    time.time_ns = lambda: _true_ns() + _skew_s * 10**9
