"""The rows of the admin port's pages for monitoring, which have no peer."""

from compare.features.console import page
from compare.features.rows import Row

ROWS = [
    Row("/metrics", page(lambda _: "/metrics", lambda _: "tidelog_raft_is_leader 1")),
    Row("/readyz", page(lambda _: "/readyz", lambda _: "ready")),
]
