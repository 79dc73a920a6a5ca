# Before you apply this, set `image`, and the size of the volumes. See ../kubernetes.md.
# Generated from chart/ by: TIDELOG_REGENERATE=1 scripts/test --all tests/quorum helm_chart
---
# Source: tidelog/templates/policies.yaml
# Without TLS, any pod that reaches the controller port can act as a node.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: tidelog
  labels: {"app.kubernetes.io/name":"tidelog"}
spec:
  podSelector:
    matchLabels: {"app.kubernetes.io/name":"tidelog"}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 9092}, {port: 9644}]
    - ports: [{port: 9093}]
      from:
        - podSelector:
            matchLabels: {"app.kubernetes.io/name":"tidelog"}

---
# Source: tidelog/templates/policies.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tidelog
  labels: {"app.kubernetes.io/name":"tidelog"}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {"app.kubernetes.io/name":"tidelog"}
---
# Source: tidelog/templates/services.yaml
apiVersion: v1
kind: Service
metadata:
  name: tidelog
  labels: {"app.kubernetes.io/name":"tidelog"}
spec:
  clusterIP: None
  # A node is ready only after it has found the others, so their names must resolve before that.
  publishNotReadyAddresses: true
  selector: {"app.kubernetes.io/name":"tidelog"}
  ports:
    - {name: kafka, port: 9092}
    - {name: admin, port: 9644}
---
# Source: tidelog/templates/services.yaml
# Clients bootstrap here, because this Service has only ready pods.
apiVersion: v1
kind: Service
metadata:
  name: tidelog-bootstrap
  labels: {"app.kubernetes.io/name":"tidelog"}
spec:
  selector: {"app.kubernetes.io/name":"tidelog"}
  ports:
    - {name: kafka, port: 9092}

---
# Source: tidelog/templates/statefulset.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tidelog
  labels: {"app.kubernetes.io/name":"tidelog"}
spec:
  serviceName: tidelog
  replicas: 3
  # By default, the second pod would wait for the first, which waits for the second.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {"app.kubernetes.io/name":"tidelog"}
  template:
    metadata:
      labels: {"app.kubernetes.io/name":"tidelog"}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # The wait of the preStop hook, and five minutes for the shutdown.
      terminationGracePeriodSeconds: 2100
      securityContext: {"fsGroup":65532,"fsGroupChangePolicy":"OnRootMismatch","runAsGroup":65532,"runAsNonRoot":true,"runAsUser":65532,"seccompProfile":{"type":"RuntimeDefault"}}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {"app.kubernetes.io/name":"tidelog"}
      containers:
        - name: tidelog
          image: YOUR_REGISTRY/tidelog:0.7.0
          # The pod tidelog-2 is node 2.
          command:
            - sh
            - -c
            - |
              exec tidelog serve --node-id "${POD_NAME##*-}"
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: DOMAIN
              value: tidelog.$(POD_NAMESPACE).svc.cluster.local
            - name: TIDELOG_ADMIN_LISTENER
              value: ":9644"
            - name: TIDELOG_ADVERTISED_LISTENERS
              value: "PLAINTEXT://$(POD_NAME).$(DOMAIN):9092"
            - name: TIDELOG_CLUSTER_SEEDS
              value: "tidelog-0.$(DOMAIN):9093,tidelog-1.$(DOMAIN):9093,tidelog-2.$(DOMAIN):9093"
            - name: TIDELOG_LISTENERS
              value: "PLAINTEXT://:9092,CONTROLLER://:9093"
            # A new pod leads only once its old address has left the clients' DNS caches. Unlike
            # TIDELOG_*, this prefix doesn't stop an older image that lacks the setting.
            - name: KAFKA_AUTO_LEADER_REBALANCE_DELAY_MS
              value: "60000"
            # For the preStop hook and `kubectl exec`.
            - name: TIDELOG_BOOTSTRAP_SERVERS
              value: $(POD_NAME).$(DOMAIN):9092
          ports:
            - {name: kafka, containerPort: 9092}
            - {name: controller, containerPort: 9093}
            - {name: admin, containerPort: 9644}
          # An update can delete this pod while another is down, and ignores the disruption budget.
          lifecycle:
            preStop:
              exec:
                command:
                  - bash
                  - -c
                  - |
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
                  - pre-stop
                  - "1800"
          # A node is ready once it has caught up, so an update or a drain waits for that.
          readinessProbe:
            httpGet: {path: /readyz, port: admin}
            # Clients must resolve this pod's new address before the next pod stops. With Parallel,
            # older releases of Kubernetes ignore minReadySeconds.
            initialDelaySeconds: 60
            periodSeconds: 5
            timeoutSeconds: 3
          # This responds during a long recovery too, so no startup probe is needed.
          livenessProbe:
            httpGet: {path: /healthz, port: admin}
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 60
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: "1"
              memory: 2Gi
          securityContext: {"allowPrivilegeEscalation":false,"capabilities":{"drop":["ALL"]},"readOnlyRootFilesystem":true}
          volumeMounts:
            - {name: data, mountPath: /var/lib/tidelog}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 100Gi}
