{{- /*
Objects that this revision no longer needs, but without which the pods of an earlier one could not
restart: the configuration file of chart 0.2.0, and the node certificate after a change of
tls.source. They stay unchanged until an upgrade finds that no pod mounts them.
*/ -}}
{{- $name := include "holdfast.fullname" . }}
{{- $mounted := list }}
{{- range (lookup "v1" "Pod" .Release.Namespace "").items }}
  {{- range .spec.volumes }}
    {{- $mounted = append $mounted (dig "configMap" "name" (dig "secret" "secretName" "" .) .) }}
  {{- end }}
{{- end }}
{{- $kinds := dict "" "ConfigMap" }}
{{- if has .Values.tls.source (list "secret" "none") }}
  {{- $_ := set $kinds "-node" "Secret" }}
{{- end }}
{{- range $suffix, $kind := $kinds }}
{{- $stored := lookup "v1" $kind $.Release.Namespace (print $name $suffix) }}
{{- $owner := dig "metadata" "annotations" "meta.helm.sh/release-name" "" $stored }}
{{- $isOwn := and (eq $owner $.Release.Name) (hasPrefix (print $.Chart.Name "-") (dig "metadata" "labels" "helm.sh/chart" "" $stored)) }}
{{- if and $isOwn (has (print $name $suffix) $mounted) }}
---
{{ pick $stored "apiVersion" "kind" "type" "data" | toYaml }}
metadata: {{- include "holdfast.metadata" (list $ $suffix) | nindent 2 }}
{{- end }}
{{- end }}
