{{- include "generation.imply" . -}}
# Gives each pod its host name. Nodes must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "generation.selector" . | nindent 4 }}
  ports:
    - {name: quic, port: 7400, protocol: UDP}
    - {name: gossip, port: 17400, protocol: UDP}
    - {name: metrics, port: 9400}
    {{- if .Values.redis.enabled }}
    - {name: redis, port: 6379}
    {{- end }}
    {{- if .Values.redis.cluster }}
    - {name: redis-cluster, port: 7000}
    {{- end }}
    {{- if .Values.redis.sentinel }}
    - {name: sentinel, port: 26379}
    {{- end }}
    {{- if .Values.redis.role }}
    - {name: redis-role, port: 16379}
    {{- end }}
---
# The HTTP API and the console, on any node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-http
spec:
  selector:
    {{- include "generation.selector" . | nindent 4 }}
  ports:
    - {name: https, port: 7400}
{{- if .Values.redis.enabled }}
---
# Redis, on any node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-redis
spec:
  selector:
    {{- include "generation.selector" . | nindent 4 }}
  ports:
    - {name: redis, port: 6379}
    {{- if .Values.redis.cluster }}
    - {name: redis-cluster, port: 7000}
    {{- end }}
    {{- if .Values.redis.sentinel }}
    - {name: sentinel, port: 26379}
    {{- end }}
{{- end }}
