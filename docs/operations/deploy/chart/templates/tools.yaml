{{- $name := include "tidelog.name" . -}}
{{- if .Values.tls.secretName -}}
# Commands in a pod log in with the node's certificate, so a changed password can't break the hook.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-tools
  labels: {{ include "tidelog.labels" . }}
data:
  client.properties: |
    security.protocol=SSL
    ssl.ca.location=/etc/tidelog/tls/ca.crt
    ssl.certificate.location=/etc/tidelog/tls/tls.crt
    ssl.key.location=/etc/tidelog/tls/tls.key
{{- end }}
