{{- $name := include "tidelog.name" . -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{ include "tidelog.labels" . }}
spec:
  clusterIP: None
  # A node is ready only after it has found the others, so their names must resolve before that.
  publishNotReadyAddresses: true
  selector: {{ include "tidelog.selector" . }}
  ports:
    - {name: kafka, port: 9092}
    - {name: admin, port: 9644}
---
# Clients bootstrap here, because this Service has only ready pods.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-bootstrap
  labels: {{ include "tidelog.labels" . }}
spec:
  selector: {{ include "tidelog.selector" . }}
  ports:
    - {name: kafka, port: 9092}
    {{- if (.Values.registry).enabled }}
    - {name: registry, port: 8081}
    {{- end }}
{{- if .Values.external.domain }}
{{- range append (until (int .Values.replicas) | toStrings) "bootstrap" }}
{{- $pod := print $name "-" . }}
{{- $annotations := dict "external-dns.alpha.kubernetes.io/hostname" (print $pod "." $.Values.external.domain) }}
{{- with include "tidelog.ignoredSourceRanges" $ }}{{ $_ := set $annotations "tidelog/warning" . }}{{ end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $pod }}-external
  labels: {{ include "tidelog.labels" $ }}
  annotations: {{ merge $annotations $.Values.external.annotations | toJson }}
spec:
  {{- if $.Values.external.firstNodePort }}
  type: NodePort
  {{- else }}
  type: LoadBalancer
  loadBalancerSourceRanges: {{ toJson $.Values.external.sourceRanges }}
  {{- end }}
  {{- if eq . "bootstrap" }}
  selector: {{ include "tidelog.selector" $ }}
  {{- else }}
  # A node leads partitions before its pod is ready, and while it waits to stop.
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: {{ $pod }}}
  {{- end }}
  ports:
    - name: external
      port: 9094
      {{- if $.Values.external.firstNodePort }}
      nodePort: {{ add $.Values.external.firstNodePort (eq . "bootstrap" | ternary 0 (add1 (atoi .))) }}
      {{- end }}
{{- end }}
{{- end }}
