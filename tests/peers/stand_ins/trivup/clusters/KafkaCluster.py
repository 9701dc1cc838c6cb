"""Points confluent-kafka's tests to the running broker's SASL listener at PEER_SASL."""

import os


class KafkaCluster:
    """Provides the connection settings only."""

    def __init__(self, **settings: object) -> None:
        user, mechanism = str(settings["sasl_users"]).split("=")[0], settings["sasl_mechanism"]
        self._conf = {
            "bootstrap.servers": os.environ["PEER_SASL"],
            "security.protocol": "SASL_PLAINTEXT",
            "sasl.mechanism": mechanism,
            "sasl.username": user,
            "sasl.password": user,
        }

    def wait_operational(self) -> None:
        """The broker is already running."""

    def client_conf(self) -> dict[str, object]:
        return dict(self._conf)

    def stop(self, cleanup: bool) -> None:
        """The test runner stops the broker."""
