#!/usr/bin/env bash
# The cases of kubernetes.sh. They run in the throw-away machine, which is the cluster's only node.
# `check` calls the functions, which shellcheck takes for unreachable.
# shellcheck disable=SC2317
# shellcheck source=tests/deploy/inside.sh
. /cases/inside.sh
# shellcheck source=tests/deploy/cluster-up.sh
. /cases/cluster-up.sh

CHART=/src/docs/operations/deploy/chart
IMAGE=lab.invalid/tidelog
# The default of one core for each pod doesn't fit on a small machine.
SMALL=(--set "image.repository=$IMAGE" --set image.tag=2 --set resources.requests.cpu=100m --set resources.requests.memory=256Mi)

namespace=default release=tidelog name=tidelog
kubectl() { command kubectl --namespace "$namespace" "$@"; }
helm() { command helm --namespace "$namespace" "$@"; }
# use NAMESPACE [RELEASE NAME]
use() {
    namespace=$1 release=${2:-tidelog} name=${3:-tidelog}
    address=$name-bootstrap.$1.svc.cluster.local:9092 LOAD=/lab/load-$1
    kubectl get namespace "$1" &>/dev/null || kubectl create namespace "$1"
    kubectl label --overwrite namespace "$1" pod-security.kubernetes.io/enforce=restricted
} >/dev/null
upgrade() { helm upgrade "$release" "$CHART" --reuse-values "$@"; }
rolled() { kubectl rollout status "statefulset/$name" --timeout "$1s"; }
in_pod() { kubectl exec "$name-0" -- tidelog "$@"; }
uid_of() { kubectl get "$@" -o jsonpath='{.metadata.uid}'; }
is_new() { local now && now=$(uid_of pod "$1") && [ "$now" != "$2" ]; }
# replacing POD COMMAND...: runs the command, and waits until the pod is a new one and all are ready.
replacing() {
    local before
    before=$(uid_of pod "$1") && "${@:2}" && within 300 is_new "$1" "$before" &&
        within 300 kubectl wait --for condition=Ready "pod/$1" --timeout 10s && rolled 300
}
no_pods() { prints 'No resources' kubectl get pods; }

cluster() {
    check "the control plane starts" start_control_plane
    check "the node is ready" start_node
    build() {
        start_docker && make_pause_image && build_image /src /lab/bin/tidelog --tag "$IMAGE:2" && load_image "$IMAGE:2" &&
            build_image /lab/released /lab/released/tidelog --tag "$IMAGE:released" && load_image "$IMAGE:released" &&
            kill "$(cat /var/run/docker.pid)" && iptables --policy FORWARD ACCEPT
    }
    check "the image is built" build
    # Every later case would wait for its timeout.
    [ "$failed" = 0 ] || exit 1
    add_volumes v{01..27} >/dev/null
}

manifests() {
    use dry
    check "the API server accepts kubernetes.yml" \
        kubectl apply --dry-run=server --warnings-as-errors -f /src/docs/operations/deploy/kubernetes.yml
    everything() {
        helm template tidelog "$CHART" "${SMALL[@]}" --set tls.secretName=t,users.secretName=u,external.domain=example.invalid \
            --set zonesAsRacks=true,mirrors.secretName=m,remoteStorage.secretName=s,storage.wal.size=1Gi \
            --set antiAffinity=required,priorityClassName=high,podLabels.team=a,podSecurityContext.runAsUser= |
            kubectl apply --dry-run=server --warnings-as-errors -f -
    }
    check "and the chart with every option" everything
    # An application's chart that brings Tidelog along, with the labels that `helm create` gives it.
    mkdir -p /lab/parent && helm create /lab/parent/shop >/dev/null && helm package "$CHART" -d /lab/parent/shop/charts &>/dev/null
    subchart() {
        helm template shop /lab/parent/shop --set "tidelog.image.repository=$IMAGE" >/lab/parent/all.yml &&
            kubectl create --dry-run=client -f /lab/parent/all.yml -o name | sort | uniq -d | { ! grep .; }
    }
    check "as a subchart, its objects have names of their own" subchart
    check "as a subchart, it accepts the usual switch tidelog.enabled" \
        helm template shop /lab/parent/shop --set "tidelog.image.repository=$IMAGE,tidelog.enabled=true"
}

