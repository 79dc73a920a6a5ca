#!/usr/bin/env bash
# Waits up to $1 seconds until this node can stop. Unlike `can-stop --wait`, it keeps waiting for
# another node even if a topic with one replica is a permanent objection.
failures=0
while true; do
    verdict=$(tidelog cluster can-stop "${POD_NAME##*-}" --output json --timeout 10s 2>&1)
    case $? in
    0) exit 0 ;;
    5)
        failures=0
        grep -q '"remedy": *null' <<<"$verdict" || break
        ;;
    # A node that doesn't respond serves no client either.
    *) ((++failures < 5)) || break ;;
    esac
    ((SECONDS < $1)) || break
    sleep 1
done
echo "$verdict"
exit 1
