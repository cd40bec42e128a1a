{{- include "holdfast.checks" . -}}
{{- include "holdfast.upgradeChecks" . -}}
{{- $pod := include "holdfast.pod" . | fromYaml -}}
{{- $_ := set $pod.metadata.annotations "holdfast/checksum" (include "holdfast.podChecksum" .) -}}
{{- /* The last shrinkTo stays recorded: after a failed upgrade, Helm reuses older values. */ -}}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "holdfast.fullname" .) -}}
{{- $shrinkTo := int .Values.shrinkTo | default (dig "metadata" "annotations" "holdfast/shrink-to" 0 $installed) -}}
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "holdfast.metadata" (list . "") | nindent 2 }}
  # The next upgrade compares its values with these.
  annotations:
    holdfast/shrink-to: {{ quote $shrinkTo }}
    holdfast/tls-source: {{ .Values.tls.source }}
spec:
  replicas: {{ int .Values.replicas }}
  serviceName: {{ include "holdfast.fullname" . }}-nodes
  # The first pod cannot become ready without the others.
  podManagementPolicy: Parallel
  minReadySeconds: 5
  updateStrategy:
    {{- if eq (toString .Values.updateStrategy) "OnDelete" }}
    type: OnDelete
    rollingUpdate: null
    {{- else }}
    type: RollingUpdate
    # maxUnavailable is 1 with the feature gate MaxUnavailableStatefulSet, and is dropped without it.
    # The partition is explicit, because server-side apply could not remove a default for OnDelete.
    rollingUpdate: {partition: 0}
    {{- end }}
  selector:
    matchLabels: {{- include "holdfast.selector" (list . "node") | nindent 6 }}
  template: {{- toYaml $pod | nindent 4 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