install() {
    use plain
    check "helm install under Pod Security restricted" helm install tidelog "$CHART" "${SMALL[@]}"
    within 300 kubectl exec tidelog-0 -- true # the manual doesn't wait for the container
    check "tidelog status --wait in a pod" in_pod status --wait
    check "all pods get ready" rolled 300
    check "a client writes and reads" round_trip "$address"
    check "the budgets follow the limit of 2Gi" prints 268435456 \
        kubectl exec tidelog-0 -- sh -c 'tidelog settings --effective | grep wal.tail.max'
}

start_java() {
    in_pod topic create "$1" --partitions 6 >/dev/null
    rm -f "$LOAD.stop"
    /downloads/java/bin/java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp '/lab/java:/lab/java/*' \
        Load "$address" "$1" "$LOAD.stop" >"$LOAD.java" 2>&1 &
    within 90 grep -q started "$LOAD.java"
}
end_loads() {
    touch "$LOAD.stop"
    end_load && within 150 grep -q '^verdict' "$LOAD.java" && cat "$LOAD.java" && grep -q '^verdict: good' "$LOAD.java"
}
took_under() { awk -v limit="$1" '/slowest/ { seen++; slow += $(NF - 1) >= limit } END { exit slow || seen != 2 }' "$LOAD".{out,java}; }

# under_load TEXT SECONDS COMMAND...: no write of librdkafka or Java may fail, or take SECONDS.
under_load() {
    local text=$1 limit=$2
    shift 2
    start_java "java-$RANDOM"
    start_load "$address" "load-$RANDOM"
    check "$text" "$@"
    check "  no write failed or is missing" end_loads
    check "  every write took under $limit s" took_under "$limit"
}

# Clients connect to a new pod only once it leads again.
is_balanced() { kcat -b "$address" -L -J | jq -e '[.topics[].partitions[] | .leader == .replicas[0].id] | all'; }
leads_again() { within 180 is_balanced; }

update() {
    use plain
    roll() { upgrade --set 'settings.num\.partitions=6' && rolled 900 && leads_again; }
    under_load "a rolling update with the default delays" 3 roll
}

failures() {
    use plain
    evict() {
        kubectl create --raw "/api/v1/namespaces/plain/pods/tidelog-$1/eviction" -f - \
            <<<"{\"apiVersion\": \"policy/v1\", \"kind\": \"Eviction\", \"metadata\": {\"name\": \"tidelog-$1\"}}"
    }
    twice() { evict 0 && ! evict 1; }
    budget() { replacing tidelog-0 twice && leads_again; }
    under_load "one eviction passes, and the second is refused" 3 budget
    empty() { kubectl delete pvc data-tidelog-1 --wait=false && replacing tidelog-1 kubectl delete pod tidelog-1 && leads_again; }
    under_load "a pod gets an empty volume" 3 empty
    under_load "all pods are killed, and get new addresses" 90 replacing tidelog-0 kubectl delete pods --all --grace-period=1
}

# One node hangs, and another pod is deleted: its hook must keep it until the first is back.
guard() {
    use plain
    pid_of() {
        local pid
        for pid in $(pgrep -f "^tidelog serve --node-id $1\$"); do
            grep -qz "^POD_NAMESPACE=$namespace\$" "/proc/$pid/environ" && echo "$pid"
        done
    }
    waits() {
        local hung deleted
        hung=$(pid_of 0) deleted=$(pid_of 2)
        kill -STOP "$hung" && within 30 prints "can't stop" kubectl exec tidelog-2 -- tidelog cluster can-stop 2 --timeout 3s &&
            kubectl delete pod tidelog-2 --wait=false && within 300 test ! -d "/proc/$hung" && test -d "/proc/$deleted"
    }
    under_load "a deleted pod waits until the liveness probe has restarted a hung one" 90 \
        replacing tidelog-2 waits # the client waits 60 s for the hung one
}

scale() {
    use plain
    up() { upgrade --set replicas=4 && rolled 300 && in_pod cluster rebalance --yes; }
    down() { in_pod cluster remove 3 --yes && upgrade --set replicas=3 && kubectl wait --for delete pod/tidelog-3 --timeout 120s; }
    both() { up && down && kubectl delete pvc data-tidelog-3 && in_pod status; }
    under_load "a fourth node is added and removed" 10 both
}

mistakes() {
    use plain
    typo() {
        upgrade --set 'settings.num\.partitons=3'
        within 200 prints PARTITONS kubectl logs tidelog-2 && round_trip "$address" &&
            replacing tidelog-2 helm rollback tidelog
    }
    check "a mistyped setting stops one pod, and helm rollback repairs it" typo
}

