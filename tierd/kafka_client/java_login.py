"""Parses `sasl.jaas.config`, and translates the SASL login of Kafka's Java client to librdkafka's properties."""

import re
from collections.abc import Mapping
from typing import Final, NamedTuple
from urllib.parse import quote_plus

from tierd.base.errors import UsageError

# --- Translates the SASL login of Kafka's Java client, `sasl.jaas.config` and its callback classes, for librdkafka.
OAUTH: Final = "sasl.oauthbearer."
_IAM_CLASS = re.compile(r"software\.amazon\.msk\.auth\.iam\.IAM(Client|OAuthBearerLogin)CallbackHandler")
_OIDC_CLASS = re.compile(
    r"org\.apache\.kafka\.common\.security\.oauthbearer\.(secured\.)?"
    r"(OAuthBearerLoginCallbackHandler|(Default|ClientCredentials)JwtRetriever)"
    r"|io\.strimzi\.kafka\.oauth\.client\.JaasClientOauthLoginCallbackHandler"
)
_DEFAULT_CLASS = re.compile(
    r"org\.apache\.kafka\.common\.security\.[a-z.]+\."
    r"(DefaultSslEngineFactory|DefaultLogin|OAuthBearerRefreshingLogin|(OAuthBearer)?SaslClientCallbackHandler"
    r"|(Default|Client)JwtValidator)"
)
_OIDC_OPTIONS = {
    "clientId": "client.id",
    "clientSecret": "client.secret",
    "scope": "scope",
    # Strimzi's names.
    "oauth.client.id": "client.id",
    "oauth.client.secret": "client.secret",
    "oauth.scope": "scope",
    "oauth.audience": "audience",
    "oauth.token.endpoint.uri": "token.endpoint.url",
}
_EXTENSION = re.compile(r"(?:extension_|oauth\.sasl\.extension\.)(.+)")
_OTHER_GRANT = re.compile(
    r"oauth\.(((access|refresh)\.token|client\.assertion)(\.location)?|password\.grant\.username)"
)
_KERBEROS_OPTIONS = {"keyTab": "keytab", "principal": "principal", "serviceName": "service.name"}
_IAM_OPTIONS = ("awsProfileName", "awsRoleArn", "awsRoleSessionName", "awsRoleExternalId", "awsStsRegion")
_IAM_TUNING = ("awsDebugCreds", "awsMaxRetries", "awsMaxBackOffTimeMs", "awsAddDefaultProviders")


def convert_login(properties: dict[str, str]) -> dict[str, str]:
    """Rewrite *properties*, and return the `ssl.*` options for the OIDC token endpoint. Raises UsageError.

    `sasl.jaas.config` remains only for MSK's IAM login. That uses OAUTHBEARER, which MSK accepts wherever it accepts
    AWS_MSK_IAM.
    """
    classes = {name: properties.pop(name) for name in list(properties) if name.endswith(".class")}
    classes = {name: value for name, value in classes.items() if not _DEFAULT_CLASS.fullmatch(value)}
    for name, value in classes.items():
        if not (_IAM_CLASS.fullmatch(value) or _OIDC_CLASS.fullmatch(value)):
            raise UsageError(
                f"{name} names a Java class that tierd cannot load; only the classes of Kafka's and Strimzi's OIDC "
                "logins and MSK's IAM login are understood"
            )
    text = properties.pop(JAAS, "")
    module, options = parse_jaas(text) if text else JaasEntry("", {})
    is_iam = properties.get("sasl.mechanism") == "AWS_MSK_IAM" or any(map(_IAM_CLASS.fullmatch, classes.values()))
    if is_iam or "IAMLoginModule" in module:
        _convert_iam(properties, options)
    elif "OAuthBearerLoginModule" in module or classes:
        _convert_oidc(properties, options)
        unprefixed = {name.removeprefix("oauth."): value for name, value in options.items()}
        return {name: value for name, value in unprefixed.items() if name.startswith("ssl.")}
    elif "ScramLoginModule" in module and options.get("tokenauth", "").lower() == "true":
        raise UsageError(f"{JAAS}: delegation tokens (tokenauth) are not supported; use a SCRAM user")
    elif "Krb5LoginModule" in module:
        for option in _KERBEROS_OPTIONS.keys() & options.keys():
            properties.setdefault(f"sasl.kerberos.{_KERBEROS_OPTIONS[option]}", options[option])
    elif re.search(r"\b(Plain|Scram)LoginModule\b", module) and {"username", "password"} <= options.keys():
        properties.setdefault("sasl.username", options["username"])
        properties.setdefault("sasl.password", options["password"])
    elif text:
        raise UsageError(
            f"{JAAS} is understood only for PlainLoginModule and ScramLoginModule with a username and a password, "
            "OAuthBearerLoginModule, Krb5LoginModule and IAMLoginModule"
        )
    return {}


