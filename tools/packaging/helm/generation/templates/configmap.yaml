apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}
data:
  node.toml: |
    {{- include "generation.config" . | trim | nindent 4 }}
  client.toml: |
    {{- include "generation.clientConfig" . | nindent 4 }}
