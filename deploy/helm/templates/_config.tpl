{{/* The configuration file of the nodes. */}}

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
  founders: {{ include "holdfast.addresses" (list . (min 3 .Values.replicas) 7411) | splitList "," | toJson }}
  {{- /* An image of version 0.2.0 rejects these two keys, even with their defaults. */}}
  {{- with .Values.clusterId }}
  id: {{ quote . }}
  {{- end }}
  {{- if .Values.initialAuth }}
  initial_auth: true
  {{- end }}
{{- if ne .Values.tls.source "none" }}
tls:
  ca: {{ include "holdfast.caFile" . }}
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

{{/* The keys of config/reference.toml in the form section.key, separated by spaces. */}}
{{- define "holdfast.knownKeys" -}}
{{- $section := "" -}}
{{- range .Files.Lines "files/reference.toml" -}}
  {{- if hasPrefix "[" . -}}
    {{- $section = regexFind "[a-z_]+" . -}}
  {{- else if regexMatch "^[a-z0-9_]+ =" . -}}
    {{- printf "%s.%s " $section (regexFind "[a-z0-9_]+" .) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* The file. Its keys are dotted, so that a section without values does not appear. */}}
{{- define "holdfast.toml" -}}
{{- range $section, $keys := mergeOverwrite (deepCopy .Values.config) (include "holdfast.settings" . | fromYaml) }}
{{- range $key, $value := $keys }}
{{- if not (kindIs "invalid" $value) }}
{{ $section }}.{{ $key }} = {{ include "holdfast.tomlValue" $value }}
{{- end }}
{{- end }}
{{- end -}}
{{- end -}}
