"""`python -m tierd.native` exits with 1 and the reason if the C module or one of its codec libraries is missing.

The builds run it, because tierd itself would silently use the slower Python code.
"""

import sys

from tierd import native

if __name__ == "__main__":
    missing_codecs = native.load_codecs()
    problem = f"no library for {', '.join(missing_codecs)}" if missing_codecs else None
    sys.exit(native.unavailable_reason or problem)
