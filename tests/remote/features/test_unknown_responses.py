"""What tierd concludes from the XML of a bucket's configuration and version listing, for an archive under `tier/`."""

import random
from contextlib import closing, suppress
from copy import deepcopy
from xml.etree.ElementTree import SubElement, fromstring, tostring

import pytest

from kit.fault_injection.s3_providers import ErrorResponse, Provider, is_get_of, with_document
from kit.fault_injection.s3_proxy import s3_fault_proxy
from kit.seeds import seeds
from kit.servers import seaweedfs
from tierd.base.clock import SystemClock
from tierd.base.errors import RemoteUnavailable
from tierd.remote.features.bucket_config import bucket_warnings, expires_old_versions
from tierd.remote.features.not_checked import VersionsUnreadable
from tierd.remote.stores.http.retry import RetryPolicy
from tierd.remote.stores.s3.store import S3Store

EXPIRE = "<Expiration><Days>30</Days></Expiration>"
EXPIRE_OLD = "<NoncurrentVersionExpiration><NoncurrentDays>7</NoncurrentDays>{}</NoncurrentVersionExpiration>"
TWO_PREFIXES = "<Prefix>a/</Prefix><Prefix>tier/</Prefix>"
TAGGED = "<Filter><Tag><Key>tierd</Key><Value>segment-data</Value></Tag></Filter>"
MOVE = "<Transition><Days>1</Days><StorageClass>{}</StorageClass></Transition>"
DELETE, TO_COLDLINE = "<Delete/>", "<SetStorageClass>COLDLINE</SetStorageClass>"
AWS, MINIO, GOOGLE = {"server": "AmazonS3"}, {"server": "MinIO"}, {"x_guploader_uploadid": "id"}
ENTRY = "<Key>k</Key><VersionId>1</VersionId><IsLatest>{}</IsLatest><LastModified>2026-01-01T00:00:00Z</LastModified>"
LISTING = (
    "<ListVersionsResult><Name>b</Name><MaxKeys>9</MaxKeys><IsTruncated>false</IsTruncated>"
    f"<DeleteMarker>{ENTRY.format('true')}</DeleteMarker><Version>{ENTRY.format('false')}<Size>1</Size></Version>"
    "</ListVersionsResult>"
)
VERSIONING = "<VersioningConfiguration><Status>Enabled</Status>{}</VersioningConfiguration>"
LOCK = (
    "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule><DefaultRetention>"
    "<Mode>GOVERNANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>"
)


class Documents(Provider):
    """Answers each GET of a subresource with the given XML, or with an ErrorResponse."""

    def __init__(self):
        self.by_subresource, self.headers = {}, {}

    def on_request(self, request):
        for name, document in self.by_subresource.items():
            if is_get_of(request, name) and isinstance(document, ErrorResponse):
                raise document
        return request

    def on_response(self, request, response):
        for name, document in self.by_subresource.items():
            if is_get_of(request, name):
                response = with_document(response, document)
        return response.with_headers(**self.headers)


@pytest.fixture(scope="module")
def served(moto_endpoint):
    """Return a function that sets the documents, and returns the store."""
    provider = Documents()
    with s3_fault_proxy(moto_endpoint, provider=provider) as proxy:
        store = S3Store("unknown", seaweedfs.options(proxy.endpoint), clock=SystemClock(), policy=RetryPolicy(tries=1))
        store.client.create_bucket(Bucket=store.bucket)

        def serve(headers, documents):
            provider.headers, provider.by_subresource = headers, documents
            return store

        with closing(store):
            yield serve


def s3_rule(content, status="Enabled"):
    return f"<Rule><ID>r</ID><Status>{status}</Status>{content}</Rule>"


def google_rule(action, condition):
    return f"<Rule><Action>{action}</Action><Condition>{condition}</Condition></Rule>"


def read_rules(served, headers, rules):
    namespace = "" if headers is GOOGLE else ' xmlns="http://s3.amazonaws.com/doc/2006-03-01/"'
    document = f"<LifecycleConfiguration{namespace}>{rules}</LifecycleConfiguration>"
    return served(headers, {"lifecycle": document}).facts()


def warnings_of(config):
    """Without those about missing rules and tags."""
    return [line for line in bucket_warnings(config, "tier/") if "AbortInc" not in line and "not tagged" not in line]


