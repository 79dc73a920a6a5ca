#!/usr/bin/env bash
# Waits up to $1 seconds until this node can stop. Unlike `can-stop --wait`, it keeps waiting for
# another node even if a topic with one replica is a permanent objection.
ordinal=${POD_NAME##*-} failures=0 has_waited=false
resolves() { getent hosts "$1." >/dev/null; }
# An uninstall deletes the Services. No other pod will return then, so waiting is useless.
is_uninstalled() {
    local service=${DOMAIN/./-bootstrap.}
    ! resolves "$service" && resolves "kubernetes.default.${DOMAIN#*.*.}" && ! resolves "$service"
}
while true; do
    ! is_uninstalled || exit 0
    verdict=$(tidelog cluster can-stop "$ordinal" --output json --timeout 10s 2>&1)
    status=$? delay=1
    if ((status != 0 && status != 5)); then
        # A node that doesn't respond serves no client either.
        ((++failures < 5)) || break
    elif ((status == 5)) && grep -q '"remedy": *null' <<<"$verdict"; then
        failures=0 has_waited=true
    elif $has_waited; then
        # Other pods may have waited for the same node. They check again in turn.
        failures=0 has_waited=false delay=$((10 * ordinal))
    else
        break
    fi
    ((SECONDS + delay <= $1)) || break
    sleep "$delay"
done
((status != 0)) || exit 0
echo "$verdict"
exit 1
