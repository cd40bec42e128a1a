{{- /*
Has the new image validate the new settings before an upgrade changes a running cluster. Once a
rollout has begun, every pod that Kubernetes recreates gets the new template, even if it is invalid.
*/ -}}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "holdfast.fullname" .) }}
{{- $checksum := dig "spec" "template" "metadata" "annotations" "holdfast/checksum" "" $installed }}
{{- if and (dig "status" "readyReplicas" 0 $installed) (ne $checksum (include "holdfast.podChecksum" .)) }}
{{- $pod := include "holdfast.pod" . | fromYaml }}
{{- $node := first $pod.spec.containers }}
{{- /* The sidecar of a service mesh would keep the pod from finishing. */}}
{{- $labels := dict "app.kubernetes.io/component" "preflight" "sidecar.istio.io/inject" "false" }}
{{- $annotations := dict "linkerd.io/inject" "disabled" "helm.sh/hook" "pre-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $metadata := include "holdfast.metadata" (list . "-preflight") | fromYaml }}
apiVersion: v1
kind: Pod
metadata: {{- merge (dict "labels" $labels "annotations" $annotations) $metadata $pod.metadata | toYaml | nindent 2 }}
spec:
  {{- include "holdfast.podSettings" . | nindent 2 }}
  restartPolicy: Never
  # An image that cannot be pulled fails the upgrade after this time.
  activeDeadlineSeconds: 240
  containers:
    - name: preflight
      {{- include "holdfast.containerSettings" . | nindent 6 }}
      # --check-config would also need the certificates, which this upgrade may be about to create.
      args: {{ append $node.args "--print-config" | toJson }}
      env: {{- toYaml $node.env | nindent 8 }}
      resources:
        requests: {cpu: 10m, memory: 32Mi}
        # Some defaults depend on the memory limit.
        limits: {{- toYaml .Values.resources.limits | nindent 10 }}
      volumeMounts:
        - {name: settings, mountPath: /etc/holdfast/config, readOnly: true}
  volumes: [{{ first $pod.spec.volumes | toJson }}]
{{- end }}