@pytest.mark.parametrize(
    ("headers", "rules", "expected"),
    [
        (AWS, s3_rule(TAGGED + MOVE.format("DEEP_ARCHIVE") + MOVE.format("GLACIER_IR")), []),
        (AWS, s3_rule("<Filter/>" + EXPIRE_OLD.format("<NewerNoncurrentVersions>3</NewerNoncurrentVersions>")), []),
        (AWS, s3_rule("<Shred/>", "Disabled"), []),
        (AWS, s3_rule("<Filter><Prefix>other/</Prefix></Filter><Shred/>"), []),
        (AWS, s3_rule("<Shred/>"), ["not checked: lifecycle rule 'r' (prefix '') has Shred"]),
        (AWS, s3_rule(EXPIRE, "Active"), ["has an invalid Status ('Active')"]),
        (AWS, s3_rule("<Filter><Suffix>.tmp</Suffix></Filter>" + EXPIRE), ["has Filter/Suffix"]),
        (AWS, s3_rule(EXPIRE + "<Comment/>"), ["expires objects", "has Comment"]),
        (AWS, s3_rule("<Expiration><Hours>1</Hours></Expiration>"), ["has Expiration/Hours"]),
        (AWS, s3_rule("<Transition><Days>1</Days></Transition>"), ["has Transition"]),
        (AWS, s3_rule(f"<Filter>{TWO_PREFIXES}</Filter>{EXPIRE}"), ["has a repeated Filter/Prefix"]),
        (AWS, s3_rule(f"<Filter><And>{TWO_PREFIXES}</And></Filter>{EXPIRE}"), ["has a repeated Filter/And/Prefix"]),
        (AWS, s3_rule(f"<Prefix>a/</Prefix><Filter><Prefix>tier/</Prefix></Filter>{EXPIRE}"), ["a repeated Prefix"]),
        (AWS, s3_rule(TAGGED.replace("<Key>tierd</Key>", "") + EXPIRE), ["has a Tag without a Key"]),
        (AWS, s3_rule("<Status>Enabled</Status>" + EXPIRE, "Disabled"), ["a repeated Status"]),
        (AWS, s3_rule(EXPIRE.replace("30", "P30D")), ["has an invalid Expiration/Days ('P30D')"]),
        (GOOGLE, google_rule(DELETE, "<DaysSinceNoncurrentTime>x</DaysSinceNoncurrentTime>"), ["has an invalid"]),
        (AWS, "<Policy/>", ["not checked: the lifecycle configuration has Policy"]),
        (AWS, s3_rule(TAGGED + MOVE.format("ARCHIVE")), ["not checked: tierd does not know the storage class ARCHIVE"]),
        (MINIO, s3_rule(TAGGED + MOVE.format("WARM")) + "<ExpiryUpdatedAt>2026-01-01T00:00:00Z</ExpiryUpdatedAt>", []),
        (MINIO, s3_rule("<DelMarkerExpiration><Days>7</Days></DelMarkerExpiration>"), []),
        (GOOGLE, google_rule(DELETE, "<Age>30</Age>"), ["expires objects"]),
        (GOOGLE, google_rule(DELETE, "<Age>30</Age><IsLive>false</IsLive>"), []),
        (GOOGLE, google_rule(DELETE, "<Age>30</Age><IsLive>perhaps</IsLive>"), ["an invalid Condition/IsLive"]),
        (GOOGLE, google_rule(DELETE, "<DaysSinceCustomTime>1</DaysSinceCustomTime>"), []),
        (GOOGLE, google_rule(DELETE, "<MatchesPrefix>tmp/</MatchesPrefix>"), []),
        (GOOGLE, google_rule(DELETE, "<MatchesPrefix>a</MatchesPrefix><MatchesPrefix>t</MatchesPrefix>"), ["expires"]),
        (GOOGLE, google_rule(DELETE, "<MatchesSuffix>.log</MatchesSuffix>"), ["expires segment data"]),
        (GOOGLE, google_rule(DELETE, "<MatchesSuffix>.json</MatchesSuffix>"), ["has Condition/MatchesSuffix"]),
        (GOOGLE, google_rule(DELETE, "<MatchesStorageClass>ARCHIVE</MatchesStorageClass>"), ["not checked"]),
        (GOOGLE, google_rule(TO_COLDLINE, "<Age>30</Age>"), ["limit the rule to the suffix .log"]),
        (GOOGLE, google_rule("<SetStorageClass>ARCHIVE</SetStorageClass>", "<MatchesSuffix>.log</MatchesSuffix>"), []),
    ],
)
def test_rule_is_judged_or_not_checked(served, headers, rules, expected):
    warnings = warnings_of(read_rules(served, headers, rules))
    assert len(warnings) == len(expected), warnings
    assert all(text in warning for text, warning in zip(expected, warnings, strict=True)), warnings


