"""Gives generated applications to Apache Kafka and to Tidelog, and compares what they see.

docs/internals/twin-runs.md describes the scenarios and the verdict. `scenario`, `generator`,
`ledger` and `verdict` do no I/O.
"""
