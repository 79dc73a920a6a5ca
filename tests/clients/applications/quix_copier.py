"""Copies `input` to `copy.input` with Quix Streams and its exactly-once guarantee."""

import sys

from quixstreams import Application

app = Application(
    broker_address=sys.argv[1],
    consumer_group="copier",
    auto_offset_reset="earliest",
    processing_guarantee="exactly-once",
    commit_interval=0.2,
    state_dir=sys.argv[2],
    consumer_extra_config={"group.instance.id": "copier"},
    # Each process has its own transactional id, so only a timeout ends a killed one's transaction.
    producer_extra_config={"transaction.timeout.ms": 20_000},
)
source = app.topic("input", value_deserializer="bytes")
app.dataframe(source).to_topic(app.topic("copy.input", value_serializer="bytes"))
app.run()
