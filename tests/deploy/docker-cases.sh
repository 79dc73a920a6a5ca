#!/usr/bin/env bash
# The cases of docker.sh. They run in the throw-away machine, whose 127.0.0.1 is Docker's host.
# `check` calls the functions, which shellcheck takes for unreachable.
# shellcheck disable=SC2317
# shellcheck source=tests/deploy/inside.sh
. /cases/inside.sh

is_healthy() { prints '^healthy' docker inspect --format '{{.State.Health.Status}}' "$1"; }
has_exited() { prints "^exited $2\$" docker inspect --format '{{.State.Status}} {{.State.ExitCode}}' "$1"; }
is_settled() { is_healthy "$1" || has_exited "$1" '[0-9]+'; }
remove() { docker rm --force --volumes "$@" >/dev/null 2>&1 || true; }

# node ARGUMENTS...: replaces the container `node`, and waits until it is healthy.
node() {
    remove node
    docker run --detach --name node "$@" >/dev/null && within 60 is_settled node
    is_healthy node || { docker logs node 2>&1 | tail -n 6; false; }
}
# serves ARGUMENTS...: a client on the host can write and read.
serves() { node -p 127.0.0.1:9092:9092 "$@" && round_trip 127.0.0.1:9092; }
write_one() { echo kept | kcat -b 127.0.0.1:9092 -P -t kept -X message.timeout.ms=30000; }
read_one() { prints '^kept$' timeout 30 kcat -b 127.0.0.1:9092 -C -t kept -e -q; }

