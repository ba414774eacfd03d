apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
spec:
  maxUnavailable: 1
  # A pod that never becomes ready must not block the drain of its machine. Its stop hook still protects the majority.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "generation.selector" . | nindent 6 }}
