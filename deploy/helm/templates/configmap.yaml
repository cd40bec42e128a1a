{{- $seeds := include "holdfast.peers" (list . .Values.replicas) | fromJsonArray -}}
apiVersion: v1
kind: ConfigMap
metadata: {{- include "holdfast.metadata" (list . "") | nindent 2 }}
data:
  holdfast.toml: |
    {{- include "holdfast.toml" (list . $seeds) | trim | nindent 4 }}
