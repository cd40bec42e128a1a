{{- /*
Stops a rollback that would lower `replicas`, as after a growth that timed out.

A rollback renders nothing, so no check runs, but it does run the hooks of its target. Each revision
therefore has an immutable ConfigMap for every smaller size, and a hook that creates the one for its
own size. The hook fails exactly if the cluster is larger, and Helm's error shows the name.

Under `helm template`, which has no rollbacks, `lookup` returns nothing instead of a list.
*/ -}}
{{- if lookup "v1" "Pod" .Release.Namespace "" }}
{{- $replicas := int .Values.replicas }}
{{- range without (untilStep 1 (add1 $replicas | int) 1) 2 }}
{{- $metadata := include "holdfast.metadata" (list $ (printf "-rollback-must-not-shrink-to-%d" .)) }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- $metadata | nindent 2 }}
{{- if eq . $replicas }}
  annotations:
    helm.sh/hook: pre-rollback
    # The default policy would delete the obstacle first.
    helm.sh/hook-delete-policy: hook-succeeded
data: {allowed: "true"}
---
# Deletes the obstacle that a failed growth has left. Helm does not prune a failed revision.
apiVersion: v1
kind: ConfigMap
metadata: {{- $metadata | nindent 2 }}
  annotations:
    helm.sh/hook: post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- else }}
immutable: true
data: {allowed: "false"}
{{- end }}
{{- end }}
{{- end }}
