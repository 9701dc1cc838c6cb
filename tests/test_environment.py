"""A test that forgets its endpoint cannot reach AWS."""

import boto3
from botocore.utils import IMDSFetcher


def test_default_endpoint_is_loopback():
    for service in ("s3", "sts"):
        client = boto3.Session("key", "secret", region_name="us-east-1").client(service)
        assert client.meta.endpoint_url == "http://127.0.0.1:1"
        client.close()


def test_instance_metadata_is_disabled():
    assert IMDSFetcher()._disabled
