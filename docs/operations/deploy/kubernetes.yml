# Three nodes, for clients in the same Kubernetes cluster. See ../install.md.
# Before you apply this, set `image`, and the size of the volumes.
apiVersion: v1
kind: Service
metadata:
  name: tidelog
  labels: {app.kubernetes.io/name: tidelog}
spec:
  clusterIP: None
  # A node is ready only after it has found the others, so their names must resolve before that.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: tidelog}
  ports:
    - {name: kafka, port: 9092}
    - {name: admin, port: 9644}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tidelog
  labels: {app.kubernetes.io/name: tidelog}
spec:
  serviceName: tidelog
  replicas: 3
  # By default, the second pod would wait for the first, which waits for the second.
  # Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: tidelog}
  template:
    metadata:
      labels: {app.kubernetes.io/name: tidelog}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 300
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: tidelog}
      containers:
        - name: tidelog
          image: YOUR_REGISTRY/tidelog:0.1.0
          # The pod tidelog-2 is node 2.
          command: [sh, -c, 'exec tidelog serve --node-id "${POD_NAME##*-}"']
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # Change cluster.local if your cluster has another domain.
            - name: DOMAIN
              value: tidelog.$(POD_NAMESPACE).svc.cluster.local
            - name: TIDELOG_ADVERTISED_LISTENERS
              value: PLAINTEXT://$(POD_NAME).$(DOMAIN):9092
            - name: TIDELOG_CLUSTER_SEEDS
              value: tidelog-0.$(DOMAIN):9093,tidelog-1.$(DOMAIN):9093,tidelog-2.$(DOMAIN):9093
          ports:
            - {name: kafka, containerPort: 9092}
            - {name: controller, containerPort: 9093}
            - {name: admin, containerPort: 9644}
          # A node is ready once it has caught up, so an update or a drain waits for that.
          readinessProbe:
            httpGet: {path: /readyz, port: admin}
            periodSeconds: 5
            timeoutSeconds: 3
          # This responds during a long recovery too, so no startup probe is needed.
          livenessProbe:
            httpGet: {path: /healthz, port: admin}
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests: {cpu: "1", memory: 2Gi}
            # The node fits its memory budgets to the limit. It can't see the request.
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/tidelog}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 100Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tidelog
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: tidelog}
---
# Without TLS, any pod that reaches the controller port can act as a node.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: tidelog
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: tidelog}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 9092}, {port: 9644}]
    - ports: [{port: 9093}]
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: tidelog}
