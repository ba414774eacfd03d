{{/*
A job cannot be changed, so a different one needs a different name. The revision runs it at every `helm upgrade`, and the digest does
where the revision is always 1, as with Argo CD. The name has at most 63 characters.
*/}}
{{- define "generation.jobName" -}}
{{- $suffix := printf "-init-%d-%s" (int .Release.Revision) (include "generation.job" . | sha256sum | trunc 8) }}
{{- .Release.Name | trunc (int (sub 63 (len $suffix))) | trimSuffix "." }}{{ $suffix }}
{{- end }}

{{/* The job's specification. The checksum makes it depend on the list of nodes. */}}
{{- define "generation.job" -}}
backoffLimit: 10
template:
  metadata:
    {{- $own := dict "checksum/config" (include "generation.clientConfig" . | sha256sum) }}
    annotations: {{ merge $own (.Values.podAnnotations | default dict) | toJson }}
  spec:
    serviceAccountName: {{ include "generation.serviceAccount" . | quote }}
    {{- include "generation.pod" . | nindent 4 }}
    restartPolicy: OnFailure
    containers:
      - name: init
        {{- include "generation.container" . | nindent 8 }}
        args: [cluster, init, --join-seeds, --wait, 10m{{ if .Values.asRedis }}, --as-redis{{ end }}{{ with .Values.replicationFactor }}, --replication-factor={{ int . }}{{ end }}]
        env:
          - {name: GENERATION_CONFIG, value: /etc/generation/config/client.toml}
        resources: {{ .Values.job.resources | default dict | toJson }}
        volumeMounts:
          - {name: config, mountPath: /etc/generation/config, readOnly: true}
          - {name: certs, mountPath: /etc/generation/certs, readOnly: true}
    volumes:
      - name: config
        configMap: {name: {{ .Release.Name }}}
      - name: certs
        secret: {secretName: {{ .Release.Name }}-admin, defaultMode: 288}
{{- end }}
