"""Every reason that the source reports has a remedy, and no remedy is unused."""

import ast
from collections.abc import Iterator
from pathlib import Path

from tierd.broker.monitoring.status import untiered
from tierd.remote.format.views import WaitReason
from tierd.tiering.rewrite.plan import Obstacle
from tierd.tiering.why import NEXT_STEPS, next_step

ROOT = next(path for path in Path(__file__).resolve().parents if (path / "pyproject.toml").exists())
SOURCES = [*(ROOT / "tierd").rglob("*.py"), *(ROOT / "remote").rglob("*.py"), *(ROOT / "storage").rglob("*.py")]
REASON_ARGUMENTS = {"Explanation": 0, "_for_segment": 1}
"""The callables that take a reason, and the position of that argument."""


def find_reasons(tree: ast.AST) -> Iterator[str]:
    for node in ast.walk(tree):
        if not (isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in REASON_ARGUMENTS):
            continue
        at = REASON_ARGUMENTS[node.func.id]
        named = [word.value for word in node.keywords if word.arg == "reason"]
        for found in ast.walk([*node.args, *named][at] if len(node.args) + len(named) > at else ast.Pass()):
            if isinstance(found, ast.Constant) and isinstance(found.value, str):
                yield found.value


def test_every_reason_has_a_remedy() -> None:
    texts = [text for text in map(Path.read_text, SOURCES) if any(name in text for name in REASON_ARGUMENTS)]
    reasons = {reason for text in texts for reason in find_reasons(ast.parse(text))} | {*WaitReason, *Obstacle}
    assert reasons >= {"pinned", "retrying", "untiered", "kept", "due"}, "the search finds known reasons"
    assert reasons <= NEXT_STEPS.keys()
    assert NEXT_STEPS.keys() <= reasons | {"offline"}, "every remedy is used"
    assert all(next_step(reason) for reason in reasons)


def test_internal_topics_report_their_own_reason() -> None:
    for topic in ("__consumer_offsets", "__transaction_state", "__remote_log_metadata"):
        for has_tier in (False, True):
            assert untiered(topic, has_tier=has_tier).reason == "internal"
    assert "remote.storage.enable" not in next_step("internal")
    assert untiered("t", has_tier=True).reason == "untiered"
