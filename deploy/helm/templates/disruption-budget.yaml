apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "holdfast.metadata" (list . "") | nindent 2 }}
spec:
  # A range has three replicas, however many nodes there are.
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "holdfast.selector" (list . "node") | nindent 6 }}
