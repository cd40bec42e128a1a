{{- /*
The CA and the certificates for tls.source=chart. All are read back from their Secrets, so that an
upgrade changes a certificate only if its names or its CA changed, or half of its validity is over.
*/ -}}
{{- if eq .Values.tls.source "chart" }}
{{- $name := include "holdfast.fullname" . }}
{{- $days := int .Values.tls.chart.days }}
{{- $now := now | unixEpoch | int64 }}
{{- $ca := dict }}
{{- with lookup "v1" "Secret" .Release.Namespace (printf "%s-ca" $name) }}
  {{- $ca = buildCustomCert (index .data "tls.crt") (index .data "tls.key") }}
{{- else }}
  {{- if lookup "v1" "Secret" .Release.Namespace (printf "%s-node" $name) }}
    {{- fail (printf "Secret %s-ca is missing, and a new CA would lock out all clients; restore it, or delete Secret %s-node to create a new CA" $name $name) }}
  {{- end }}
  {{- $ca = genCA (printf "%s CA" $name) 7300 }}
{{- end }}
{{- with .Values.tls.trustBundle }}
  {{- $bundle := lookup "v1" "ConfigMap" $.Release.Namespace . }}
  {{- if and $bundle (not (contains (nospace $ca.Cert) (dig "data" "ca.crt" "" $bundle | nospace))) }}
    {{- fail (printf "ca.crt in ConfigMap %s lacks the chart's CA, so the nodes would reject each other; add tls.crt of Secret %s-ca to it, or install without tls.trustBundle first" . $name) }}
  {{- end }}
{{- end }}
# No pod mounts this Secret.
apiVersion: v1
kind: Secret
metadata: {{- include "holdfast.metadata" (list . "-ca") | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
type: kubernetes.io/tls
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}

{{- $hosts := include "holdfast.certificateNames" . | fromJsonArray }}
{{- $holders := dict "-node" (dict "user" "node" "hosts" $hosts "addresses" (list "127.0.0.1" "::1")) }}
{{- range append .Values.tls.clients "root" }}
  {{- $_ := set $holders (printf "-client-%s" .) (dict "user" . "hosts" list "addresses" list) }}
{{- end }}

{{- range $suffix, $holder := $holders }}
{{- $inputs := list $ca.Cert $holder $days | toJson | sha256sum }}
{{- $stored := lookup "v1" "Secret" $.Release.Namespace (print $name $suffix) }}
{{- $renewAfter := dig "metadata" "annotations" "holdfast/renew-after" "0" $stored | int64 }}
{{- $data := $stored.data }}
{{- if or (ge $now $renewAfter) (ne $inputs (dig "metadata" "annotations" "holdfast/inputs" "" $stored)) }}
  {{- $issued := genSignedCert $holder.user $holder.addresses $holder.hosts $days $ca }}
  {{- $data = dict "ca.crt" (b64enc $ca.Cert) "tls.crt" (b64enc $issued.Cert) "tls.key" (b64enc $issued.Key) }}
  {{- $renewAfter = add $now (mul $days 43200) }}
{{- end }}
---
apiVersion: v1
kind: Secret
metadata: {{- include "holdfast.metadata" (list $ $suffix) | nindent 2 }}
  annotations:
    holdfast/inputs: {{ quote $inputs }}
    holdfast/renew-after: {{ quote $renewAfter }}
type: kubernetes.io/tls
data: {{- toYaml $data | nindent 2 }}
{{- end }}
{{- end }}
