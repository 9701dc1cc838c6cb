"""The work that the fork server does once, and that each of its processes would otherwise repeat."""

import importlib
import pkgutil
from unittest.mock import patch

from botocore.loaders import JSONFileLoader
from kio.index import load_request_schema, load_response_schema
from kio.schema.index import api_key_map, schema_name_map

from kit.document_schemas import build_document_schemas
from kit.fast_rsa import speed_up_rsa
from tierd.cli import commands
from tierd.remote.stores.s3.client import S3Options, make_client

_MODULES = (
    "kio.static.primitive",
    "tierd.cli.main",
    "tierd.daemon.offline.status",
    "tierd.daemon.run",
    "tierd.mirror.service",
    "tierd.remote.stores.s3.capability_probe",
    "tierd.remote.stores.s3.store",
    "tierd.remote.format.segment.ciphers",
    "tierd.daemon.tierer.own",
    "tierd.daemon.tierer.watch",
    "tierd.watch.cluster.cluster_client",
    "tierd.daemon.http.server",
    "tierd.broker.worker.handlers",
)
"""The modules of all commands are imported too."""
_APIS = (2, 3, 8, 9, 10, 11, 12, 13, 14, 18, 19, 20, 22, 24, 25, 26, 28, 32)
"""The APIs that clients use after every start. Their message classes are otherwise created on first use."""
_ENVIRONMENT = {"AWS_CONFIG_FILE": "/dev/null", "AWS_EC2_METADATA_DISABLED": "true"}
"""Hides the variables of the test that has started the server, which may be invalid."""


def preload() -> None:
    for name in _MODULES:
        importlib.import_module(name)
    for found in pkgutil.walk_packages(commands.__path__, f"{commands.__name__}."):
        importlib.import_module(found.name)
    build_document_schemas()
    for api_key in _APIS:
        for version in schema_name_map[api_key_map[api_key]]:
            load_request_schema(api_key, version)
            load_response_schema(api_key, version)
    _parse_s3_models()
    speed_up_rsa()


def _parse_s3_models() -> None:
    """Parse botocore's files for the first S3 client of each process. A client changes them, so others parse again."""
    load_file = JSONFileLoader().load_file
    options = S3Options(endpoint="http://127.0.0.1:1", access_key_id="unused", secret_access_key="unused")
    with (
        patch.dict("os.environ", _ENVIRONMENT, clear=True),
        patch.object(JSONFileLoader, "load_file", side_effect=load_file) as loading,
    ):
        make_client(options).close()
    parsed = {call.args[0]: load_file(*call.args) for call in loading.call_args_list}
    JSONFileLoader.load_file = lambda _, path: parsed.pop(path, None) or load_file(path)
