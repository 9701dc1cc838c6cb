"""Benchmarks that compare tierd with minimal baselines and with Kafka.

See `python -m bench --help` for the local log, `python -m bench.archive --help` for the bucket, and
`python -m bench.reading --help` for finding and reading records.
"""

import sys
from pathlib import Path

_KIT = str(Path(__file__).parents[1] / "tests")
if _KIT not in sys.path:
    sys.path.append(_KIT)  # the benchmarks start servers with the test kit
