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

{{- define "generation.config" -}}
{{- $any := ternary "[::]" "0.0.0.0" .Values.ipv6 }}
{{- $own := dict
  "listen" (printf "%s:7400" $any) "data_dir" "/var/lib/generation" "cores" (int .Values.cores) "pin" false
  "tls.ca" "/etc/generation/certs/ca.pem" "gossip.key_file" "/etc/generation/certs/gossip.keys"
  "gossip.seeds" (list (printf "%s:17400" (include "generation.domain" .)))
  "http.listen" (printf "%s:7400" $any) "http.metrics_listen" (printf "%s:9400" $any) "http.metrics_tls" false }}
{{- range $key, $value := .Values.config }}{{ $_ := set $own $key $value }}{{ end }}
{{- range $key, $value := $own }}
{{ $key }} = {{ toJson $value }}
{{- end }}
{{- end }}

{{- define "generation.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: {{ .Values.seccompProfile.type }}
    {{- if eq .Values.seccompProfile.type "Localhost" }}
    localhostProfile: {{ .Values.seccompProfile.localhostProfile | quote }}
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
