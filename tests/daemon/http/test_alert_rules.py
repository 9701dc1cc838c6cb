"""The alert rules pass their promtool tests, use only exported metrics, and link to the troubleshooting page."""

import re
from pathlib import Path

import pytest
import yaml

from kit.checkers.promtool import promtool
from tierd.daemon.http.metrics import METRICS, MetricType
from tierd.remote.format.failures import Operation
from tierd.remote.format.views import ClaimState
from tierd.status.problems import ProblemKind

ROOT = Path(__file__).resolve().parents[3]
RULES_FILE, TESTS_FILE = ROOT / "prometheus" / "alerts.yml", ROOT / "prometheus" / "alerts_test.yml"
RULES = yaml.safe_load(RULES_FILE.read_text())["groups"][0]["rules"]
SUFFIXES = {MetricType.GAUGE: "", MetricType.COUNTER: "_total", MetricType.HISTOGRAM: "_bucket"}
LABELS = {metric.name + SUFFIXES[metric.kind]: set(metric.labels) for metric in METRICS}
VALUES = {
    "tierd_claim": set(ClaimState),
    "tierd_problems": set(ProblemKind),
    "tierd_archiving_failures": set(Operation),
    "tierd_s3_request_duration_seconds_bucket": {"GetObject", "HeadObject", "ListObjectsV2"}
    | {"GetBlob", "GetBlobProperties", "ListBlobs"},
}


@pytest.mark.programs
def test_promtool_accepts_the_rules_their_tests_and_the_documented_configuration(tmp_path):
    (snippet,) = re.findall(r"```yaml\n(.*?)```", (ROOT / "docs/operate/monitoring.md").read_text(), re.DOTALL)
    (tmp_path / "prometheus.yml").write_text(snippet)
    (tmp_path / "alerts.yml").symlink_to(RULES_FILE)
    for words in (("check", "config", tmp_path / "prometheus.yml"), ("test", "rules", TESTS_FILE)):
        done = promtool(*words)
        assert done.returncode == 0, done.stdout + done.stderr


def test_each_alert_has_a_test_and_a_troubleshooting_entry():
    names = [rule["alert"] for rule in RULES]
    assert set(names) <= {test["name"] for test in yaml.safe_load(TESTS_FILE.read_text())["tests"]}
    assert re.findall(r"^### (Tierd\w+)$", (ROOT / "docs" / "troubleshooting.md").read_text(), re.MULTILINE) == names
    assert [rule["annotations"]["runbook"] for rule in RULES] == [
        f"docs/troubleshooting.md#{name.lower()}" for name in names
    ]


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule["alert"])
def test_metrics_labels_and_label_values_are_exported(rule):
    available = set()
    for metric, selector in re.findall(r"\b(tierd_\w+)(?:\{(.*?)\})?", rule["expr"]):
        available |= LABELS[metric]
        for label, values in re.findall(r'(\w+)[=!~]+"(.*?)"', selector):
            assert label in LABELS[metric]
            assert set(values.split("|")) <= VALUES[metric]
    grouped = set(re.findall(r"without \((\w+)\)", rule["expr"]))
    assert grouped <= available
    assert set(re.findall(r"\$labels\.(\w+)", rule["annotations"]["summary"])) <= available - grouped
