{{- if not .Values.asCache }}
{{- range $action := list "upgrade" "rollback" }}
{{- with $ }}
---
# Keeps a lower `nodes` from stopping a member. A rollback runs the hook of the revision that it returns to.
# Argo CD also runs an upgrade's before the first sync, so it uses no other object of the chart.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name | trunc 50 | trimSuffix "." }}-pre-{{ $action }}
  annotations:
    helm.sh/hook: pre-{{ $action }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  template:
    metadata:
      annotations: {{ .Values.podAnnotations | default dict | toJson }}
    spec:
      {{- if not .Values.serviceAccount.create }}
      serviceAccountName: {{ include "generation.serviceAccount" . | quote }}
      {{- end }}
      {{- include "generation.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: shrink
          {{- include "generation.container" . | nindent 10 }}
          command:
            - sh
            - -c
            - |
              cluster={{ .Values.cluster | default .Release.Name }} domain={{ include "generation.domain" . }} release={{ .Release.Name }}
              action={{ $action }} nodes={{ int .Values.nodes }} remaining='{{ include "generation.addresses" (list . 7400) }}'
              {{- .Files.Get "scripts/shrink.sh" | trim | nindent 14 }}
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{ .Values.job.resources | default dict | toJson }}
          volumeMounts:
            - {name: certs, mountPath: /etc/generation/certs, readOnly: true}
            - {name: admin, mountPath: /etc/generation/admin, readOnly: true}
      volumes:
        - name: certs
          secret: {secretName: {{ .Release.Name }}-certs, defaultMode: 288}
        - name: admin
          secret: {secretName: {{ .Release.Name }}-admin, defaultMode: 288}
{{- end }}
{{- end }}
{{- end }}
