{{/* Names, labels, and the parts that the pods of the nodes and of the backup share. */}}

{{- define "holdfast.fullname" -}}
{{- $derived := ternary .Release.Name (printf "%s-holdfast" .Release.Name) (contains "holdfast" .Release.Name) -}}
{{- .Values.fullnameOverride | default $derived -}}
{{- end -}}

{{/* The DNS name of the Service for clients. */}}
{{- define "holdfast.serviceHost" -}}
{{ include "holdfast.fullname" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{/* The DNS name of the headless Service. Each pod has a name directly below it. */}}
{{- define "holdfast.podDomain" -}}
{{ include "holdfast.fullname" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{/* The addresses of the first pods, separated by commas. Takes a list of the root context, their number and a port. */}}
{{- define "holdfast.addresses" -}}
{{- $root := first . -}}
{{- range until (int (index . 1)) -}}
{{- if . }},{{ end }}{{ include "holdfast.fullname" $root }}-{{ . }}.{{ include "holdfast.podDomain" $root }}:{{ last $ }}
{{- end -}}
{{- end -}}

{{/* The names under which clients reach any node, as a JSON list. */}}
{{- define "holdfast.serviceNames" -}}
{{- $name := include "holdfast.fullname" . -}}
{{- $qualified := printf "%s.%s" $name .Release.Namespace -}}
{{- $own := list $name $qualified (printf "%s.svc" $qualified) (include "holdfast.serviceHost" .) -}}
{{- concat $own .Values.tls.extraNames | uniq | toJson -}}
{{- end -}}

{{/* The host names of the node certificate, as a JSON list. `localhost` is for port forwarding. */}}
{{- define "holdfast.certificateNames" -}}
{{- $pods := printf "*.%s" (include "holdfast.podDomain" .) -}}
{{- concat (list $pods "localhost") (include "holdfast.serviceNames" . | fromJsonArray) | uniq | toJson -}}
{{- end -}}

{{- define "holdfast.nodeSecret" -}}
{{- ternary .Values.tls.secret.name (printf "%s-node" (include "holdfast.fullname" .)) (eq .Values.tls.source "secret") -}}
{{- end -}}

{{/* Selects the pods of one component. Takes a list of the root context and the component. */}}
{{- define "holdfast.selector" -}}
app.kubernetes.io/name: holdfast
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end -}}

{{/* The name, namespace and labels of an object. Takes a list of the root context and a suffix of the name. */}}
{{- define "holdfast.metadata" -}}
{{- $root := first . -}}
name: {{ print (include "holdfast.fullname" $root) (last .) | quote }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  app.kubernetes.io/name: holdfast
  app.kubernetes.io/instance: {{ $root.Release.Name | quote }}
  app.kubernetes.io/version: {{ $root.Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ $root.Release.Service }}
  helm.sh/chart: {{ printf "%s-%s" $root.Chart.Name $root.Chart.Version | replace "+" "_" }}
{{- end -}}

{{- define "holdfast.podSettings" -}}
automountServiceAccountToken: false
# Service links are environment variables. Those that begin with HOLDFAST_ could be read as settings.
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- end -}}

{{- define "holdfast.containerSettings" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end -}}

{{/* The path of the trusted CAs. */}}
{{- define "holdfast.caFile" -}}
/etc/holdfast/{{ if .Values.tls.trustBundle }}trust{{ else }}tls{{ end }}/ca.crt
{{- end -}}

{{- define "holdfast.trustVolume" -}}
{{- with .Values.tls.trustBundle -}}
- {name: trust, configMap: {name: {{ quote . }}}}
{{- end -}}
{{- end -}}

{{- define "holdfast.trustMount" -}}
{{- if .Values.tls.trustBundle -}}
- {name: trust, mountPath: /etc/holdfast/trust, readOnly: true}
{{- end -}}
{{- end -}}

{{/* The environment with which the CLI uses the certificate in /etc/holdfast/tls. */}}
{{- define "holdfast.clientEnvironment" -}}
- {name: HOLDFAST_CA, value: {{ include "holdfast.caFile" . }}}
- {name: HOLDFAST_CERT, value: /etc/holdfast/tls/tls.crt}
- {name: HOLDFAST_KEY, value: /etc/holdfast/tls/tls.key}
{{- end -}}
