#!/usr/bin/env bash
# Runs the Helm chart on a real Kubernetes cluster of one machine. machine.sh says what it needs.
# shellcheck source=tests/deploy/machine.sh
. "$(dirname "$0")/machine.sh"

add_release_and_java() {
    add_release
    [ -d "$TOOLS/java/lib" ] || scripts/setup clients
    [ -d "$WORK/java" ] || jlink --add-modules java.se,jdk.unsupported --output "$WORK/java"
    install -D -t "$STATE/lab/java" "$TOOLS"/java/lib/{kafka-clients,slf4j-api}-*.jar
    javac -cp "$STATE/lab/java/*" -d "$STATE/lab/java" "$HERE/Load.java"
}

get_tools
get_base_image
run_inside kubernetes-cases.sh add_release_and_java
