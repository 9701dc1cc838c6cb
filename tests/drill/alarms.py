"""What an operator would see of a healthy installation: alerts, the recovery point, the status and the log."""

import re

MARGIN_S = 300
"""What the manual allows a recovery point in addition to the upload interval."""
_HOST_ALERTS = "TierdDiskLow|TierdDiskFilling"
"""Other tests share the disk."""
_MAX_PENDING_EVALUATIONS = 6
"""Half a minute, which is less than any alert's delay. On a busy machine, a single scrape can fail."""
_EXPECTED_WARNING = "tiering.context.tierer_context"
"""The last seconds of a topic that is deleted under load cannot be verified."""


def list_alarms(prometheus, daemons):
    """A test is shorter than the delay of most alerts, so one that stays pending counts too."""
    alerts = f'count_over_time(ALERTS{{alertname!~"{_HOST_ALERTS}",alertstate="%s"}}[1d])'
    found = prometheus.query(f"{alerts % 'firing'} or {alerts % 'pending'} > {_MAX_PENDING_EVALUATIONS}")
    alarms = [f"alert {labels}" for labels, _ in found]
    for daemon in daemons:
        status = daemon.run_command("status", "--check", expect=None)
        if status.returncode != 0:
            alarms.append(f"the status of {daemon.data.name}:\n{status.stdout}")
        if (age_s := find_oldest_point_s(prometheus, daemon)) > daemon.upload_interval_s + MARGIN_S:
            alarms.append(f"the recovery point of {daemon.data.name} has been {age_s:.0f} s old")
        warnings = re.findall(r"^\S+ (?:warning|error) .*$", daemon.log.read_text(), re.MULTILINE)
        alarms += [f"{daemon.log}: {line}" for line in warnings if _EXPECTED_WARNING not in line]
    return alarms


def find_oldest_point_s(prometheus, daemon):
    """Return the highest age of its recovery point since it first had one. The metric is 0 without one."""
    point = f'tierd_recovery_point_timestamp_seconds{{instance="{daemon.http_address}"}}'
    ages = f"time() - ({point} and max_over_time({point}[1d]) > 0)"
    return max((age_s for _, age_s in prometheus.query(f"max_over_time(({ages})[1d:5s])")), default=0)
