{{/* The configuration file of the nodes. */}}

{{/* The peer addresses of the first pods, as a JSON list. Takes a list of the root context and their number. */}}
{{- define "holdfast.peers" -}}
{{- $root := first . -}}
{{- $peers := list -}}
{{- range until (int (last .)) -}}
{{- $peers = append $peers (printf "%s-%d.%s:7411" (include "holdfast.fullname" $root) . (include "holdfast.podDomain" $root)) -}}
{{- end -}}
{{- toJson $peers -}}
{{- end -}}

{{/* The settings that the chart determines, except the seeds, as YAML. */}}
{{- define "holdfast.settings" -}}
node:
  data_dir: /data/node
listen:
  client: 0.0.0.0:7401
  peer: 0.0.0.0:7411
  http: 0.0.0.0:7421
  http_names: {{ include "holdfast.serviceNames" . }}
  {{- if eq .Values.tls.source "none" }}
  insecure: true
  {{- end }}
cluster:
  founders: {{ include "holdfast.peers" (list . (min 3 .Values.replicas)) }}
{{- if ne .Values.tls.source "none" }}
tls:
  ca: /etc/holdfast/tls/ca.crt
  certificate: /etc/holdfast/tls/tls.crt
  key: /etc/holdfast/tls/tls.key
peer_tls:
  {{- if eq .Values.tls.source "chart" }}
  {{- /* Helm cannot put a URI into a certificate. Its client certificates have no host names. */}}
  allowed_names: ["holdfast://node", "*.{{ include "holdfast.podDomain" . }}"]
  {{- else if eq .Values.tls.source "secret" }}
  allowed_names: {{ toJson .Values.tls.secret.allowedNames }}
  {{- else }}
  allowed_names: ["holdfast://node"]
  {{- end }}
{{- end }}
{{- end -}}

{{/* One value in TOML. Helm's toToml would write the integers of a values file as floats. */}}
{{- define "holdfast.tomlValue" -}}
{{- $parts := list -}}
{{- if kindIs "map" . -}}
  {{- range $key, $value := . -}}
    {{- $parts = append $parts (printf "%s = %s" (toJson $key) (include "holdfast.tomlValue" $value)) -}}
  {{- end -}}
  {{- printf "{ %s }" (join ", " $parts) -}}
{{- else if kindIs "slice" . -}}
  {{- range . -}}
    {{- $parts = append $parts (include "holdfast.tomlValue" .) -}}
  {{- end -}}
  {{- printf "[%s]" (join ", " $parts) -}}
{{- else -}}
  {{- toJson . -}}
{{- end -}}
{{- end -}}

{{/* The file. Takes a list of the root context and the seeds. */}}
{{- define "holdfast.toml" -}}
{{- $root := first . -}}
{{- $settings := include "holdfast.settings" $root | fromYaml -}}
{{- $_ := set $settings.cluster "seeds" (last .) -}}
{{- range $section, $keys := mergeOverwrite (deepCopy $root.Values.config) $settings }}
[{{ $section }}]
{{- range $key, $value := $keys }}
{{- if not (kindIs "invalid" $value) }}
{{ $key }} = {{ include "holdfast.tomlValue" $value }}
{{- end }}
{{- end }}
{{ end -}}
{{- end -}}
