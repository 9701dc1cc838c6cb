"""Entry point of `tierd` and `python -m tierd`."""

import sys

from tierd.cli.main import run


def main() -> None:
    sys.exit(run(sys.argv[1:]))


if __name__ == "__main__":
    main()
