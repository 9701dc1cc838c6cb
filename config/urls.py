"""Parses local paths, bucket URLs, and the HTTP URLs of S3 endpoints and proxies."""

import ipaddress
import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import SplitResult, unquote, urlsplit

from tierd.config.problems import without_credentials
from tierd.config.units import is_array, normalize, parse_list, trim

# --- Parses bucket URLs and the HTTP URLs of S3 endpoints and proxies. Error messages never contain credentials.
_S3_SCHEMES: Final = ("s3", "s3a", "s3n")
_SCHEME: Final = re.compile(r"([A-Za-z][A-Za-z0-9+.-]{0,30}):(.*)", re.DOTALL)
_BUCKET_NAME: Final = re.compile(r"[\w.-]{1,255}|arn:.+|.*\$\{.*", re.ASCII)
"""What botocore accepts. A name with `${` gets a warning instead of an error, like any other location."""
_ACCESS_POINT: Final = re.compile(r"arn:(?:[^:/]*:){4}(?:outpost[:/][^:/]+[:/])?accesspoint[:/][^/]+")
"""The only bucket names that may contain a slash."""
_HOST_LABEL: Final = re.compile(r"(?!-)[a-z0-9-]{1,63}(?<!-)")
_CONTAINER_NAME: Final = re.compile(r"(?!.*--)[a-z0-9][a-z0-9-]{1,61}[a-z0-9]")
ALTERED_BLOB_NAME: Final = re.compile(r"\\|\.(/|\Z)")
"""Azure takes a backslash for a slash and drops trailing periods, so such a path would name another blob."""
_AZURE_URL: Final = re.compile(
    r"(?i)\s*(?:(?:abfs|wasb)s?://(?P<container>[\w-]*)@?|https?://(?=[^/]*\.(?:blob|dfs)\.core\.))"
    r"(?P<host>[\w.-]*)(?P<path>[^?#]*)"
)
_PLAIN_PATH: Final = re.compile(r"/|~|\.\.?(/|$)")


@dataclass(frozen=True, slots=True)
class BucketLocation:
    scheme: str
    """`s3`, `az` or `file`."""
    bucket: str
    """The name of the bucket or container, or the directory of a `file:` URL."""
    prefix: str
    """Prepended unchanged to every key."""

    def __str__(self) -> str:
        return f"file:{self.bucket}" if self.scheme == "file" else f"{self.scheme}://{self.bucket}/{self.prefix}"


def parse_bucket_url(text: str) -> BucketLocation:
    """Parse `s3://BUCKET/PREFIX`, `az://CONTAINER/PREFIX`, `file:DIR` or a path. Raise ValueError.

    A path starts with `/`, `.` or `~`. An S3 prefix and a directory are taken literally, including `?`, `#` and
    trailing spaces: data may be stored there.
    """
    if not text.startswith(("s3://", "file:")):  # no earlier release stored data under this spelling
        text = trim(text)
    if "\0" in text:
        raise ValueError("the URL contains a NUL character")
    if _PLAIN_PATH.match(text):
        return BucketLocation("file", text, "")
    match = _SCHEME.fullmatch(text)
    if match is None:
        if re.fullmatch(r"[\w./-]{1,200}", text):
            remedy = f"write s3://{text.rstrip('/')}/ for a bucket, or file:{text} for a directory"
            raise ValueError(f"ambiguous without a scheme: {remedy}")
        raise ValueError("not a bucket URL")
    return _parse_by_scheme(text, match[1].lower(), match[2])


def _parse_by_scheme(text: str, scheme: str, rest: str) -> BucketLocation:
    if (advice := advise_on_azure_url(text)) is not None:
        raise ValueError(advice)
    if scheme == "az":
        return _parse_azure(rest)
    if scheme in _S3_SCHEMES:
        return _parse_s3(rest)
    if scheme == "file":
        return _parse_file(rest)
    if scheme in ("http", "https"):
        remedy = "write s3://BUCKET/PREFIX/; a server other than AWS belongs in remote.s3.endpoint"
        raise ValueError(f"this is the address of a server, not a bucket URL: {remedy}")
    if scheme in ("gs", "gcs", "r2", "b2", "oss", "minio"):
        raise ValueError(f"{scheme}:// is not supported: write s3://, and set remote.s3.endpoint to the S3 endpoint")
    raise ValueError("not a bucket URL")


