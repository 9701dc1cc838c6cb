"""Entry point of `tierd` and `python -m tierd`."""

import gc
import os
import sys

from tierd.base.garbage_collection import allow_freezing, loading_modules


def main() -> None:
    # To find its plugins, pydantic would read the metadata of every installed package, also in each child process.
    os.environ.setdefault("PYDANTIC_DISABLE_PLUGINS", "__all__")
    allow_freezing()
    with loading_modules():
        from tierd.cli.main import run

    code = run(sys.argv[1:])
    gc.freeze()  # the collections during interpreter shutdown would visit every loaded module
    sys.exit(code)


if __name__ == "__main__":
    main()