gone() { helm uninstall "$release" && within 60 no_pods; }

uninstall() {
    use plain
    # Without one node, the hooks of the others object.
    kubectl exec tidelog-0 -- sh -c 'kill 1'
    check "helm uninstall ends the pods within a minute" gone
}

has_record() { prints '^kept$' in_pod consume kept; }

objects() { kubectl get statefulsets,services,pvc -o json | jq -c '[.items[] | [.metadata.name, .metadata.uid, .spec.selector]]'; }
# install_with_record CHART VALUES
install_with_record() { helm install kafka "$1" "${SMALL[@]}" --set "$2" && rolled 300 && echo kept | kcat -b "$address" -P -t kept; }

from_release() {
    use released kafka kafka-tidelog
    check "the chart of the latest release is installed" \
        install_with_record /lab/released/docs/operations/deploy/chart image.tag=released,updates.readinessDelaySeconds=35
    local before
    before=$(objects)
    roll() { upgrade --set image.tag=2 && rolled 900 && prints "$(tidelog --version | tr '()' ..)" in_pod --version && has_record; }
    under_load "helm upgrade to this chart and this image" 10 roll
    check "  names, selectors and volumes are the same" test "$(objects)" = "$before"
    check "helm uninstall ends the pods within a minute" gone
}

# An installation with the names and labels of chart 0.2.0, which the chart must find by itself.
legacy_names() {
    use legacy kafka kafka
    check "a cluster with the legacy names is installed" install_with_record "$CHART" legacyNames=true,updates.readinessDelaySeconds=35
    local before
    before=$(objects)
    detected() { upgrade --set legacyNames=auto && rolled 300 && has_record && test "$(objects)" = "$before"; }
    check "an upgrade detects them, and keeps names, selectors and volumes" detected
    grow() {
        local pod
        pod=$(uid_of pod kafka-0) && kubectl delete statefulset kafka --cascade=orphan && upgrade --set storage.size=200Gi &&
            rolled 60 && ! is_new kafka-0 "$pod"
    }
    check "the manual's steps change the size of new volumes, and keep the pods" grow
    check "a cluster can't shrink to one replica" prints "can't shrink" upgrade --set replicas=1
    again() { gone && helm install kafka "$CHART" "${SMALL[@]}" --set updates.readinessDelaySeconds=0 && rolled 300 && within 90 has_record; }
    check "a new installation finds its volumes" again
    repaired() { kubectl delete services --all && upgrade && prints '^statefulset.apps/kafka$' kubectl get statefulsets -o name; }
    check "an upgrade without the Services keeps the names" repaired
    check "helm uninstall ends the pods within a minute" gone
}

# A release called kafka, beside another broker's pod that has that name as its label.
development() {
    use development kafka kafka-tidelog
    kubectl label namespace development pod-security.kubernetes.io/enforce- >/dev/null
    kubectl run other --image lab.invalid/pause:1 --labels app.kubernetes.io/name=kafka >/dev/null
    one() {
        helm install kafka "$CHART" "${SMALL[@]}" --set replicas=1,storage.wal.size=10Gi,antiAffinity=required \
            --set 'extraEnv[0].name=TIDELOG_NUM_PARTITIONS' --set-string 'extraEnv[0].value=7' \
            --set 'extraVolumes[0].name=more,extraVolumes[0].emptyDir.medium=Memory' \
            --set 'extraVolumeMounts[0].name=more,extraVolumeMounts[0].mountPath=/more' &&
            rolled 120 && within 60 round_trip "$address"
    }
    check "one replica serves a client" one
    check "  with its variable and its volumes" kubectl exec "$name-0" -- \
        sh -c 'tidelog config get num.partitions | grep -w 7 && ls /var/lib/tidelog-wal/wal | grep . && touch /more/file'
    selected() { kubectl get endpointslices -o json | jq -r '[.items[].endpoints[].targetRef.name] | unique | join(" ")'; }
    check "its Services select only its own pod" prints "^$name-0\$" selected
    check "an upgrade can't rename it" prints 'with an empty cluster' upgrade --set fullnameOverride=renamed
    kubectl delete pod other --grace-period=1 >/dev/null
    check "helm uninstall ends the pod within a minute" gone
}

