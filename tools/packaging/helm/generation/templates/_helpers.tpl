{{- define "generation.selector" -}}
app.kubernetes.io/name: generation
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/component: node
{{- end }}

{{/* What follows a pod's name in its host name. */}}
{{- define "generation.domain" -}}
{{ .Release.Name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* All nodes with a port, as a TOML list. Takes a list of the context and the port. */}}
{{- define "generation.addresses" -}}
{{- $root := index . 0 }}{{ $port := index . 1 }}{{ $all := list }}
{{- range until (int $root.Values.nodes) }}
{{- $all = append $all (printf "%s-%d.%s:%d" $root.Release.Name (add1 .) (include "generation.domain" $root) $port) }}
{{- end }}
{{- toJson $all }}
{{- end }}

{{/* Sets the values that `asRedis` implies. Each template that reads `redis` includes it first. */}}
{{- define "generation.imply" -}}
{{- if .Values.asRedis }}{{ $_ := set .Values "redis" (merge (dict "enabled" true) .Values.redis) }}{{ end }}
{{- end }}

{{- define "generation.config" -}}
{{- include "generation.imply" . }}
{{- $any := ternary "[::]" "0.0.0.0" .Values.ipv6 }}
{{- $own := dict
  "listen" (printf "%s:7400" $any) "data_dir" "/var/lib/generation" "cores" (int .Values.cores) "pin" false
  "tls.ca" "/etc/generation/certs/ca.pem" "gossip.key_file" "/etc/generation/certs/gossip.keys"
  "gossip.seeds" (list (printf "%s:17400" (include "generation.domain" .)))
  "http.listen" (printf "%s:7400" $any) "http.metrics_listen" (printf "%s:9400" $any) "http.metrics_tls" false }}
{{- if .Values.evict }}
{{- if or .Values.asCache .Values.asRedis }}{{ fail "evict excludes asCache and asRedis" }}{{ end }}
{{- $_ := set $own "memory.policy" "lru" }}
{{- end }}
{{- if .Values.asCache }}
{{- if .Values.asRedis }}{{ fail "asCache and asRedis exclude each other" }}{{ end }}
{{- $_ := set $own "durability" "cache" }}{{ $_ := set $own "memory.policy" "s3-fifo" }}
{{- else if .Values.storage.ephemeral }}{{ fail "storage.ephemeral needs asCache" }}
{{- end }}
{{- if .Values.redis.enabled }}{{ $_ := set $own "redis.listen" (printf "%s:6379" $any) }}{{ end }}
{{- if .Values.redis.cluster }}
{{- if not .Values.redis.enabled }}{{ fail "redis.cluster needs redis.enabled" }}{{ end }}
{{- $_ := set $own "redis.cluster_listen" (printf "%s:7000" $any) }}
{{- end }}
{{- if .Values.redis.sentinel }}
{{- if not .Values.redis.enabled }}{{ fail "redis.sentinel needs redis.enabled" }}{{ end }}
{{- $_ := set $own "redis.sentinel_listen" (printf "%s:26379" $any) }}
{{- end }}
{{- if .Values.redis.role }}
{{- if not .Values.redis.enabled }}{{ fail "redis.role needs redis.enabled" }}{{ end }}
{{- $_ := set $own "redis.role_listen" (printf "%s:16379" $any) }}
{{- end }}
{{- range $key, $value := .Values.config }}{{ $_ := set $own $key $value }}{{ end }}
{{- range $key, $value := $own }}
{{ $key }} = {{ toJson $value }}
{{- end }}
{{- end }}

{{/*
The seconds that a stop allows for a cache's `limits.evacuation`: at least its default. `dateModify` reads a time in hours, minutes and
seconds once their names are cut to one letter, and takes anything else for zero.
*/}}
{{- define "generation.evacuationSeconds" -}}
{{- if .Values.asCache }}
{{- $text := get (.Values.config | default dict) "limits.evacuation" | toString | nospace }}
{{- $start := toDate "2006" "2000" }}
{{- sub (dateModify (regexReplaceAll "(h)(?:ou)?rs?|(m)in[a-z]*|(s)ec[a-z]*" $text "${1}${2}${3}") $start | unixEpoch) (unixEpoch $start) | max 60 }}
{{- else }}0{{ end }}
{{- end }}

{{- define "generation.clientConfig" -}}
cluster = {{ .Values.cluster | default .Release.Name | quote }}
seeds = {{ include "generation.addresses" (list . 7400) }}
ca = "/etc/generation/certs/ca.pem"
certificate = "/etc/generation/certs/admin.pem"
key = "/etc/generation/certs/admin.key"
{{- end }}

{{- define "generation.serviceAccount" -}}
{{ .Values.serviceAccount.name | default (.Values.serviceAccount.create | ternary .Release.Name "default") }}
{{- end }}

{{/* Refuses an upgrade that cannot work, before a pod stops. `helm upgrade --reuse-values` takes no default from this chart. */}}
{{- define "generation.check" -}}
{{- if and .Values.maxFormat (lt (int .Values.maxFormat) 11) }}
{{- fail "a cluster below format 11 cannot be upgraded one pod at a time: see \"Upgrade from a release before 0.8.0\" in docs/deployment.md" }}
{{- end }}
{{- range list "job" "redis" "seccompProfile" "serviceAccount" "stopWaitSeconds" }}
{{- if not (hasKey $.Values .) }}{{ fail (printf "the value %s is missing: upgrade with --reset-then-reuse-values" .) }}{{ end }}
{{- end }}
{{- end }}

{{/*
The size of a node's volume. Kubernetes refuses to change it in a StatefulSet. Without a connection, `lookup` returns an empty map and
not an empty list, and the size is fixed, so that it does not change with `memory`.
*/}}
{{- define "generation.storageSize" -}}
{{- $size := .Values.storage.size }}
{{- if and .Values.asCache (not $size) }}{{ $size = "1Gi" }}{{ end }}
{{- if not $size }}
{{- $size = "10Gi" }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace "" }}
{{- $number := regexFind "^[0-9.]+" $.Values.memory }}
{{- $size = printf "%.0f%s" (mulf $number 4 | ceil) (trimPrefix $number $.Values.memory) }}
{{- range .items }}
{{- if eq .metadata.name $.Release.Name }}{{ $size = (first .spec.volumeClaimTemplates).spec.resources.requests.storage }}{{ end }}
{{- end }}
{{- end }}
{{- end }}
{{- $size }}
{{- end }}

{{- define "generation.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ . | quote }}
{{- end }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    {{- $profile := .Values.seccompProfile.localhostProfile }}
    {{- $type := .Values.seccompProfile.type | default (empty $profile | ternary "RuntimeDefault" "Localhost") }}
    type: {{ $type }}
    {{- if eq $type "Localhost" }}
    localhostProfile: {{ $profile | default "generation.json" | quote }}
    {{- end }}
{{- end }}

{{- define "generation.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}
