"""Watch mode with a versioned bucket that another client damages. See `versions`."""

from simulation.versions.deployments import WatchDeployment
from simulation.versions.scenario import Scenario
from simulation.watch_progress import require_watch_progress


class WatchScenario(Scenario):
    def run(self):
        super().run()
        self._repair()
        require_watch_progress(self, self._deployment.cluster)


def run(rng, root):
    WatchScenario(rng, root, WatchDeployment).run()