def _convert_iam(properties: dict[str, str], options: dict[str, str]) -> None:
    if not options.keys() <= {*_IAM_OPTIONS, *_IAM_TUNING}:
        raise UsageError(f"{JAAS}: MSK's IAM login supports only {', '.join(_IAM_OPTIONS)}; put keys into a profile")
    if properties.get("security.protocol", "").upper() != "SASL_SSL":
        raise UsageError("MSK's IAM login requires security.protocol=SASL_SSL")
    properties |= {"sasl.mechanism": "OAUTHBEARER", JAAS: format_jaas(JaasEntry("IAMLoginModule", options))}


def _convert_oidc(properties: dict[str, str], options: dict[str, str]) -> None:
    if other := next(filter(_OTHER_GRANT.fullmatch, options), None):
        raise UsageError(f"{JAAS}: {other} is not supported; use oauth.client.id and oauth.client.secret alone")
    for option in sorted(_OIDC_OPTIONS.keys() & options.keys()):
        properties.setdefault(OAUTH + _OIDC_OPTIONS[option], options[option])
    if extensions := [f"{found[1]}={value}" for name, value in options.items() if (found := _EXTENSION.match(name))]:
        properties.setdefault(f"{OAUTH}extensions", ",".join(item.replace(",", r"\,") for item in extensions))
    properties.setdefault(f"{OAUTH}method", "oidc")
    require_client_credentials(properties)
    if properties.pop(f"{OAUTH}header.urlencode", "").lower() == "true":
        for name in (f"{OAUTH}client.id", f"{OAUTH}client.secret"):
            properties[name] = quote_plus(properties[name])


def has_client_credentials(properties: Mapping[str, str]) -> bool:
    """Return whether *properties* describe an OIDC login with a client id and a secret."""
    return bool(
        properties.get(f"{OAUTH}method", "").lower() == "oidc"
        and re.match("https?://", properties.get(f"{OAUTH}token.endpoint.url", ""), re.IGNORECASE)
        and properties.get(f"{OAUTH}client.id")
        and properties.get(f"{OAUTH}client.secret")
    )


def require_client_credentials(properties: Mapping[str, str]) -> None:
    """Raises UsageError."""
    if not has_client_credentials(properties):
        raise UsageError(
            f"OAUTHBEARER requires an http(s) URL in {OAUTH}token.endpoint.url, and either clientId and clientSecret "
            f"in {JAAS}, or {OAUTH}method=oidc with {OAUTH}client.id and {OAUTH}client.secret"
        )


