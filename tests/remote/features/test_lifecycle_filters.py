"""Which S3 lifecycle rules cause a warning for an archive under `tier/`."""

import pytest

from tierd.base.ids import Uuid
from tierd.remote.features.bucket_config import BucketConfig, expires_old_versions, lifecycle_warnings
from tierd.remote.stores.s3.lifecycle_rules import parse_lifecycle_rules

TAG, OTHER_TAG = {"Key": "tierd", "Value": "segment-data"}, {"Key": "tierd", "Value": "other"}
FREEZE = {"Transitions": [{"Days": 1, "StorageClass": "GLACIER"}]}
EXPIRE = {"Expiration": {"Days": 1}}
FREEZE_OLD = {"NoncurrentVersionTransitions": [{"NoncurrentDays": 1, "StorageClass": "GLACIER"}]}
EXPIRE_OLD = {"NoncurrentVersionExpiration": {"NoncurrentDays": 1}}


def config(rule_filter, action, versioning="Enabled"):
    rules = parse_lifecycle_rules({"Rules": [{"Status": "Enabled", "Filter": rule_filter, **action}]})
    return BucketConfig(rules=tuple(rules), versioning=versioning)


@pytest.mark.parametrize(
    ("rule_filter", "action", "expected"),
    [
        ({}, FREEZE, "GLACIER, including metadata"),
        ({}, FREEZE | {"Status": "Disabled"}, None),
        ({"Prefix": "tier/tierd/index/"}, FREEZE, "including metadata"),
        ({"Prefix": f"tier/t-{Uuid(bytes(range(16)))}/0/"}, FREEZE, "including metadata"),
        ({"Prefix": "tier/exports/"}, EXPIRE, None),
        ({"Prefix": "tier2/"}, EXPIRE, None),
        ({"Tag": TAG}, FREEZE | FREEZE_OLD, None),
        ({"Tag": TAG}, EXPIRE, "expires segment data"),
        ({"And": {"Prefix": "tier/", "Tags": [TAG]}}, EXPIRE, "expires segment data"),
        ({"And": {"Prefix": "tier/tierd/", "Tags": [TAG]}}, EXPIRE, None),
        ({"And": {"Tags": [TAG, OTHER_TAG]}}, EXPIRE, None),
        ({"Tag": OTHER_TAG}, EXPIRE, None),
        ({"And": {"Prefix": "tier/", "ObjectSizeGreaterThan": 2**17}}, FREEZE, "indexes over 131,072 bytes"),
        ({"ObjectSizeGreaterThan": 2**30}, FREEZE, None),
        ({"ObjectSizeGreaterThan": 2**30}, EXPIRE, "expires segment data"),
        ({"ObjectSizeLessThan": 1024}, EXPIRE, "including metadata"),
        ({}, FREEZE_OLD, "--as-of"),
        ({}, EXPIRE_OLD | {"Expiration": {"ExpiredObjectDeleteMarker": True}}, None),
    ],
)
def test_warning_depends_on_what_the_rule_selects(rule_filter, action, expected):
    warnings = list(lifecycle_warnings(config(rule_filter, action), "tier/"))
    assert len(warnings) == (expected is not None)
    assert all(expected in warning for warning in warnings)


def test_unversioned_bucket_has_no_old_versions_to_freeze():
    assert list(lifecycle_warnings(config({}, FREEZE_OLD, versioning=""), "tier/")) == []


@pytest.mark.parametrize("name", ["ObjectSizeGreaterThan", "ObjectSizeLessThan"])
def test_rule_with_a_size_filter_leaves_old_versions(name):
    assert not expires_old_versions(config({name: 1024}, EXPIRE_OLD), "tier/")
