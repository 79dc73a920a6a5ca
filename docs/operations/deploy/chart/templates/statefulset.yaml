{{- $name := include "tidelog.name" . }}
{{- $selector := include "tidelog.selector" . }}
{{- $isCluster := gt (int .Values.replicas) 1 }}
{{- $settings := include "tidelog.settings" . | fromYaml }}
{{- with $settings.Error }}{{ fail . }}{{ end }}
{{- range $key, $value := .Values.settings }}
  {{- /* Kubernetes reads $$ as $. */}}
  {{- $_ := set $settings $key (include "tidelog.text" $value | replace "$" "$$") }}
{{- end }}
{{- if .Release.IsUpgrade }}
  {{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
    {{- $isOfChart := dig "metadata" "labels" "helm.sh/chart" "" . | regexMatch (printf "^%s-[0-9]" $.Chart.Name) }}
    {{- $isOfRelease := eq (dig "metadata" "labels" "app.kubernetes.io/instance" "" .) $.Release.Name }}
    {{- if and $isOfChart $isOfRelease (ne .metadata.name $name) }}
      {{- fail (printf "this upgrade would replace %s with an empty cluster; keep nameOverride and fullnameOverride" .metadata.name) }}
    {{- else if and (eq .metadata.name $name) (gt (int .spec.replicas) 1) (not $isCluster) }}
      {{- fail "a cluster can't shrink to one replica; keep at least 3" }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if and .Release.IsInstall (not (include "tidelog.hasLegacyNames" .)) }}
  {{- $label := pick (fromJson $selector) "app.kubernetes.io/name" }}
  {{- $other := values $label | first }}
  {{- if deepEqual (lookup "v1" "Service" .Release.Namespace $other | dig "spec" "selector" "") $label }}
    {{- fail (printf "the Service %s would select this release's pods; set nameOverride" $other) }}
  {{- end }}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{ include "tidelog.labels" . }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.replicas }}
  # By default, the second pod would wait for the first, which waits for the second.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ $selector }}
  template:
    metadata:
      labels: {{ merge (fromJson $selector) (.Values.podLabels | default dict) | toJson }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- with .Values.remoteStorage.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      # The wait of the preStop hook, and five minutes for the shutdown.
      terminationGracePeriodSeconds: {{ add .Values.updates.canStopTimeoutSeconds 300 }}
      securityContext: {{ include "tidelog.podSecurity" . }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ quote . }}
        {{- end }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{ toJson . }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{ toJson . }}
      {{- end }}
      affinity:
        podAntiAffinity:
          {{- if eq (toString .Values.antiAffinity) "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{ $selector }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{ $selector }}
          {{- end }}
      {{- if .Values.zonesAsRacks }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {{ $selector }}
      {{- end }}
      containers:
        - name: tidelog
          image: {{ include "tidelog.image" . }}
          # The pod {{ $name }}-2 is node 2.
          command:
            - sh
            - -c
            - |
              {{- if .Values.zonesAsRacks }}
              : "${TIDELOG_BROKER_RACK:?the pod has no zone label; zonesAsRacks needs Kubernetes 1.35}"
              {{- end }}
              {{- if and .Values.external.firstNodePort (not (hasKey .Values.settings "advertised.listeners")) }}
              port=$(({{ add1 .Values.external.firstNodePort }} + ${POD_NAME##*-}))
              export TIDELOG_ADVERTISED_LISTENERS="$TIDELOG_ADVERTISED_LISTENERS,EXTERNAL://$POD_NAME.{{ .Values.external.domain }}:$port"
              {{- end }}
              exec tidelog serve --node-id "${POD_NAME##*-}"
          {{- with .Values.remoteStorage.secretName }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: DOMAIN
              value: {{ $name }}.$(POD_NAMESPACE).svc.{{ .Values.clusterDomain }}
            {{- if .Values.zonesAsRacks }}
            - name: TIDELOG_BROKER_RACK
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            {{- end }}
            {{- range $key, $value := $settings }}
            - name: TIDELOG_{{ $key | replace "_" "__" | replace "-" "___" | replace "." "_" | upper }}
              value: {{ quote $value }}
            {{- end }}
            # A new pod leads only once its old address has left the clients' DNS caches. Unlike
            # TIDELOG_*, this prefix doesn't stop an older image that lacks the setting.
            - name: KAFKA_AUTO_LEADER_REBALANCE_DELAY_MS
              value: {{ mul .Values.updates.readinessDelaySeconds 1000 | quote }}
            # For the preStop hook and `kubectl exec`.
            - name: TIDELOG_BOOTSTRAP_SERVERS
              value: $(POD_NAME).$(DOMAIN):{{ if .Values.tls.secretName }}9095{{ else }}9092{{ end }}
            {{- if .Values.tls.secretName }}
            - name: TIDELOG_COMMAND_CONFIG
              value: /etc/tidelog/tools/client.properties
            {{- end }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          ports:
            - {name: kafka, containerPort: 9092}
            - {name: controller, containerPort: 9093}
            {{- if .Values.external.domain }}
            - {name: external, containerPort: 9094}
            {{- end }}
            {{- if (.Values.registry).enabled }}
            - {name: registry, containerPort: 8081}
            {{- end }}
            - {name: admin, containerPort: 9644}
          {{- if $isCluster }}
          # An update can delete this pod while another is down, and ignores the disruption budget.
          lifecycle:
            preStop:
              exec:
                command:
                  - bash
                  - -c
                  - |
                    {{- .Files.Get "files/pre-stop.sh" | trim | nindent 20 }}
                  - pre-stop
                  - {{ int .Values.updates.canStopTimeoutSeconds | quote }}
          {{- end }}
          # A node is ready once it has caught up, so an update or a drain waits for that.
          readinessProbe:
            httpGet: {path: /readyz, port: admin}
            # Clients must resolve this pod's new address before the next pod stops. With Parallel,
            # older releases of Kubernetes ignore minReadySeconds.
            initialDelaySeconds: {{ $isCluster | ternary .Values.updates.readinessDelaySeconds 0 }}
            periodSeconds: 5
            timeoutSeconds: 3
          # This responds during a long recovery too, so no startup probe is needed.
          livenessProbe:
            httpGet: {path: /healthz, port: admin}
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 60
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext: {{ include "tidelog.containerSecurity" . }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/tidelog}
            {{- if (.Values.storage.wal).size }}
            - {name: wal, mountPath: /var/lib/tidelog-wal}
            {{- end }}
            {{- if .Values.mirrors.secretName }}
            - {name: mirrors, mountPath: /etc/tidelog/mirrors}
            {{- end }}
            {{- if .Values.tls.secretName }}
            - {name: tls, mountPath: /etc/tidelog/tls}
            - {name: tools, mountPath: /etc/tidelog/tools}
            {{- if .Values.users.secretName }}
            - {name: users, mountPath: /etc/tidelog/users}
            {{- end }}
            {{- end }}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      {{- if or .Values.tls.secretName .Values.mirrors.secretName .Values.extraVolumes }}
      volumes:
      {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
        {{- with .Values.mirrors.secretName }}
        - name: mirrors
          secret: {secretName: {{ quote . }}}
        {{- end }}
      {{- if .Values.tls.secretName }}
        - name: tls
          secret: {secretName: {{ quote .Values.tls.secretName }}}
        - name: tools
          configMap: {name: {{ $name }}-tools}
        {{- with .Values.users.secretName }}
        - name: users
          secret: {secretName: {{ quote . }}}
        {{- end }}
      {{- end }}
  volumeClaimTemplates:
    {{- range $volume, $storage := dict "data" .Values.storage "wal" .Values.storage.wal }}
    {{- if or (eq $volume "data") ($storage).size }}
    - metadata: {name: {{ $volume }}}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ $storage.size }}}
    {{- end }}
    {{- end }}
