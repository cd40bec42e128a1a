apiVersion: v1
kind: Service
metadata: {{- include "holdfast.metadata" (list . "-nodes") | nindent 2 }}
spec:
  clusterIP: None
  # A node becomes ready only after it has reached the others.
  publishNotReadyAddresses: true
  selector: {{- include "holdfast.selector" (list . "node") | nindent 4 }}
  ports:
    - {name: client, port: 7401, targetPort: client}
    - {name: peer, port: 7411, targetPort: peer}
    - {name: console, port: 7421, targetPort: console}
---
apiVersion: v1
kind: Service
metadata: {{- include "holdfast.metadata" (list . "") | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "holdfast.selector" (list . "node") | nindent 4 }}
  ports:
    - {name: client, port: 7401, targetPort: client}
    {{- if dig "http" true .Values.service }}
    - {name: console, port: 7421, targetPort: console}
    {{- end }}
