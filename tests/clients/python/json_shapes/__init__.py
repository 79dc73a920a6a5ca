"""Checks that the JSON of every command and console page has the latest release's keys and types.

`scenario.py` takes the samples, and `released.txt` has their shapes in that release. After a change
to the scenario, or after a release, record them again in tests/clients/python:

    python -m json_shapes record BINARY json_shapes/released.txt PORT..

BINARY is what `scripts/lib/build-release LATEST_RELEASE` prints. It needs 24 free ports.
"""
