"""Makes a daemon under test start like an installed one, without hypothesis, and skews its wall clock by CLOCK_SKEW_S.

kio imports hypothesis if it is available, which takes a third of a second and creates `.hypothesis/`.
"""

import os
import sys
import time

sys.modules["hypothesis"] = None  # type: ignore[assignment]

if _skew_s := int(os.environ.get("CLOCK_SKEW_S", "0")):
    _true_ns = time.time_ns
    time.time_ns = lambda: _true_ns() + _skew_s * 10**9
