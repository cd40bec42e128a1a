{{- $backup := .Values.backup }}
{{- if $backup.store }}
{{- $selector := include "holdfast.selector" (list . "backup") }}
{{- $tls := ne .Values.tls.source "none" }}
{{- $arguments := list "backup" "run" $backup.store "--every" $backup.every "--full-every" $backup.fullEvery }}
{{- with $backup.keep }}
  {{- $arguments = concat $arguments (list "--keep" .) }}
{{- end }}
{{- if $backup.keySecret }}
  {{- $arguments = concat $arguments (list "--backup-key" "/etc/holdfast/backup/backup.key") }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "holdfast.metadata" (list . "-backup") | nindent 2 }}
spec:
  replicas: 1
  # A second pod might be unable to mount the volume.
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (fromYaml $selector) $backup.podLabels | toYaml | nindent 8 }}
    spec:
      {{- include "holdfast.podSettings" . | nindent 6 }}
      {{- with $backup.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      # On SIGTERM, the schedule creates a last backup.
      terminationGracePeriodSeconds: 60
      containers:
        - name: backup
          {{- include "holdfast.containerSettings" . | nindent 10 }}
          command: [/usr/bin/holdfast]
          args:
            {{- /* Kubernetes would expand $(NAME), and turns $$ back into $. */}}
            {{- range concat $arguments $backup.extraArgs }}
            - {{ replace "$" "$$" . | quote }}
            {{- end }}
          env:
            # Without a majority, the Service has no ready pod, but a salvage must reach the nodes.
            - {name: HOLDFAST_ENDPOINTS, value: {{ include "holdfast.addresses" (list . .Values.replicas 7401) | quote }}}
            {{- if $tls }}
            {{- include "holdfast.clientEnvironment" . | nindent 12 }}
            {{- end }}
          {{- with $backup.credentialsSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          resources: {{- toYaml $backup.resources | nindent 12 }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            {{- if $tls }}
            - {name: tls, mountPath: /etc/holdfast/tls, readOnly: true}
            {{- end }}
            {{- include "holdfast.trustMount" . | nindent 12 }}
            {{- if $backup.keySecret }}
            - {name: key, mountPath: /etc/holdfast/backup, readOnly: true}
            {{- end }}
            {{- if $backup.claim }}
            - {name: store, mountPath: /backups}
            {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        {{- if $tls }}
        - name: tls
          secret:
            secretName: {{ $backup.clientSecret | default (printf "%s-client-root" (include "holdfast.fullname" .)) | quote }}
            defaultMode: 0440
        {{- end }}
        {{- include "holdfast.trustVolume" . | nindent 8 }}
        {{- with $backup.keySecret }}
        - name: key
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
        {{- with $backup.claim }}
        - name: store
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
{{- end }}
