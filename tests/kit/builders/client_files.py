"""Client properties as the Java client and librdkafka take them, and the services that issue their tokens."""

import base64
import json
import ssl
from contextlib import contextmanager
from urllib.parse import parse_qs

from cryptography import x509
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, load_pem_private_key, pkcs12

from kit.fakes.scripted_http import scripted_server

SECRET = "hunter2"
_PACKAGE = "org.apache.kafka.common.security"
MSK = """
security.protocol = SASL_SSL
sasl.mechanism = AWS_MSK_IAM
sasl.jaas.config = software.amazon.msk.auth.iam.IAMLoginModule required {options};
sasl.client.callback.handler.class = software.amazon.msk.auth.iam.IAMClientCallbackHandler
"""
MSK_OAUTHBEARER = f"""
security.protocol=SASL_SSL
sasl.mechanism=OAUTHBEARER
sasl.jaas.config={_PACKAGE}.oauthbearer.OAuthBearerLoginModule required {{options}};
sasl.login.callback.handler.class=software.amazon.msk.auth.iam.IAMOAuthBearerLoginCallbackHandler
sasl.client.callback.handler.class=software.amazon.msk.auth.iam.IAMOAuthBearerLoginCallbackHandler
"""


def java_password(mechanism, user, password):
    module = "plain.PlainLoginModule" if mechanism == "PLAIN" else "scram.ScramLoginModule"
    return f"""
        security.protocol=SASL_SSL
        sasl.mechanism={mechanism}
        sasl.jaas.config={_PACKAGE}.{module} required username="{user}" password="{password}";
    """


def java_oidc(url, ca, secret=SECRET):
    return rf"""
        security.protocol=SASL_SSL
        sasl.mechanism=OAUTHBEARER
        sasl.oauthbearer.token.endpoint.url={url}
        sasl.login.callback.handler.class={_PACKAGE}.oauthbearer.secured.OAuthBearerLoginCallbackHandler
        sasl.login.connect.timeout.ms=15000
        sasl.jaas.config= \
          {_PACKAGE}.oauthbearer.OAuthBearerLoginModule required \
            clientId='mirror' scope='kafka' clientSecret='{secret}' ssl.truststore.location="{ca}" \
            extension_logicalCluster='lkc-1' extension_identityPoolId='pool-1';
    """


def continued(file):
    """Return a PEM file as the value of a property."""
    return " \\\n".join(file.read_text().splitlines())


def write_pkcs12(file, certificate, key=None):
    """Write a keystore, or without *key* a truststore, with the password SECRET."""
    public = x509.load_pem_x509_certificate(certificate.read_bytes())
    parts = (load_pem_private_key(key.read_bytes(), None), public, None) if key else (None, None, [public])
    file.write_bytes(pkcs12.serialize_key_and_certificates(b"a", *parts, BestAvailableEncryption(SECRET.encode())))
    return file


@contextmanager
def token_endpoint(authority, issue_token):
    """Serve the client credentials grant over TLS, for the client of `java_oidc`."""

    def respond(exchange):
        form = parse_qs(exchange.read_body().decode())
        login = base64.b64decode(exchange.headers["authorization"].removeprefix("Basic ")).decode()
        if (login, form) == (f"mirror:{SECRET}", {"grant_type": ["client_credentials"], "scope": ["kafka"]}):
            status, document = 200, {"access_token": issue_token()}
        else:
            status, document = 401, {"error": "invalid_client", "error_description": f"refused {login}"}
        exchange.respond(status, json.dumps(document).encode(), Content_Type="application/json")

    issued, context = authority.sign("issuer"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(issued.certificate, issued.key)
    with scripted_server(context) as server:
        server.default = respond
        yield server


def use_aws_profile(monkeypatch, folder, key, secret=None):
    """Give this process and its children the profile `msk`, with a key that `msk_broker` accepts."""
    (folder / "new").write_text(f"[msk]\naws_access_key_id={key}\naws_secret_access_key={secret or f'secret-{key}'}\n")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str((folder / "new").replace(folder / "credentials")))
    monkeypatch.setenv("AWS_CONFIG_FILE", str(folder / "absent"))
    monkeypatch.setenv("AWS_REGION", "eu-west-1")
