{{- if eq .Values.tls.source "certManager" }}
{{- $settings := .Values.tls.certManager }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{- include "holdfast.metadata" (list . "-node") | nindent 2 }}
spec:
  secretName: {{ include "holdfast.nodeSecret" . }}
  secretTemplate:
    labels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: {{ quote $.Release.Name }}
  commonName: node
  uris: ["holdfast://node"]
  dnsNames: {{ include "holdfast.certificateNames" . }}
  ipAddresses: ["127.0.0.1", "::1"]
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  duration: {{ $settings.duration }}
  issuerRef: {{- toYaml $settings.issuerRef | nindent 4 }}
{{- range append .Values.tls.clients "root" | uniq }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{- include "holdfast.metadata" (list $ (printf "-client-%s" .)) | nindent 2 }}
spec:
  secretName: {{ include "holdfast.fullname" $ }}-client-{{ . }}
  secretTemplate:
    labels:
      app.kubernetes.io/name: holdfast
      app.kubernetes.io/instance: {{ quote $.Release.Name }}
  commonName: {{ quote . }}
  usages: [digital signature, client auth]
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  duration: {{ $settings.duration }}
  issuerRef: {{- toYaml $settings.issuerRef | nindent 4 }}
{{- end }}
{{- end }}
