#!/usr/bin/env bash
# Runs the Dockerfile and compose.yml with a real Docker engine. machine.sh says what it needs.
# shellcheck source=tests/deploy/machine.sh
. "$(dirname "$0")/machine.sh"
get_tools
get_base_image
run_inside docker-cases.sh add_release
