{{/*
`helm upgrade --reuse-values` omits the defaults of newer values, so templates don't rely on those.
*/}}

{{/* The start of all names. */}}
{{- define "tidelog.name" -}}
{{- if include "tidelog.hasLegacyNames" . }}{{ .Release.Name }}{{ else }}{{ include "tidelog.fullname" . }}{{ end }}
{{- end }}

{{/* The longest name, NAME-bootstrap-external, must fit into 63 characters. */}}
{{- define "tidelog.fullname" -}}
{{- $chart := .Values.nameOverride | default .Chart.Name }}
{{- $name := contains $chart .Release.Name | ternary .Release.Name (print .Release.Name "-" $chart) }}
{{- .Values.fullnameOverride | default $name | lower | trunc 44 | trimSuffix "-" }}
{{- end }}

{{/* The labels that select the pods. Kubernetes doesn't let an upgrade change them. */}}
{{- define "tidelog.selector" -}}
{{- if include "tidelog.hasLegacyNames" . }}
  {{- dict "app.kubernetes.io/name" .Release.Name | toJson }}
{{- else }}
  {{- $chart := .Values.nameOverride | default .Chart.Name }}
  {{- dict "app.kubernetes.io/name" $chart "app.kubernetes.io/instance" .Release.Name | toJson }}
{{- end }}
{{- end }}

{{- define "tidelog.labels" -}}
{{- $labels := include "tidelog.selector" . | fromJson }}
{{- if not (include "tidelog.hasLegacyNames" .) }}
  {{- $_ := set $labels "app.kubernetes.io/managed-by" .Release.Service }}
  {{- $_ = set $labels "app.kubernetes.io/version" (include "tidelog.labelValue" .Chart.AppVersion) }}
  {{- $_ = set $labels "helm.sh/chart" (print .Chart.Name "-" .Chart.Version | include "tidelog.labelValue") }}
{{- end }}
{{- toJson $labels }}
{{- end }}

{{/* A label can't have the + of a version such as 1.2.3+abc, which Flux sets. */}}
{{- define "tidelog.labelValue" -}}
{{- replace "+" "_" . | trunc 63 | trimAll "-_." }}
{{- end }}

{{/*
Not empty if external.sourceRanges has no effect. A NetworkPolicy can't replace it, because a machine
that forwards a node port replaces the client's address.
*/}}
{{- define "tidelog.ignoredSourceRanges" -}}
{{- if and .Values.external.firstNodePort .Values.external.sourceRanges -}}
external.sourceRanges applies only to load balancers, so any address can reach the ports of external.firstNodePort. Restrict them in the machines' firewall, and remove external.sourceRanges.
{{- end }}
{{- end }}

{{/*
Not empty if chart 0.2.0 has made this installation. Its Service shows that, or else its volumes,
which have the labels of its selector. The result is stored, because each lookup is a request.
*/}}
{{- define "tidelog.hasLegacyNames" -}}
{{- if not (kindIs "bool" .Values.legacyNames) }}
  {{- $namespace := .Release.Namespace }}
  {{- $selector := dict "app.kubernetes.io/name" .Release.Name }}
  {{- $current := lookup "v1" "Service" $namespace (include "tidelog.fullname" . | printf "%s-bootstrap") }}
  {{- $isCurrent := eq (dig "spec" "selector" "app.kubernetes.io/instance" "" $current) .Release.Name }}
  {{- $service := lookup "v1" "Service" $namespace (print .Release.Name "-bootstrap") }}
  {{- $isOurs := eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $service) .Release.Name }}
  {{- $isLegacy := and $isOurs (deepEqual (dig "spec" "selector" "" $service) $selector) }}
  {{- if not (or $isCurrent $isLegacy) }}
    {{- $labels := lookup "v1" "PersistentVolumeClaim" $namespace (print "data-" .Release.Name "-0") | dig "metadata" "labels" dict }}
    {{- $isLegacy = deepEqual (pick $labels "app.kubernetes.io/name" "app.kubernetes.io/instance") $selector }}
  {{- end }}
  {{- $_ := set .Values "legacyNames" (and $isLegacy (not $isCurrent)) }}
{{- end }}
{{- if .Values.legacyNames }}yes{{ end }}
{{- end }}

{{/* Merges the second of two maps into the first, as JSON. An empty text removes a key. */}}
{{- define "tidelog.override" -}}
{{- $merged := first . }}
{{- range $key, $value := last . }}
  {{- $isRemoved := or (kindIs "invalid" $value) (eq (toString $value) "") }}
  {{- if $isRemoved }}{{ $_ := unset $merged $key }}{{ else }}{{ $_ := set $merged $key $value }}{{ end }}
{{- end }}
{{- toJson $merged }}
{{- end }}

{{- define "tidelog.podSecurity" -}}
{{- $security := dict "runAsNonRoot" true "runAsUser" 65532 "runAsGroup" 65532 "fsGroup" 65532 }}
{{- $_ := set $security "fsGroupChangePolicy" "OnRootMismatch" }}
{{- $_ = set $security "seccompProfile" (dict "type" "RuntimeDefault") }}
{{- include "tidelog.override" (list $security .Values.podSecurityContext) }}
{{- end }}

