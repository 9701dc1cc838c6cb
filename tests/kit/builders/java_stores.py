"""Certificates and stores as operators make them, with `openssl` and `keytool`."""

import shlex
import subprocess
from pathlib import Path

STORE_PASSWORD = "store-hunter2"
KEY_PASSWORD = "key-hunter2"


class StoreFolder:
    """A directory with the CAs `root` and `intermediate`, and the latter's certificates `broker` and `client`.

    Each has the files NAME.pem and NAME.key. NAME.chain has the certificate and its issuer's.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        path.mkdir(parents=True)
        self.issue("root", None, is_ca=True)
        self.issue("intermediate", "root", is_ca=True)
        self.issue("broker", "intermediate")
        self.issue("client", "intermediate")

    def __truediv__(self, name: str) -> Path:
        return self.path / name

    def run(self, command: str) -> None:
        words = shlex.split(command)
        done = subprocess.run(words, cwd=self.path, stdin=subprocess.DEVNULL, capture_output=True, check=False)
        assert done.returncode == 0, done

    def keytool(self, arguments: str) -> None:
        self.run(f"keytool -J-XX:TieredStopAtLevel=1 -J-XX:+UseSerialGC -noprompt {arguments}")

    def issue(self, name: str, issuer: str | None, *, is_ca: bool = False) -> None:
        signer = f"-CA {issuer}.pem -CAkey {issuer}.key" if issuer else ""
        self.run(
            f"openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout {name}.key -out {name}.pem "
            f"-subj /O={self.path.name}/CN={name} -addext basicConstraints=critical,CA:{str(is_ca).upper()} "
            f"-addext subjectAltName=IP:127.0.0.1 {signer}"
        )
        self.join(f"{name}.chain", *(f"{link}.pem" for link in (name, issuer) if link))

    def join(self, file: str, *parts: str) -> Path:
        (self / file).write_text("".join((self / part).read_text() for part in parts))
        return self / file

    def export_key(self, file: str, name: str, options: str = "") -> Path:
        """Write a PKCS12 keystore with `openssl`."""
        files = f"-in {name}.chain -inkey {name}.key -out {file}"
        self.run(f"openssl pkcs12 -export {files} -name {name} -passout pass:{STORE_PASSWORD} {options}")
        return self / file

    def import_key(self, file: str, name: str, kind: str = "JKS") -> Path:
        """Add a key with `keytool`. Except in PKCS12, it gets KEY_PASSWORD."""
        source = f"-srckeystore {self.export_key(f'{name}.p12', name)} -srcstorepass {STORE_PASSWORD} -srcalias {name}"
        target = f"-destkeystore {file} -deststoretype {kind} -deststorepass {STORE_PASSWORD}"
        self.keytool(f"-importkeystore {source} {target} -destkeypass {KEY_PASSWORD}")
        return self / file

    def import_certificate(self, file: str, name: str, kind: str = "JKS", password: str = STORE_PASSWORD) -> Path:
        self.keytool(
            f"-importcert -file {name}.pem -alias {name} -keystore {file} -storetype {kind} -storepass {password}"
        )
        return self / file
