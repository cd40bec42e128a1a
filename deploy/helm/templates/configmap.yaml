# The seeds are not in the pod template, so that adding nodes does not restart the others.
apiVersion: v1
kind: ConfigMap
metadata: {{- include "holdfast.metadata" (list . "-seeds") | nindent 2 }}
data:
  seeds: {{ include "holdfast.addresses" (list . .Values.replicas 7411) | quote }}
