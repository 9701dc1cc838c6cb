"""Installs the lowest declared version of each runtime dependency, and runs the main path, login and Azure tests."""

import os
import subprocess
import sys
import tempfile
import tomllib
import venv
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
TEST_REQUIREMENTS = ("pytest", "pytest-timeout", "hypothesis", "kafka-python", "moto[s3]", "flask", "flask-cors")
TESTS = ("tests/e2e/test_main_path.py", "tests/e2e/test_kafka_connections.py", "tests/remote/azure")


def lowest(requirement: str) -> str:
    """Turn `name>=1.2,<2` into `name==1.2`."""
    name, separator, versions = requirement.partition(">=")
    if not separator:
        sys.exit(f"pyproject.toml declares no lowest version for {requirement}")
    return f"{name}=={versions.split(',')[0]}"


def main() -> int:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    declared = [*project["dependencies"], *extras["azure"], *extras["parquet"], *extras["schemas"]]
    pinned = [lowest(requirement) for requirement in declared]
    print(*pinned, flush=True)
    with tempfile.TemporaryDirectory(prefix="tierd-lowest-") as directory:
        venv.create(directory)
        python = f"{directory}/bin/python"
        install = [sys.executable, "-m", "pip", "--python", python, "install", "-q", "--no-compile"]
        subprocess.run([*install, *pinned, *TEST_REQUIREMENTS], check=True)  # noqa: S603
        # A compiler would replace the checkout's C module while other tests load it.
        no_compiler = os.environ | {"CC": "false"}
        subprocess.run([*install, "--no-deps", "-e", str(ROOT)], env=no_compiler, check=True)  # noqa: S603
        # Old libraries emit deprecation warnings of their own.
        tests = [python, "-m", "pytest", "-q", "-o", "filterwarnings=", *TESTS]
        env = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
        return subprocess.run(tests, cwd=ROOT, env=env, check=False).returncode  # noqa: S603


if __name__ == "__main__":
    sys.exit(main())
