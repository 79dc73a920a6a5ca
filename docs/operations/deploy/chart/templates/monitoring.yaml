{{- $name := include "tidelog.name" . -}}
{{- if .Values.monitoring.enabled }}
{{- $isOpen := eq (get .Values.settings "admin.metrics.anonymous" | toString) "true" }}
{{- if and .Values.users.secretName (not .Values.monitoring.loginSecretName) (not $isOpen) }}
  {{- fail "with users, monitoring needs monitoring.loginSecretName, or the setting admin.metrics.anonymous" }}
{{- end -}}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  labels: {{ toJson .Values.monitoring.labels }}
spec:
  selector:
    matchLabels: {{ include "tidelog.selector" . }}
  podMetricsEndpoints:
    - port: admin
      interval: 15s
      relabelings:
        - {targetLabel: job, replacement: {{ quote .Values.monitoring.job }}}
        # Unlike its address, a pod's name survives a restart.
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
        {{- if .Values.monitoring.kafkaMetrics }}
        # Strimzi's dashboards and alerts select by these labels.
        - {targetLabel: kubernetes_pod_name, sourceLabels: [__meta_kubernetes_pod_name]}
        - {targetLabel: strimzi_io_cluster, replacement: {{ quote $name }}}
        - {targetLabel: strimzi_io_name, replacement: {{ printf "%s-kafka" $name | quote }}}
        {{- end }}
      {{- with .Values.tls.secretName }}
      scheme: https
      tlsConfig:
        serverName: {{ $name }}-bootstrap
        ca:
          secret: {name: {{ quote . }}, key: ca.crt}
      {{- end }}
      {{- with .Values.monitoring.loginSecretName }}
      basicAuth:
        username: {name: {{ quote . }}, key: username}
        password: {name: {{ quote . }}, key: password}
      {{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{ toJson .Values.monitoring.labels }}
spec:
  {{- $job := printf "job=%q" .Values.monitoring.job }}
  {{- .Files.Get "files/alerts.yml" | replace `job="tidelog"` $job | nindent 2 }}
{{- if .Values.monitoring.kafkaMetrics }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}-kafka-metrics
  labels: {{ toJson .Values.monitoring.labels }}
spec:
  {{- .Files.Get "files/kafka-metrics.yml" | replace `job="tidelog"` $job | nindent 2 }}
{{- end }}
{{- end }}
