"""Runs one scenario against running brokers: python -m way_back SCENARIO BROKERS_AS_JSON."""

import json
import sys
from contextlib import closing

from . import applications, delayed_requests, faults, lost_cluster, obstacles, round_trip
from .testbed import Testbed
from .waiting import note

SCENARIOS = {
    "round_trip": round_trip.run,
    "obstacles": obstacles.run,
    "applications": applications.run,
    "groups": applications.run_groups,
    "faults": faults.run,
    "delayed_requests": delayed_requests.run,
    "lost_cluster": lost_cluster.run,
}

with closing(Testbed(json.loads(sys.argv[2]))) as testbed:
    SCENARIOS[sys.argv[1]](testbed)
note("all good")
