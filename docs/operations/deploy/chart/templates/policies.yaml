{{- $name := include "tidelog.name" . -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{ include "tidelog.labels" . }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ include "tidelog.selector" . }}
---
# Without TLS, any pod that reaches the controller port can act as a node.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: {{ include "tidelog.labels" . }}
spec:
  podSelector:
    matchLabels: {{ include "tidelog.selector" . }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 9092}, {{ if .Values.external.domain }}{port: 9094}, {{ end }}{{ if (.Values.registry).enabled }}{port: 8081}, {{ end }}{port: 9644}]
    - ports: [{port: 9093}{{ if .Values.tls.secretName }}, {port: 9095}{{ end }}]
      from:
        - podSelector:
            matchLabels: {{ include "tidelog.selector" . }}
    {{- if and .Values.tls.secretName (.Values.mirrors.copyBack).names }}
    - ports: [{port: 9095}]
      from:
        - podSelector:
            matchLabels: {{ include "tidelog.copyBackSelector" . }}
    {{- end }}
