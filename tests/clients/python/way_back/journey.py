"""The steps that the scenarios under load share."""

from . import load
from .group import Group
from .load import PLAIN, STATE, WORK, Ledger, Load
from .testbed import Testbed
from .waiting import Repeater, note

ROUND_PAUSE_SECONDS = 0.3


class Journey:
    """The load and two groups, which begin on Kafka."""

    load: Load
    _writing: Repeater

    def __init__(self, testbed: Testbed) -> None:
        self._testbed = testbed
        self.ledger = Ledger()
        self.live = Group("live", [PLAIN, WORK])
        self.lagging = Group("lagging", [PLAIN, WORK])
        load.create_topics(testbed.kafka)
        testbed.create_mirror()
        testbed.grant_way_back_rights()
        Load(testbed.kafka, self.ledger).write_rounds()
        self.live.consume(testbed.kafka, 30)
        self.lagging.consume(testbed.kafka, 10)

    def move(self) -> None:
        """Promotes the mirror, and starts the clients against Tidelog."""
        tidelog = self._testbed.tidelog
        self._testbed.promote()
        self.load = Load(tidelog, self.ledger)
        self.load.write_rounds()
        self.lagging.consume(tidelog, 80)
        self._writing = Repeater(self._write_round, ROUND_PAUSE_SECONDS)
        self.live.follow(tidelog)

    def go_back(self) -> None:
        """Stops the clients, goes back, and checks Kafka's records and the groups there."""
        testbed = self._testbed
        self.live.stop()
        self._writing.stop()
        self.load.write_round()
        testbed.go_back([it for it in testbed.tidelog.topics() if not it.startswith("__")])
        for cluster in (testbed.tidelog, testbed.kafka):
            self.ledger.assert_stored(cluster, [STATE])

        Load(testbed.kafka, self.ledger).write_rounds(2)
        for group in (self.live, self.lagging):
            group.assert_continues_exactly(testbed.kafka, self.ledger)
        note(f"{len(self.ledger.records)} records are equal, after {self.load.rounds} rounds")

    def abandon(self) -> None:
        """Stops the clients of a cluster that is gone."""
        self.load.abandon()
        self._writing.stop()
        self.live.abandon()

    def _write_round(self) -> None:
        try:
            self.load.write_round()
        except load.AbandonedError:
            note("the producers have given up")
