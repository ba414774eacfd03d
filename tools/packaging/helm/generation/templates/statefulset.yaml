{{- include "generation.check" . -}}
{{- include "generation.imply" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
spec:
  serviceName: {{ .Release.Name }}
  replicas: {{ int .Values.nodes }}
  ordinals: {start: 1}
  # No node is ready without a majority, so they must start together.
  podManagementPolicy: Parallel
  minReadySeconds: 5
  selector:
    matchLabels:
      {{- include "generation.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "generation.selector" . | nindent 8 }}
      {{- $own := dict "checksum/config" (include "generation.config" . | sha256sum) }}
      {{- $defaults := dict "prometheus.io/scrape" "true" "prometheus.io/port" "9400" }}
      annotations: {{ merge $own (.Values.podAnnotations | default dict) $defaults | toJson }}
    spec:
      serviceAccountName: {{ include "generation.serviceAccount" . | quote }}
      {{- include "generation.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: {{ add (int .Values.stopWaitSeconds) (include "generation.evacuationSeconds" .) 60 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: {{ .Values.zones.whenUnsatisfiable }}
          labelSelector:
            matchLabels:
              {{- include "generation.selector" . | nindent 14 }}
      {{- if not .Values.shareMachines }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  {{- include "generation.selector" . | nindent 18 }}
      {{- end }}
      containers:
        - name: generation
          {{- include "generation.container" . | nindent 10 }}
          args: [serve, --config, /etc/generation/config/node.toml]
          env:
            # The pod's ordinal. Its certificate has a higher id if the cluster has shrunk and grown again.
            - name: NODE_ID
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
            - name: GENERATION_CLUSTER_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - name: GENERATION_CLUSTER_ID
              valueFrom: {secretKeyRef: {name: {{ .Release.Name }}-nodes, key: cluster-id}}
            - name: GENERATION_ADVERTISE
              value: {{ .Release.Name }}-$(NODE_ID).{{ include "generation.domain" . }}:7400
            - name: GENERATION_TLS_CERTIFICATE
              value: /etc/generation/certs/node-$(NODE_ID).pem
            - name: GENERATION_TLS_KEY
              value: /etc/generation/node.key
            {{- $config := .Values.config | default dict }}
            {{- if not (or (hasKey $config "memory.limit") (hasKey $config "memory.budget")) }}
            - name: GENERATION_MEMORY_LIMIT
              value: {{ .Values.memory | quote }}
            {{- end }}
            {{- if not (hasKey $config "limits.stop_delay") }}
            # Each machine's kube-proxy takes a moment to drop a deleted pod from the Services.
            - name: GENERATION_LIMITS_STOP_DELAY
              value: 5s
            {{- end }}
            {{- if not (hasKey $config "access.await_policy") }}
            - name: GENERATION_ACCESS_AWAIT_POLICY
              {{- if .Values.asRedis }}
              value: "true"
              {{- else }}
              valueFrom: {secretKeyRef: {name: {{ .Release.Name }}-nodes, key: await-policy}}
              {{- end }}
            {{- end }}
            {{- with .Values.maxFormat }}
            - name: GENERATION_CLUSTER_MAX_FORMAT
              value: {{ int . | quote }}
            {{- end }}
            {{- with .Values.env }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: https, containerPort: 7400}
            - {name: quic, containerPort: 7400, protocol: UDP}
            - {name: gossip, containerPort: 17400, protocol: UDP}
            - {name: metrics, containerPort: 9400}
            {{- if .Values.redis.enabled }}
            - {name: redis, containerPort: 6379}
            {{- end }}
            {{- if .Values.redis.cluster }}
            - {name: redis-cluster, containerPort: 7000}
            {{- end }}
            {{- if .Values.redis.sentinel }}
            - {name: sentinel, containerPort: 26379}
            {{- end }}
            {{- if .Values.redis.role }}
            - {name: redis-role, containerPort: 16379}
            {{- end }}
          lifecycle:
            preStop:
              exec:
                command:
                  - sh
                  - -c
                  - |
                    cluster={{ .Values.cluster | default .Release.Name }} domain={{ include "generation.domain" . }}
                    wait_s={{ int .Values.stopWaitSeconds }} reserve={{ add (include "generation.evacuationSeconds" .) 120 | min 86400 }}s
                    {{- .Files.Get "scripts/stop.sh" | trim | nindent 20 }}
          # A start loads all data, and /livez passes for as long as that makes progress.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 1
            failureThreshold: 1800
            terminationGracePeriodSeconds: 30
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 6
            # A node that hangs is of no use to a majority.
            terminationGracePeriodSeconds: 30
          # Not /readyz/strict: a fault that all pods share would leave the Service without an endpoint.
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
          resources:
            requests: {cpu: {{ .Values.cpu | default (int .Values.cores) | quote }}, memory: {{ .Values.memory | quote }}}
            limits: {memory: {{ .Values.memory | quote }}}
          volumeMounts:
            - {name: config, mountPath: /etc/generation/config, readOnly: true}
            - {name: certs, mountPath: /etc/generation/certs, readOnly: true}
            - {name: keys, mountPath: /etc/generation/node.key, subPathExpr: node-$(NODE_ID).key, readOnly: true}
            - {name: data, mountPath: /var/lib/generation}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: {{ .Release.Name }}}
        - name: certs
          # Mode 0440.
          secret: {secretName: {{ .Release.Name }}-certs, defaultMode: 288}
        - name: keys
          secret: {secretName: {{ .Release.Name }}-nodes, defaultMode: 288}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  {{- if .Values.storage.ephemeral }}
        - name: data
          emptyDir: {}
  {{- else }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests: {storage: {{ include "generation.storageSize" . | quote }}}
  {{- end }}
