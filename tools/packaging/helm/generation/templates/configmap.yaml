apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
data:
  node.toml: |
    {{- include "generation.config" . | trim | nindent 4 }}
  client.toml: |
    cluster = {{ .Values.cluster | default .Release.Name | quote }}
    seeds = {{ include "generation.addresses" (list . 7400) }}
    ca = "/etc/generation/certs/ca.pem"
    certificate = "/etc/generation/certs/admin.pem"
    key = "/etc/generation/certs/admin.key"
