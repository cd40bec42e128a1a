{{/* The checks of the values that values.schema.json cannot make, or could not explain. */}}

{{- define "holdfast.checks" -}}
{{- include "holdfast.checkNodes" . -}}
{{- include "holdfast.checkConfig" . -}}
{{- include "holdfast.checkTls" . -}}
{{- include "holdfast.checkBackup" . -}}
{{- end -}}

{{- define "holdfast.checkNodes" -}}
{{- $name := include "holdfast.fullname" . -}}
{{- $replicas := int .Values.replicas -}}
{{- /* Kubernetes appends 11 characters to the name of a StatefulSet, in a label of at most 63. */ -}}
{{- if not (regexMatch "^[a-z]([-a-z0-9]{0,50}[a-z0-9])?$" $name) -}}
  {{- fail (printf "name %q must have at most 52 lowercase letters, digits and hyphens, and begin with a letter; choose another release name or set fullnameOverride" $name) -}}
{{- end -}}
{{- if eq $replicas 2 -}}
  {{- fail "replicas must be 1 or at least 3, not 2: two nodes cannot tolerate a failure" -}}
{{- end -}}
{{- if not (dig "limits" "memory" "" .Values.resources) -}}
  {{- fail "resources.limits.memory must be set, for example to 2Gi: without it, a node sizes its caches from the memory of the whole host" -}}
{{- end -}}
{{- end -}}

{{- define "holdfast.checkConfig" -}}
{{- $own := include "holdfast.settings" . | fromYaml -}}
{{- $others := list "node.zone" "cluster.seeds" "cluster.id" "cluster.initial_auth" "advertise.client" "advertise.peer" "advertise.http" -}}
{{- $known := include "holdfast.knownKeys" . | splitList " " -}}
{{- range $section, $keys := .Values.config -}}
  {{- range $key, $value := $keys -}}
    {{- $path := printf "%s.%s" $section $key -}}
    {{- if not (or (has $path $known) (kindIs "invalid" $value)) -}}
      {{- fail (printf "config has the invalid key %q; use the sections and keys of config/reference.toml, such as engine.cache_bytes" $path) -}}
    {{- end -}}
    {{- if or (has $path $others) (hasKey (get $own $section | default dict) $key) -}}
      {{- fail (printf "config.%s is set by the chart; remove it, and see values.yaml for the value that controls it, if any" $path) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{- define "holdfast.checkTls" -}}
{{- $tls := .Values.tls -}}
{{- range $tls.extraNames -}}
  {{- if regexMatch "^[0-9.]+$" . -}}
    {{- fail (printf "tls.extraNames must contain DNS names, not the IP address %q; give the address a name, or provide the certificate with tls.source=secret" .) -}}
  {{- end -}}
{{- end -}}
{{- if and (eq $tls.source "secret") (not $tls.secret.name) -}}
  {{- fail "tls.source is \"secret\", so tls.secret.name must be the name of a Secret with ca.crt, tls.crt and tls.key" -}}
{{- end -}}
{{- if and (eq $tls.source "certManager") (not $tls.certManager.issuerRef.name) -}}
  {{- fail "tls.source is \"certManager\", so tls.certManager.issuerRef.name must be the name of an issuer" -}}
{{- end -}}
{{- if and $tls.secret.name (ne $tls.source "secret") -}}
  {{- fail (printf "tls.secret.name has no effect while tls.source is %q; set tls.source=secret" $tls.source) -}}
{{- end -}}
{{- if and $tls.certManager.issuerRef.name (ne $tls.source "certManager") -}}
  {{- fail (printf "tls.certManager.issuerRef.name has no effect while tls.source is %q; set tls.source=certManager" $tls.source) -}}
{{- end -}}
{{- if and $tls.trustBundle (eq $tls.source "none") -}}
  {{- fail "tls.trustBundle has no effect while tls.source is \"none\"; remove it" -}}
{{- end -}}
{{- if and .Values.initialAuth (or (eq $tls.source "none") (eq (dig "tls" "client_certificates" "" .Values.config | toString) "none")) -}}
  {{- fail "initialAuth needs client certificates, or no administrator could authenticate; neither tls.source nor config.tls.client_certificates may be \"none\"" -}}
{{- end -}}
{{- if and $tls.clients (has $tls.source (list "secret" "none")) -}}
  {{- fail (printf "tls.clients needs tls.source \"chart\" or \"certManager\", not %q; remove it" $tls.source) -}}
{{- end -}}
{{- end -}}

{{- define "holdfast.checkBackup" -}}
{{- $backup := .Values.backup -}}
{{- if $backup.store -}}
  {{- if not (regexMatch "^(s3|gs|az)://[^/]" $backup.store) -}}
    {{- if not (hasPrefix "/backups/" (printf "%s/" (clean $backup.store))) -}}
      {{- fail (printf "backup.store must be an s3://, gs:// or az:// URL, or a directory below /backups, not %q" $backup.store) -}}
    {{- end -}}
    {{- if not $backup.claim -}}
      {{- fail "backup.store is a directory, so backup.claim must be the name of the PersistentVolumeClaim to mount at /backups" -}}
    {{- end -}}
  {{- end -}}
  {{- if and (eq .Values.tls.source "secret") (not $backup.clientSecret) -}}
    {{- fail "tls.source is \"secret\", so backup.clientSecret must be the name of a Secret with a client certificate" -}}
  {{- end -}}
{{- end -}}
{{- end -}}