@pytest.mark.parametrize(
    ("headers", "rules", "expected"),
    [
        (AWS, s3_rule(EXPIRE_OLD.format("")), True),
        (AWS, s3_rule(EXPIRE_OLD.format("<NewerNoncurrentVersions>1</NewerNoncurrentVersions>")), False),
        (AWS, s3_rule(EXPIRE_OLD.format("<OnlyOnSundays/>")), False),
        (GOOGLE, google_rule(DELETE, "<DaysSinceNoncurrentTime>7</DaysSinceNoncurrentTime>"), True),
        (GOOGLE, google_rule(DELETE, "<NumberOfNewerVersions>1</NumberOfNewerVersions>"), False),
        (GOOGLE, google_rule(DELETE, "<NoncurrentTimeBefore>2020-01-01</NoncurrentTimeBefore>"), False),
    ],
)
def test_only_a_rule_for_all_old_versions_expires_them(served, headers, rules, expected):
    assert expires_old_versions(read_rules(served, headers, rules), "tier/") is expected


def test_google_rule_aborts_uploads(served):
    config = read_rules(served, GOOGLE, google_rule("<AbortIncompleteMultipartUpload/>", "<Age>7</Age>"))
    assert bucket_warnings(config, "tier/") == []


@pytest.mark.parametrize(
    ("name", "document"),
    [
        ("versioning", "<VersioningConfiguration><Status>Paused</Status></VersioningConfiguration>"),
        ("versioning", "<VersioningConfiguration><Enabled>true</Enabled></VersioningConfiguration>"),
        ("versioning", VERSIONING.format("<Status>Suspended</Status>")),
        ("versioning", ""),
        ("object-lock", "<ListBucketResult/>"),
        ("object-lock", "<ObjectLockConfiguration><Rule><Forever/></Rule></ObjectLockConfiguration>"),
    ],
)
def test_unknown_versioning_or_lock_is_not_checked(served, name, document):
    store = served(AWS, {name: document})
    assert [warning.partition(":")[0] for warning in warnings_of(store.facts())] == ["not checked"]
    assert store.keeps_versions() is (name == "versioning"), "erase must look for old versions"


@pytest.mark.parametrize(
    ("name", "document", "cause"),
    [
        ("lifecycle", "", "an empty response"),
        ("lifecycle", '{"rule": []}', "not well-formed XML"),
        ("versioning", "<Versioning", "not well-formed XML"),
        ("object-lock", "<ObjectLock", "not well-formed XML"),
        ("object-lock", LOCK.replace(">1<", ">P1D<"), "an invalid Rule/DefaultRetention/Days"),
        ("lifecycle", ErrorResponse(501, "NotImplemented", "no"), "the server does not report"),
    ],
)
def test_unreadable_configuration_names_its_cause(served, name, document, cause):
    config = served(AWS, {"versioning": VERSIONING.format(""), name: document}).facts()
    (note,) = (warning for warning in warnings_of(config) if warning.startswith("not checked"))
    assert cause in note


@pytest.mark.parametrize(
    ("pattern", "is_unrelated"), [("tmp/", True), ("tmp/*", True), ("tier/", False), ("*/0", False)]
)
def test_prefix_that_minio_excludes_from_versioning_matters_only_in_the_archive(served, pattern, is_unrelated):
    excluded = "".join(f"<ExcludedPrefixes><Prefix>{text}</Prefix></ExcludedPrefixes>" for text in ("x/", pattern))
    config = served(MINIO, {"versioning": VERSIONING.format(excluded)}).facts()
    assert ("not checked" not in str(warnings_of(config))) is is_unrelated


@pytest.fixture(params=["direct", "botocore"])
def list_versions(request, served, monkeypatch):
    def run(document):
        store = served(AWS, {"versions": document})
        monkeypatch.setattr(store._direct, "_is_customized", request.param == "botocore")
        return list(store.iter_versions("tier/"))

    return run


