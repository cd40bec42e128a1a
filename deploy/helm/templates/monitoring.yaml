{{- /* The files in files/ are symbolic links into config/. `helm package` copies their contents. */ -}}
{{- $monitoring := .Values.monitoring }}
{{- if $monitoring.podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {{- merge (include "holdfast.metadata" (list . "") | fromYaml) (dict "labels" $monitoring.labels) | toYaml | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "holdfast.selector" (list . "node") | nindent 6 }}
  podMetricsEndpoints:
    {{- range $path, $job := dict "/metrics" $monitoring.job "/metrics/etcd" $monitoring.etcdJob }}
    {{- if $job }}
    - port: console
      path: {{ $path }}
      {{- with $monitoring.tokenSecret }}
      authorization:
        credentials: {name: {{ quote . }}, key: token}
      {{- end }}
      {{- if ne $.Values.tls.source "none" }}
      scheme: https
      tlsConfig:
        serverName: {{ include "holdfast.serviceHost" $ }}
        ca:
          {{- if $.Values.tls.trustBundle }}
          configMap: {name: {{ quote $.Values.tls.trustBundle }}, key: ca.crt}
          {{- else }}
          secret: {name: {{ include "holdfast.nodeSecret" $ | quote }}, key: ca.crt}
          {{- end }}
      {{- end }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ quote $job }}}
        # Unlike its IP address, the name of a pod survives a restart.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
    {{- end }}
    {{- end }}
{{- end }}
{{- if $monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- merge (include "holdfast.metadata" (list . "") | fromYaml) (dict "labels" $monitoring.labels) | toYaml | nindent 2 }}
spec:
  {{- .Files.Get "files/alerts.yml" | replace "job=\"holdfast\"" (printf "job=%q" $monitoring.job) | nindent 2 }}
{{- end }}
{{- if $monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- merge (include "holdfast.metadata" (list . "-dashboard") | fromYaml) (dict "labels" (dict "grafana_dashboard" "1")) | toYaml | nindent 2 }}
data:
  holdfast.json: {{ .Files.Get "files/grafana.json" | toJson }}
{{- end }}