def normalize_bucket_url(text: str) -> str:
    """Return the form of a bucket URL that is stored and compared. Raise ValueError."""
    location = parse_bucket_url(text)
    if location.scheme == "s3" and not location.prefix and not trim(text).endswith("/"):
        return f"s3://{location.bucket}"  # state directories are bound to the URL with or without this slash
    return str(location)


def absolute_bucket(url: str, base: Path) -> str:
    """Normalize *url*, and resolve a directory against *base*. An invalid URL is returned for `BucketUrl` to reject."""
    if url.lstrip()[:5].lower() == "file:" and not url.startswith("file:") and os.path.isdir(base / url):
        return f"file:{absolute(Path(url), base)}"  # release 0.1.0 took all of `FILE:b` as a relative path
    try:
        location = parse_bucket_url(url)
    except ValueError:
        return url
    return normalize_bucket_url(url) if location.scheme != "file" else f"file:{absolute(Path(location.bucket), base)}"


def parse_http_url(text: str) -> SplitResult:
    """Parse an `http` or `https` URL with a host. Raise ValueError."""
    text = normalize(text)
    scheme, slashes, _ = text.partition("://")
    if not slashes:
        host = without_credentials(text).partition("?")[0]
        example = host if re.fullmatch(r"[\w.\[\]:-]+/?", host) else "HOST:PORT"
        raise ValueError(f"the scheme is missing: write https://{example}, or http://{example} without TLS")
    if scheme.lower() in _S3_SCHEMES:
        raise ValueError("expected the server's http:// or https:// address; the bucket belongs in remote.url")
    if scheme.lower() not in ("http", "https"):
        raise ValueError("the scheme must be http or https")
    try:
        url = urlsplit(text)
        _ = url.port
    except ValueError:  # its message may quote a password
        raise ValueError("expected HOST:PORT with a port up to 65535, and an IPv6 address in brackets") from None
    if not url.hostname:
        raise ValueError("the host is missing")
    return url


def parse_endpoint_url(text: str) -> str:
    """Return the normalized URL of an S3 server. Raise ValueError for one that botocore would reject."""
    url = parse_http_url(text)
    host = url.hostname or ""
    if ":" in host:
        ipaddress.IPv6Address(host)
    elif len(host) > 255 or not all(map(_HOST_LABEL.fullmatch, host.removesuffix(".").split("."))):
        raise ValueError("the host name may contain only letters, digits, hyphens and periods")
    if url.query:
        raise ValueError("the URL must not have a query (?...); the region belongs in remote.s3.region")
    return url.geturl()


def _parse_s3(rest: str) -> BucketLocation:
    path = rest.removeprefix("//")
    bucket = arn[0] if (arn := _ACCESS_POINT.match(path)) else path.partition("/")[0]
    _, slash, prefix = path.removeprefix(bucket).partition("/")
    bucket = bucket if slash else bucket.rstrip()
    if not rest.startswith("//") or not bucket:
        raise ValueError("the bucket name must follow two slashes: write s3://BUCKET/PREFIX/")
    if _BUCKET_NAME.fullmatch(bucket):
        return BucketLocation("s3", bucket, prefix)
    if "?" in bucket or "#" in bucket:
        raise ValueError("a bucket URL takes no parameters: use settings such as remote.s3.region")
    if re.search(r":\d+$", bucket):
        raise ValueError("s3:// is followed by the bucket, not the server: put the server in remote.s3.endpoint")
    raise ValueError("a bucket name has up to 255 letters, digits, periods, hyphens and underscores")


def _parse_azure(rest: str) -> BucketLocation:
    container, _, prefix = rest.removeprefix("//").partition("/")
    if not rest.startswith("//") or not _CONTAINER_NAME.fullmatch(container):
        raise ValueError(
            "write az://CONTAINER/PREFIX/; a container name has 3 to 63 lowercase letters, digits and single hyphens,"
            " and the account belongs in remote.azure.account.url"
        )
    if ALTERED_BLOB_NAME.search(f"{prefix}key") or re.search("#|//", f"/{prefix}"):
        raise ValueError("the prefix must not contain a backslash, #, an empty name, or a name that ends with a period")
    return BucketLocation("az", container, prefix)