{{- define "tidelog.containerSecurity" -}}
{{- $security := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true }}
{{- $_ := set $security "capabilities" (dict "drop" (list "ALL")) }}
{{- include "tidelog.override" (list $security .Values.securityContext) }}
{{- end }}

{{- define "tidelog.image" -}}
{{ required "set image.repository to where you pushed the image" .Values.image.repository }}:{{ include "tidelog.text" (.Values.image.tag | default .Chart.AppVersion) }}
{{- end }}

{{/* The labels of the pods that run `tidelog mirror copy-back`. No Service selects them. */}}
{{- define "tidelog.copyBackSelector" -}}
{{- dict "app.kubernetes.io/name" (print (include "tidelog.name" .) "-copy-back") "app.kubernetes.io/instance" .Release.Name | toJson }}
{{- end }}

{{/* Prints a value as text. Only JSON prints a large number without an exponent. */}}
{{- define "tidelog.text" -}}
{{- kindIs "string" . | ternary . (toJson .) }}
{{- end }}

{{/* The settings that follow from the values, as YAML. An empty host listens on IPv4 and IPv6. */}}
{{- define "tidelog.settings" -}}
{{- $name := include "tidelog.name" . }}
{{- $tls := .Values.tls.secretName }}
{{- $users := .Values.users.secretName }}
{{- $external := .Values.external.domain }}
{{- if and $users (not $tls) }}
  {{- fail "users.secretName needs tls.secretName, which authenticates the nodes to each other" }}
{{- end }}
{{- if and $external (not $users) }}
  {{- fail "external.domain needs users.secretName, or anyone outside could do anything" }}
{{- end }}
{{- if and .Values.external.firstNodePort (not $external) }}
  {{- fail "external.firstNodePort needs external.domain, whose names clients connect to" }}
{{- end }}
{{- with include "tidelog.ignoredSourceRanges" . }}
  {{- /* `helm template` calls everything an installation, but its lookups return nothing. */}}
  {{- if and $.Release.IsInstall (lookup "v1" "Service" $.Release.Namespace "") }}{{ fail . }}{{ end }}
{{- end }}
{{- $protocol := "PLAINTEXT" }}
{{- if $users }}{{ $protocol = "SASL_SSL" }}{{ else if $tls }}{{ $protocol = "SSL" }}{{ end }}
{{- if gt (int .Values.replicas) 1 }}
cluster.seeds: {{ $name }}-0.$(DOMAIN):9093,{{ $name }}-1.$(DOMAIN):9093,{{ $name }}-2.$(DOMAIN):9093
{{- end }}
{{- if (.Values.storage.wal).size }}
wal.dir: /var/lib/tidelog-wal/wal
{{- end }}
{{- if .Values.remoteStorage.serviceAccountName }}
{{- $scheme := get .Values.settings "remote.storage.url" | toString | trim | trunc 3 }}
remote.storage.{{ get (dict "az:" "azure" "gs:" "gcs") $scheme | default "s3" }}.instance.credentials: "true"
{{- end }}
listeners: {{ $protocol }}://:9092
  {{- if gt (int .Values.replicas) 1 }},CONTROLLER://:9093{{ end }}
  {{- if $external }},EXTERNAL://:9094{{ end }}
  {{- if $tls }},TOOLS://:9095{{ end }}
advertised.listeners: {{ $protocol }}://$(POD_NAME).$(DOMAIN):9092
  {{- if and $external (not .Values.external.firstNodePort) }},EXTERNAL://$(POD_NAME).{{ $external }}:9094{{ end }}
  {{- if $tls }},TOOLS://$(POD_NAME).$(DOMAIN):9095{{ end }}
admin.listener: "{{ if $tls }}https://{{ end }}:9644"
{{- if (.Values.registry).enabled }}
registry.listener: "{{ if $tls }}https://{{ end }}:8081"
{{- if $tls }}
listener.name.registry.ssl.client.auth: requested
{{- end }}
{{- end }}
{{- if $tls }}
{{- $node := print "User:" .Values.tls.subject }}
listener.security.protocol.map: CONTROLLER:SSL,TOOLS:SSL{{ if $external }},EXTERNAL:SASL_SSL{{ end }}
listener.name.tools.ssl.client.auth: required
ssl.certificate.location: /etc/tidelog/tls/tls.crt
ssl.key.location: /etc/tidelog/tls/tls.key
ssl.truststore.location: /etc/tidelog/tls/ca.crt
cluster.node.principals: {{ quote $node }}
{{- if $users }}
{{- $superUsers := list $node }}
{{- range .Values.users.superUsers }}{{ $superUsers = append $superUsers (print "User:" .) }}{{ end }}
super.users: {{ join ";" $superUsers | quote }}
authorizer.class.name: org.apache.kafka.metadata.authorizer.StandardAuthorizer
config.providers: dir
config.providers.dir.class: org.apache.kafka.common.config.provider.DirectoryConfigProvider
sasl.scram.initial.users: >-
  {{- range $user := .Values.users.names }}
  {{- range list 256 512 }}
  SCRAM-SHA-{{ . }}=[name={{ $user }},password="${dir:/etc/tidelog/users:{{ $user }}}"]
  {{- end }}
  {{- end }}
{{- end }}
{{- end }}
{{- end }}
