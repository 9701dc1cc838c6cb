import importlib
import subprocess
import sys

import pytest

from tierd.moved_names import MOVED_MODULES, MOVED_NAMES


@pytest.mark.parametrize("old_module", MOVED_NAMES)
def test_old_import_path_gives_the_current_object(old_module):
    expected = {}
    if old_module in MOVED_MODULES:
        replacement = vars(importlib.import_module(MOVED_MODULES[old_module]))
        expected = {name: value for name, value in replacement.items() if not name.startswith("_")}
    for name, path in MOVED_NAMES[old_module].items():
        module, _, new_name = path.rpartition(".")
        expected[name] = vars(importlib.import_module(module))[new_name]
    assert expected
    old = importlib.import_module(old_module)
    assert [name for name, value in expected.items() if getattr(old, name) is not value] == []
    assert not hasattr(old, "no_such_name")


@pytest.mark.parametrize("old_module", MOVED_NAMES)
def test_star_import_includes_the_old_names_and_the_current_ones(old_module):
    imported = {}
    exec(f"from {old_module} import *", imported)
    current = vars(importlib.import_module(MOVED_MODULES.get(old_module, old_module)))
    assert {*MOVED_NAMES[old_module], *(name for name in current if not name.startswith("_"))} <= set(imported)


def test_old_import_statements_work_in_a_new_process_and_load_lazily():
    script = """
import sys
import tierd.remote.s3, tierd.storage.log, tierd.storage.doomed
assert not {"boto3", "tierd.storage.log.log"} & set(sys.modules)
from tierd.base.errors import Usage, UsageError
from tierd.remote import heads
from tierd.remote.s3 import S3Options, S3Store
from tierd.storage.log import Log
from tierd.storage.names import *
assert Usage is UsageError
print(heads.Head.__module__, S3Store.__module__, Log.__module__, Suffix.__module__)
"""
    output = subprocess.check_output([sys.executable, "-W", "error", "-c", script], text=True)
    assert output.split() == [
        "tierd.remote.metadata.heads",
        "tierd.remote.s3.store",
        "tierd.storage.log.log",
        "tierd.storage.format.file_names",
    ]