@pytest.mark.parametrize(
    "document",
    [
        "<ListBucketResult><IsTruncated>false</IsTruncated></ListBucketResult>",
        LISTING.replace("VersionId", "Generation"),
        LISTING.replace("<IsLatest>true</IsLatest>", ""),
        LISTING.replace(">true<", ">yes<"),
        LISTING.replace("2026-01-01T00:00:00Z", "yesterday"),
        LISTING.replace("DeleteMarker>", "Tombstone>"),
        LISTING.replace("Version>", "ObjectVersion>"),
        LISTING.replace("IsTruncated", "HasMore"),
        "<Listing><Name>b</Name><Object><Key>k</Key></Object></Listing>",
        ErrorResponse(400, "InvalidArgument", "no"),
    ],
    ids=range(10),
)
def test_listing_in_another_format_is_neither_empty_nor_an_outage(list_versions, document):
    with pytest.raises(VersionsUnreadable, match="cannot list old versions"):
        list_versions(document)


def test_unknown_fields_leave_a_listing_readable(list_versions):
    document = LISTING.replace("<Name>", "<Tenant>t</Tenant><Name>").replace("<Key>", "<Meta><A>1</A></Meta><Key>")
    assert [version.marker for version in list_versions(document)] == [True, False]


@pytest.mark.parametrize(
    ("headers", "document"),
    [
        (GOOGLE, "<ListVersionsResult><IsTruncated>false</IsTruncated></ListVersionsResult>"),
        (MINIO, "<ListBucketResult/>"),
        (MINIO, ErrorResponse(501, "NotImplemented", "no")),
    ],
)
def test_no_purge_is_advised_without_a_version_listing(served, headers, document):
    warnings = str(warnings_of(served(headers, {"versioning": VERSIONING.format(""), "versions": document}).facts()))
    assert ("provider's tools" in warnings, "sweep" in warnings) == (True, False)


@pytest.mark.parametrize("document", ["<Maintenance/>", "<html><body><p>down</p></body></html>", LISTING[:-30]])
def test_response_that_is_no_listing_is_an_outage(list_versions, document):
    with pytest.raises(RemoteUnavailable):
        list_versions(document)


def mutate(document, rng):
    """Repeat, rename, nest or garble an element."""
    root = fromstring(document)
    parent, element = rng.choice([(parent, child) for parent in root.iter() for child in parent])
    match rng.randrange(4):
        case 0:
            parent.append(deepcopy(element))
        case 1:
            element.tag += "2"
        case 2:
            SubElement(element, element.tag).text = "1"
        case 3:
            element.text = rng.choice(["", "-1", "1.5", "P1D", "9" * 5000, "0000-00-00T00:00:00Z", "\u0663"])
    return tostring(root, encoding="unicode")


@pytest.mark.parametrize("seed", seeds(100, in_ci=2))
def test_mutated_configuration_neither_raises_nor_passes(served, seed):
    rng = random.Random(seed)
    conditions = "<Filter><And><Prefix></Prefix><ObjectSizeLessThan>9</ObjectSizeLessThan></And></Filter>"
    rules = rng.choice([s3_rule(conditions + EXPIRE), google_rule(DELETE, "<Age>1</Age><IsLive>true</IsLive>")])
    documents = {
        "lifecycle": f"<LifecycleConfiguration>{rules}</LifecycleConfiguration>",
        "versioning": VERSIONING.format("<ExcludedPrefixes><Prefix>tmp/</Prefix></ExcludedPrefixes>"),
        "object-lock": LOCK,
    }
    for _ in range(25):
        mutated = {name: mutate(document, rng) for name, document in documents.items()}
        config = served(AWS, mutated).facts()
        warnings = str(warnings_of(config))
        has_other_prefix = any(rule.prefix for rule in config.rules)
        assert has_other_prefix or "lifecycle rule '" in warnings or "lifecycle configuration" in warnings, mutated
        assert config.versioning != "" or "<Status />" in mutated["versioning"], mutated
        assert "Object Lock" in warnings, mutated


@pytest.mark.parametrize("seed", seeds(100, in_ci=1))
def test_mutated_listing_is_complete_or_unreadable(list_versions, seed):
    rng = random.Random(seed)
    for _ in range(50):
        document = mutate(LISTING, rng)
        with suppress(VersionsUnreadable):
            found = {(version.marker, version.current) for version in list_versions(document)}
            assert found == {(True, True), (False, False)}, document