# certificate NAMESPACE: issues what the manual asks for, and stores it in the Secret.
certificate() (
    mkdir -p /lab/tls && cd /lab/tls || exit
    local new=(openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90)
    [ -f ca.crt ] || "${new[@]}" -keyout ca.key -out ca.crt -subj /CN=ca
    "${new[@]}" -keyout tls.key -out tls.crt -subj /CN=tidelog -CA ca.crt -CAkey ca.key \
        -addext basicConstraints=CA:FALSE -addext 'extendedKeyUsage=serverAuth,clientAuth' \
        -addext "subjectAltName=DNS:*.tidelog.$1.svc.cluster.local,DNS:tidelog-bootstrap,DNS:tidelog-bootstrap.$1.svc.cluster.local,DNS:*.outside.test"
    kubectl create secret generic tidelog-tls --from-file tls.crt --from-file tls.key --from-file ca.crt \
        --dry-run=client -o yaml | kubectl apply -f -
) &>/dev/null

secure() {
    use secure
    certificate secure
    # shellcheck disable=SC2016
    local odd='a$b"c]d=e f\g'
    echo from-a-file >/lab/tls/filed # with the newline that echo adds
    kubectl create secret generic tidelog-users --from-literal admin=first-secret --from-literal "shop=$odd" \
        --from-file /lab/tls/filed >/dev/null
    check "helm install with TLS and users" helm install tidelog "$CHART" "${SMALL[@]}" --set updates.readinessDelaySeconds=5 \
        --set 'tls.secretName=tidelog-tls,users.secretName=tidelog-users,users.names={admin,shop,filed}' \
        --set external.domain=outside.test
    check "all pods get ready" rolled 300
    check "commands in a pod need no password" in_pod status
    local tls=(-X security.protocol=SASL_SSL -X ssl.ca.location=/lab/tls/ca.crt -X sasl.mechanism=SCRAM-SHA-512)
    login() { kcat -b "$address" "${tls[@]}" -X "sasl.username=$1" -X "sasl.password=$2" -L -m 10; }
    within 30 login admin first-secret &>/dev/null # the Service follows readiness with a delay
    check "admin writes and reads" round_trip "$address" "${tls[@]}" -X sasl.username=admin -X sasl.password=first-secret
    check "a wrong password is refused" prints 'uthentication failed' login admin wrong
    check "a password with punctuation works" login shop "$odd"
    check "a password from a file works" login filed from-a-file
    # There is no load balancer here, so the names point at the Services themselves.
    outside() {
        kubectl get services --field-selector spec.type=LoadBalancer -o json |
            jq -r '.items[] | "\(.spec.clusterIP) \(.metadata.annotations["external-dns.alpha.kubernetes.io/hostname"])"' >>/etc/hosts
        round_trip tidelog-bootstrap.outside.test:9094 "${tls[@]}" -X sasl.username=admin -X sasl.password=first-secret
    }
    check "a client uses the external Services" outside
    scrape() {
        curl --fail --silent --show-error --cacert /lab/tls/ca.crt --user admin:first-secret https://tidelog-bootstrap:9644/metrics \
            --resolve "tidelog-bootstrap:9644:$(kubectl get pod tidelog-0 -o jsonpath='{.status.podIP}')" | grep -c '^tidelog_'
    }
    check "metrics can be read as the PodMonitor would" scrape
    served() { openssl s_client -connect "$address" </dev/null 2>/dev/null | openssl x509 -noout -serial; }
    is_renewed() { [ "$(served)" = "$(openssl x509 -in /lab/tls/tls.crt -noout -serial)" ]; }
    renew() { certificate secure && within 240 is_renewed; }
    check "a renewed certificate is served without a restart" renew
    roll() { upgrade --set external.firstNodePort=30090 && rolled 600 && ! kubectl get events | grep FailedPreStopHook; }
    check "a rolling update to node ports passes the hook" roll
    node_ports() {
        grep -v outside.test /etc/hosts >/lab/hosts && cat /lab/hosts >/etc/hosts &&
            echo "$NODE" tidelog-{0,1,2,bootstrap}.outside.test >>/etc/hosts &&
            address=tidelog-bootstrap.outside.test:30090 prints tidelog-2.outside.test:30093 login admin first-secret &&
            round_trip tidelog-bootstrap.outside.test:30090 "${tls[@]}" -X sasl.username=admin -X sasl.password=first-secret
    }
    check "a client uses the node ports" node_ports
    check "helm uninstall ends the pods within a minute" gone
}

run_parts cluster manifests development from_release legacy_names install update failures guard scale mistakes uninstall secure