# --- Parses and formats `sasl.jaas.config`. No message contains a part of it.
# Text that Kafka accepts is read as by its JaasConfig, which uses java.io.StreamTokenizer. Other text is still read if
# it has one module and nothing but NAME=VALUE options after it.
JAAS: Final = "sasl.jaas.config"
MAX_JAAS_CHARS: Final = 128 * 1024
_CONTROL_FLAGS = ("REQUIRED", "REQUISITE", "SUFFICIENT", "OPTIONAL")
_BLANKS_AND_COMMENTS = r"(?>[\0- ]+|/\*.*?(?:\*/|\Z)|/.?[^\r\n]*)*+"
"""A single slash also starts a comment, which includes the next character even if that ends the line."""
_QUOTED = r"""(?P<quote>["'])(?P<quoted>(?>\\.|(?!(?P=quote))[^\\\r\n])*+)(?P<closing>(?P=quote))?"""
_WORD = r"(?P<word>[A-Za-z_$\xa0-\U0010ffff][A-Za-z0-9_$.\xa0-\U0010ffff-]*+)"
_NUMBER = r"-?(?=[0-9.])[0-9]*+\.?[0-9]*+"
_TOKEN = re.compile(rf"{_BLANKS_AND_COMMENTS}(?:{_QUOTED}|{_WORD}|(?P<symbol>{_NUMBER}|.))?", re.DOTALL)
_LENIENT_VALUE = re.compile(rf"(?>[\0- ]+|/\*.*?\*/)*+(?:{_QUOTED}|(?P<word>(?>(?!/\*)[^\0- ;])++))?", re.DOTALL)
_ESCAPE = re.compile(r"\\(?:(?P<octal>[0-3][0-7]{2}|[0-7]{1,2})|(?P<char>.))", re.DOTALL)
_ESCAPED_CHARS = {"a": "\a", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v"}
_ESCAPES = str.maketrans({'"': r"\"", "\\": r"\\", "\n": r"\n", "\r": r"\r"})
_PUNCTUATION = (",", ";", "{", "}")


class JaasEntry(NamedTuple):
    module: str
    options: dict[str, str]

    def __repr__(self) -> str:
        return "<JaasEntry>"


class _Token(NamedTuple):
    """At the end of the input, both `text` and `symbol` are None."""

    text: str | None
    """A word, or the content of a quoted string."""
    symbol: str | None
    """Another character, or a number."""
    is_unclosed: bool = False


_END = _Token(None, None)


class _Tokenizer:
    def __init__(self, text: str) -> None:
        self._text = text
        self._position = 0

    def read(self, pattern: re.Pattern[str] = _TOKEN) -> _Token:
        found = pattern.match(self._text, self._position)
        assert found is not None  # every part of the patterns is optional
        self._position = found.end()
        if found["quote"]:
            return _Token(_ESCAPE.sub(_unescape, found["quoted"]), None, is_unclosed=not found["closing"])
        return _Token(found["word"], found.groupdict().get("symbol"))

    def skip_symbol(self, symbol: str) -> bool:
        """Read the next token only if it is *symbol*, and return whether it was."""
        start = self._position
        if self.read().symbol == symbol:
            return True
        self._position = start
        return False


def _unescape(escape: re.Match[str]) -> str:
    if escape["octal"]:
        return chr(int(escape["octal"], 8))
    return _ESCAPED_CHARS.get(escape["char"], escape["char"])


def parse_jaas(text: str) -> JaasEntry:
    """Raises UsageError."""
    if len(text) > MAX_JAAS_CHARS:
        raise UsageError(f"{JAAS} is longer than the limit of {MAX_JAAS_CHARS} characters")
    return _parse_like_kafka(text) or _parse_leniently(text)


def is_complete_jaas(text: str) -> bool:
    """Return whether Kafka accepts *text*."""
    return len(text) <= MAX_JAAS_CHARS and _parse_like_kafka(text) is not None


def format_jaas(entry: JaasEntry) -> str:
    """The names of the module and the options must be words."""
    options = (f'{name}="{value.translate(_ESCAPES)}"' for name, value in entry.options.items())
    return f"{entry.module} required {' '.join(options)};"


def _parse_like_kafka(text: str) -> JaasEntry | None:
    """Return None if Kafka refuses *text*."""
    tokens = _Tokenizer(text)
    module, flag = tokens.read().text, tokens.read().text
    if not module or not flag or flag.upper() not in _CONTROL_FLAGS:
        return None
    options = {}
    while not tokens.skip_symbol(";"):
        name, equals, value = tokens.read().text, tokens.read().symbol, tokens.read().text
        if equals != "=" or value is None:
            return None
        if name is not None:
            options[name] = value
    return JaasEntry(module, options) if tokens.read() == _END else None


def _parse_leniently(text: str) -> JaasEntry:
    """Accept any value without quotes, wrong punctuation, and the braces of a JAAS file or quotes around it all."""
    is_enclosed = text.startswith(("'", '"')) and text.endswith(text[0])
    tokens = _Tokenizer(text[1:-1] if is_enclosed else text)
    header: list[str] = []
    options: dict[str, str] = {}
    while (token := tokens.read()) != _END:
        if token.symbol in _PUNCTUATION:
            continue
        if token.text is not None and tokens.skip_symbol("="):
            options[token.text] = _read_lenient_value(tokens)
        elif token.text is not None and not options:
            header.append(token.text)
        else:
            raise UsageError(
                f'{JAAS} must have one login module, and then only NAME=VALUE; quote values, as in a="b c"'
            )
    modules = [word for word in header if word.endswith("LoginModule")]
    if len(modules) != 1:
        raise UsageError(f"{JAAS} must start with the class of one login module, such as PlainLoginModule")
    return JaasEntry(modules[0], options)


def _read_lenient_value(tokens: _Tokenizer) -> str:
    value = tokens.read(_LENIENT_VALUE)
    if value.is_unclosed:
        raise UsageError(f"{JAAS}: a value lacks its closing quote")
    if value.text is None:
        raise UsageError(f"{JAAS}: an option has no value")
    return value.text