def advise_on_azure_url(text: str) -> str | None:
    """Return the remedy for an `az://` URL with a query, or for another spelling of a location in Azure."""
    token = "a SAS token belongs in AZURE_STORAGE_SAS_TOKEN"  # noqa: S105
    if re.match(r"(?is)\s*az:.*\?", text):
        return f"an az:// URL takes no parameters; {token}"
    if re.match(r"(?i)\s*https?://([\w-]+\.)*portal\.azure\.", text):
        return "this is a page of the Azure portal: write az://CONTAINER/PREFIX/ and set remote.azure.account.url"
    if (url := _AZURE_URL.match(text)) is None:
        return None
    path = f"{url['container'] or ''}/{url['path'].strip('/')}".strip("/") or "CONTAINER/PREFIX"
    host = url["host"].replace(".dfs.", ".blob.") or "ACCOUNT.blob.core.windows.net"
    return f"write az://{path}/ and set remote.azure.account.url=https://{host}" + f"; {token}" * ("?" in text)


def _parse_file(rest: str) -> BucketLocation:
    if rest.startswith(("//~", "//./", "//../")):
        rest = rest[2:]
    elif rest.startswith("//"):
        host, slash, path = rest[2:].partition("/")
        if host.lower() not in ("", "localhost"):
            raise ValueError("file:// is followed by a host name: write file:DIR, or file:///DIR for an absolute path")
        rest = unquote(urlsplit(f"file://{slash}{path}").path)
    if not rest or "\0" in rest:
        raise ValueError("the directory is missing or invalid: write file:DIR")
    return BucketLocation("file", rest, "")


# --- Resolves local paths, and splits lists of paths.
URL_SCHEME: Final = re.compile(r"[a-z][a-z0-9+.-]{0,30}://|file:|s3:", re.IGNORECASE)


def absolute(path: Path, base: Path) -> Path:
    """Expand `~`, resolve *path* against *base* and remove `.` and `..`, without following symbolic links."""
    return Path(os.path.normpath(base / os.path.expanduser(path)))


def parse_path(text: str, base: Path) -> Path:
    """Return *text* as a path with `~` expanded. Raise ValueError, unless a file of that name exists in *base*."""
    if not text:
        raise ValueError("the path is empty; is a variable not set? Write . for the current directory")
    if "\0" in text:
        raise ValueError("the path contains a NUL character")
    expanded = os.path.expanduser(text)
    if not os.path.lexists(base / text):
        if scheme := URL_SCHEME.match(text):  # it would be a valid relative path, such as `s3:/bucket`
            remedy = "omit the prefix" if scheme[0].lower().startswith("file:") else "only the bucket is given as a URL"
            raise ValueError(f"it takes a local path, not a URL ({scheme[0]}...); {remedy}")
        if expanded.startswith("~"):
            raise ValueError("cannot expand ~: no such user; write the full path")
    return Path(expanded)


def split_paths(text: str, base: Path) -> list[str]:
    """Split `a,b` or `["a", "b"]` into paths. Raise ValueError for a malformed array.

    A comma may also be part of a name. The text is one path if that name exists, relative to *base*, or if splitting
    it would mix absolute and relative paths.
    """
    if not ("," in text or is_array(text, patterns=True)) or _is_in_use(text, base):
        return [text]
    paths = parse_list(text)
    if is_array(text) or len({path.startswith(("/", "~")) for path in paths}) == 1:
        return paths
    return [text]


def _is_in_use(text: str, base: Path) -> bool:
    """Whether the path exists up to its last name with a comma, or has a state directory in the default place."""
    if "\0" in text:
        return False
    end = text.find("/", text.rfind(",")) if "," in text else -1
    head, whole = (absolute(Path(part), base) for part in (text if end < 0 else text[:end], text))
    return os.path.lexists(head) or os.path.lexists(f"{whole}.tierd")
