"""Entry point of `tierd` and `python -m tierd`."""

import gc
import sys

from tierd.cli.main import run


def main() -> None:
    code = run(sys.argv[1:])
    gc.freeze()  # the collections during interpreter shutdown would visit every loaded module
    sys.exit(code)


if __name__ == "__main__":
    main()