image() {
    start_docker || exit 1
    check "docker build of the latest release" build_image /lab/released /lab/released/tidelog --tag released
    check "docker build" build_image /src /lab/bin/tidelog --tag tidelog
    context() {
        printf 'FROM scratch\nCOPY . /\n' | docker build --file - --output /lab/context /src &&
            (cd /lab/context && ls Cargo.lock docs/operations/{alerts.yml,dashboard.json,kafka-metrics.yml,deploy/tidelog.service} crates/*/proto)
    }
    check "the build context has what the build includes" context
    edited() {
        echo >>/lab/context/crates/server/src/main.rs && docker build --target build --tag edited /lab/context &&
            docker run --rm edited test -e /reused
    }
    check "after an edit, the build still has its dependencies" edited
}

single() {
    check "the manual's docker run serves the host" serves --stop-timeout 300 -v data:/var/lib/tidelog tidelog
    check "docker exec runs the commands" docker exec node tidelog status
    stops() { write_one && docker stop node && has_exited node 0; }
    check "docker stop ends it with 0" stops
    again() { serves -v data:/var/lib/tidelog tidelog && read_one; }
    check "a new container finds the records on the volume" again
    killed() { docker kill node && docker start node && within 60 is_healthy node && read_one; }
    check "it recovers from docker kill" killed
    second() { prints 'in use|lock|another' docker run --rm -v data:/var/lib/tidelog tidelog; }
    check "a second container on the same volume is refused" second
    check "a read-only root and no capabilities" serves --read-only --cap-drop ALL --security-opt no-new-privileges tidelog
    check "data on a tmpfs" serves --tmpfs /var/lib/tidelog:uid=65532 tidelog
    mkdir -p /lab/of-root /lab/of-1000 && chown 1000:1000 /lab/of-1000
    check "--user 1000 with a folder of that user" serves --user 1000:1000 -v /lab/of-1000:/var/lib/tidelog tidelog
    check "a folder of root: the error names the user that needs it" \
        prints 65532 docker run --rm -v /lab/of-root:/var/lib/tidelog tidelog
    sized() { node --memory 256m tidelog && prints 33554432 docker exec node sh -c 'tidelog settings --effective | grep wal.tail.max'; }
    check "--memory 256m sizes the budgets" sized
    moved() { node -p 127.0.0.1:29092:9092 tidelog --advertise 127.0.0.1:29092 && round_trip 127.0.0.1:29092; }
    check "another port of the host, with --advertise" moved
    check "--secure becomes healthy" node tidelog serve --secure
    check "  and docker exec runs the commands" docker exec node tidelog status
    check "another admin port becomes healthy" node tidelog --admin :8080
    other_port() { node tidelog --listen :19092 && docker exec node tidelog status; }
    check "docker exec follows another client port" other_port
    check "no admin port becomes healthy" node tidelog --admin ''
    waiting() {
        remove node
        docker run --detach --name node tidelog --admin :8080 --set cluster.seeds=127.0.0.1:9093,127.0.0.1:1,127.0.0.1:2 &&
            within 30 prints '^1 1 ' docker inspect --format '{{range .State.Health.Log}}{{.ExitCode}} {{end}}' node &&
            prints 'waiting for' docker logs node
    }
    check "a node that waits for its cluster is not healthy" waiting
    remove node
}

# Variables and volumes as the Compose files for other images have them.
# shellcheck disable=SC2054 # the commas are in the values
copied() {
    docker network create apps >/dev/null 2>&1
    local on=(--network apps --hostname broker --network-alias broker) both=(
        -e KAFKA_NODE_ID=1 -e KAFKA_PROCESS_ROLES=broker,controller -e KAFKA_CONTROLLER_QUORUM_VOTERS=1@broker:29093
        -e KAFKA_LISTENER_SECURITY_PROTOCOL_MAP=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,PLAINTEXT_HOST:PLAINTEXT
        -e KAFKA_LISTENERS=PLAINTEXT://broker:29092,CONTROLLER://broker:29093,PLAINTEXT_HOST://0.0.0.0:9092
        -e KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://broker:29092,PLAINTEXT_HOST://localhost:9092
        -e KAFKA_INTER_BROKER_LISTENER_NAME=PLAINTEXT -e KAFKA_CONTROLLER_LISTENER_NAMES=CONTROLLER
        -e KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR=1 -e KAFKA_GROUP_INITIAL_REBALANCE_DELAY_MS=0
        -e KAFKA_TRANSACTION_STATE_LOG_MIN_ISR=1 -e KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR=1
        -e CLUSTER_ID=AAAAAAAAAAAAAAAAAAAAAQ)
    neighbour() { echo hello | docker run --rm -i --network apps tidelog produce t --create --bootstrap-server "$1" --timeout 10s; }
    everywhere() { serves "${on[@]}" "$@" tidelog && neighbour broker:29092; }
    check "apache/kafka's variables" everywhere "${both[@]}" -e KAFKA_LOG_DIRS=/tmp/kraft-combined-logs
    check "cp-kafka's variables" everywhere "${both[@]}" -e KAFKA_JMX_PORT=9101 -e KAFKA_JMX_HOSTNAME=localhost \
        -e KAFKA_HEAP_OPTS=-Xmx512m -e KAFKA_LOG4J_ROOT_LOGLEVEL=WARN -e KAFKA_CONFLUENT_SCHEMA_REGISTRY_URL=http://registry:8081
    check "cp-kafka's variables for ZooKeeper" everywhere -e KAFKA_BROKER_ID=1 -e KAFKA_ZOOKEEPER_CONNECT=zookeeper:2181 \
        -e KAFKA_LISTENER_SECURITY_PROTOCOL_MAP=PLAINTEXT:PLAINTEXT,PLAINTEXT_HOST:PLAINTEXT \
        -e KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://broker:29092,PLAINTEXT_HOST://localhost:9092
    check "KAFKA_LOG_DIRS=/var/lib/kafka/data with a new volume there" \
        everywhere "${both[@]}" -e KAFKA_LOG_DIRS=/var/lib/kafka/data -v kafka-1:/var/lib/kafka/data
    survives() { serves "${on[@]}" "$@" tidelog && write_one && docker stop node && serves "${on[@]}" "$@" tidelog && read_one; }
    check "a volume at cp-kafka's /var/lib/kafka/data keeps the records" survives "${both[@]}" -v kafka-2:/var/lib/kafka/data
    check "a volume at /bitnami/kafka keeps the records" survives -v kafka-3:/bitnami/kafka
    mkdir -p /lab/scripts && touch /lab/scripts/init.sh
    check "a named volume at /var/lib/tidelog comes before a mount at /kafka" survives -v own:/var/lib/tidelog -v /lab/scripts:/kafka
    mkdir -p /lab/of-kafka && touch /lab/of-kafka/meta.properties
    check "a volume with Kafka's data stops the start" \
        prints 'volume at /var/lib/kafka/data.*data of Apache Kafka' docker run --rm -v /lab/of-kafka:/var/lib/kafka/data tidelog
    unmounted() { node -e KAFKA_LOG_DIRS=/var/lib/kafka/data tidelog && prints 'on no volume' docker logs node; }
    check "a directory on no volume gets a warning" unmounted
    local bitnami=(-e KAFKA_CFG_NODE_ID=0 -e 'KAFKA_CFG_PROCESS_ROLES=controller,broker' -e KAFKA_CFG_LOG_RETENTION_HOURS=12345
        -e 'KAFKA_CFG_LISTENERS=PLAINTEXT://:9092,CONTROLLER://:9093' -e KAFKA_CFG_ADVERTISED_LISTENERS=PLAINTEXT://broker:9092
        -e 'KAFKA_CFG_LISTENER_SECURITY_PROTOCOL_MAP=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT' -e KAFKA_CREATE_TOPICS=orders:1:1
        -e KAFKA_CFG_CONTROLLER_QUORUM_VOTERS=0@broker:9093 -e KAFKA_CFG_CONTROLLER_LISTENER_NAMES=CONTROLLER)
    applied() {
        node "${on[@]}" "${bitnami[@]}" "$@" tidelog && neighbour broker:9092 &&
            prints 12345 docker exec node tidelog config get log.retention.hours
    }
    check "Bitnami's variables work" applied
    check "  and KAFKA_CREATE_TOPICS gets a warning" prints 'KAFKA_CREATE_TOPICS.*tidelog topic create' docker logs node
    # Compose too gives a new container the volumes of the old one.
    from_latest() {
        node "${on[@]}" "${bitnami[@]}" -v kafka-latest:/bitnami/kafka released &&
            docker exec node sh -c 'tidelog topic create kept && echo kept | tidelog produce kept' && docker stop node &&
            docker rename node old && applied --volumes-from old && prints '^kept$' docker exec node tidelog consume kept
    }
    check "a container of the latest release keeps its records with them" from_latest
    remove old
    remove node
}

# Three brokers and three controllers, as in the examples of apache/kafka.
# shellcheck disable=SC2054
separate_roles() {
    docker network create apps >/dev/null 2>&1
    local number shared=(--detach --network apps -e KAFKA_CONTROLLER_LISTENER_NAMES=CONTROLLER
        -e KAFKA_CONTROLLER_QUORUM_VOTERS=1@c1:9093,2@c2:9093,3@c3:9093 -e KAFKA_INTER_BROKER_LISTENER_NAME=PLAINTEXT)
    for number in 1 2 3; do
        docker run "${shared[@]}" --name "c$number" -e "KAFKA_NODE_ID=$number" -e KAFKA_PROCESS_ROLES=controller \
            -e KAFKA_LISTENERS=CONTROLLER://:9093 tidelog
        docker run "${shared[@]}" --name "b$number" -e "KAFKA_NODE_ID=$((number + 3))" -e KAFKA_PROCESS_ROLES=broker \
            -p "127.0.0.1:${number}9092:9092" -e KAFKA_LISTENERS=PLAINTEXT://:19092,PLAINTEXT_HOST://:9092 \
            -e "KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://b$number:19092,PLAINTEXT_HOST://localhost:${number}9092" \
            -e KAFKA_LISTENER_SECURITY_PROTOCOL_MAP=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,PLAINTEXT_HOST:PLAINTEXT tidelog
    done >/dev/null
    works() {
        within 60 is_settled c1
        has_exited c1 2 && { docker logs c1 2>&1 | sed 's/^/note: /'; return; }
        within 60 is_healthy b1 && round_trip 127.0.0.1:19092
    }
    check "separate controllers work, or stop the start" works
    remove c{1,2,3} b{1,2,3}
}

limits() {
    flood() {
        serves --memory 256m --memory-swap 256m --cpus 1 tidelog &&
            docker exec node tidelog topic create big --partitions 100 &&
            yes "$(printf %01000d 7)" | head -n 600000 | kcat -b 127.0.0.1:9092 -P -t big -X sticky.partitioning.linger.ms=0
        prints '^600000$' sh -c 'timeout 200 kcat -b 127.0.0.1:9092 -C -t big -e -q -f "\n" | wc -l' && is_healthy node
    }
    check "600 MB pass through a container of 256 MB" flood
    check "  and docker stop ends it with 0 within Docker's 10 s" eval 'docker stop node && has_exited node 0'
    check "tidelog dev --nodes 3 serves the host" serves -p 127.0.0.1:9093-9094:9093-9094 -p 127.0.0.1:9644:9644 -p 127.0.0.1:8081:8081 tidelog dev --nodes 3
    check "  also its console and its registry" curl --fail --fail-early --silent 127.0.0.1:9644/console/ 127.0.0.1:8081/subjects
    secure_dev() { node tidelog dev --secure && docker exec node tidelog status --wait; }
    check "docker exec runs the commands in tidelog dev --secure" secure_dev
    remove node
}

compose() { docker compose --file /src/docs/operations/deploy/compose.yml "$@"; }
all_healthy() { is_healthy tidelog-tidelog-1-1 && is_healthy tidelog-tidelog-2-1 && is_healthy tidelog-tidelog-3-1; }

three() {
    # Debian's Prometheus stands in for the real image, and a sleeping process for Grafana.
    image_of() { sed -n "s|.*image: \($1/.*\)|\1|p" /src/docs/operations/deploy/compose.yml; }
    ldd /usr/bin/prometheus | grep -o '/[^ ]*' | tar -ch /usr/bin/prometheus -T - 2>/dev/null | docker import \
        --change 'ENTRYPOINT ["/usr/bin/prometheus", "--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"]' \
        - "$(image_of prom)" >/dev/null
    tar -C /usr/bin -c busybox | docker import --change 'ENTRYPOINT ["/busybox", "sleep", "1d"]' --change 'STOPSIGNAL SIGKILL' \
        - "$(image_of grafana)" >/dev/null
    docker rmi tidelog >/dev/null
    up() { compose up --build --detach && within 120 all_healthy; }
    check "the manual's compose up, without an image" up
    scraped() { prints '^3$' sh -c "curl -s 127.0.0.1:9090/api/v1/query?query=sum\(up\) | jq -r '.data.result[0].value[1]'"; }
    check "Prometheus scrapes three nodes" within 90 scraped
    check "the console answers on the host" curl --fail --silent --output /dev/null 127.0.0.1:9645/
    start_load 127.0.0.1:9092,127.0.0.1:9093,127.0.0.1:9094 orders
    crash() { kill -KILL "$(docker inspect --format '{{.State.Pid}}' "tidelog-tidelog-$1-1")" && sleep 8 && within 120 all_healthy; }
    for number in 1 2 3; do check "node $number is killed, and Docker restarts it" crash "$number"; done
    recreate() { compose up --detach --force-recreate --no-deps tidelog-2 && within 120 all_healthy; }
    check "node 2 gets a new container" recreate
    check "no write failed or is missing" end_load
    cycle() { write_one && compose down && compose up --detach && within 120 all_healthy && read_one; }
    check "down and up keep the records" cycle
    engine() {
        local pid
        pid=$(cat /var/run/docker.pid) && kill "$pid" && within 400 test ! -d "/proc/$pid" && start_docker
        within 60 all_healthy || { compose ps --all --format '{{.Service}} {{.Status}}'; false; }
    }
    check "the nodes return after a restart of Docker" engine
    check "compose down --volumes" compose down --volumes
}

run_parts image single copied separate_roles limits three
