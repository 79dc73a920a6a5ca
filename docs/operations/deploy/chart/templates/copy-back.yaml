{{- $name := include "tidelog.name" . }}
{{- $copyBack := .Values.mirrors.copyBack | default dict }}
{{- $tls := .Values.tls.secretName }}
{{- $servers := list }}
{{- range until (min .Values.replicas 3 | int) }}
  {{- $host := printf "%s-%d.%s.%s.svc.%s" $name . $name $.Release.Namespace $.Values.clusterDomain }}
  {{- $servers = append $servers (print $host ":" (empty $tls | ternary 9092 9095)) }}
{{- end }}
{{- range $mirror := $copyBack.names }}
{{- $secret := $copyBack.secretName | default $.Values.mirrors.secretName }}
{{- $selector := include "tidelog.copyBackSelector" $ | fromJson }}
{{- $_ := set $selector "tidelog/mirror" (include "tidelog.labelValue" $mirror) }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ print $name "-copy-back-" $mirror | lower | replace "_" "-" | trimAll "-" }}
  labels: {{ include "tidelog.labels" $ }}
spec:
  replicas: 1
  selector:
    matchLabels: {{ toJson $selector }}
  template:
    metadata:
      labels: {{ toJson $selector }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext: {{ include "tidelog.podSecurity" $ }}
      {{- with $.Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ quote . }}
        {{- end }}
      {{- end }}
      {{- with $.Values.nodeSelector }}
      nodeSelector: {{ toJson . }}
      {{- end }}
      {{- with $.Values.tolerations }}
      tolerations: {{ toJson . }}
      {{- end }}
      containers:
        - name: copy-back
          image: {{ include "tidelog.image" $ }}
          command: [tidelog, mirror, copy-back, --yes, --, {{ quote $mirror }}]
          env:
            - name: TIDELOG_BOOTSTRAP_SERVERS
              value: {{ join "," $servers | quote }}
            {{- if $tls }}
            - name: TIDELOG_COMMAND_CONFIG
              value: /etc/tidelog/tools/client.properties
            {{- end }}
          resources: {{ $copyBack.resources | default dict | toJson }}
          securityContext: {{ include "tidelog.containerSecurity" $ }}
          volumeMounts:
            - {name: mirrors, mountPath: /etc/tidelog/mirrors}
            {{- if $tls }}
            - {name: tls, mountPath: /etc/tidelog/tls}
            - {name: tools, mountPath: /etc/tidelog/tools}
            {{- end }}
      volumes:
        - name: mirrors
          secret: {secretName: {{ required "mirrors.copyBack.names needs mirrors.secretName or mirrors.copyBack.secretName" $secret | quote }}}
        {{- if $tls }}
        - name: tls
          secret: {secretName: {{ quote $tls }}}
        - name: tools
          configMap: {name: {{ $name }}-tools}
        {{- end }}
{{- end }}
