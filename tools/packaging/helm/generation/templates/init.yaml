# Forms the cluster, and adds new nodes after an upgrade. It is no hook, because `helm --wait` runs hooks only once the pods are ready.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ .Release.Name }}-init-{{ .Release.Revision }}
spec:
  backoffLimit: 10
  template:
    spec:
      {{- include "generation.pod" . | nindent 6 }}
      restartPolicy: OnFailure
      containers:
        - name: init
          {{- include "generation.container" . | nindent 10 }}
          args: [cluster, init, --join-seeds, --wait, 10m]
          env:
            - {name: GENERATION_CONFIG, value: /etc/generation/config/client.toml}
          volumeMounts:
            - {name: config, mountPath: /etc/generation/config, readOnly: true}
            - {name: certs, mountPath: /etc/generation/certs, readOnly: true}
      volumes:
        - name: config
          configMap: {name: {{ .Release.Name }}}
        - name: certs
          secret: {secretName: {{ .Release.Name }}-admin, defaultMode: 288}
