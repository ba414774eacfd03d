# Forms the cluster, and adds new nodes after an upgrade. It is no hook, because `helm --wait` runs hooks only once the pods are ready.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "generation.jobName" . }}
spec:
  {{- include "generation.job" . | nindent 2 }}
