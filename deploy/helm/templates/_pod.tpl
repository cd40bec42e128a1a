{{/* The pod template of the nodes, as YAML. */}}
{{- define "holdfast.pod" -}}
{{- $name := include "holdfast.fullname" . -}}
{{- $selector := include "holdfast.selector" (list . "node") -}}
{{- $host := printf "$(POD_NAME).%s" (include "holdfast.podDomain" .) -}}
{{- $tls := ne .Values.tls.source "none" -}}
metadata:
  labels: {{- merge (fromYaml $selector) .Values.podLabels | toYaml | nindent 4 }}
  annotations:
    # Each pod has its own copy of the file, so that an invalid setting affects only updated pods.
    holdfast/config: {{ include "holdfast.toml" . | trim | toJson }}
    {{- with .Values.podAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- include "holdfast.podSettings" . | nindent 2 }}
  terminationGracePeriodSeconds: 30
  affinity:
    podAntiAffinity:
      {{- if eq .Values.hostSpread "required" }}
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {{- $selector | nindent 14 }}
      {{- else }}
      preferredDuringSchedulingIgnoredDuringExecution:
        - weight: 100
          podAffinityTerm:
            topologyKey: kubernetes.io/hostname
            labelSelector:
              matchLabels: {{- $selector | nindent 16 }}
      {{- end }}
  topologySpreadConstraints:
    - topologyKey: topology.kubernetes.io/zone
      maxSkew: 1
      whenUnsatisfiable: ScheduleAnyway
      labelSelector:
        matchLabels: {{- $selector | nindent 10 }}
  containers:
    - name: holdfast
      {{- include "holdfast.containerSettings" . | nindent 6 }}
      args: [--config, /etc/holdfast/config/holdfast.toml]
      env:
        - name: POD_NAME
          valueFrom:
            fieldRef: {fieldPath: metadata.name}
        # Empty, unless Kubernetes copies the zone label of the host to the pod.
        - name: HOLDFAST_NODE__ZONE
          valueFrom:
            fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
        - {name: HOLDFAST_ADVERTISE__CLIENT, value: "{{ $host }}:7401"}
        - {name: HOLDFAST_ADVERTISE__PEER, value: "{{ $host }}:7411"}
        - {name: HOLDFAST_ADVERTISE__HTTP, value: "{{ $host }}:7421"}
        # Optional, because a rollback to chart 0.2.0 deletes the ConfigMap before the pods.
        - name: HOLDFAST_CLUSTER__SEEDS
          valueFrom:
            configMapKeyRef: {name: {{ $name }}-seeds, key: seeds, optional: true}
        # The remaining variables are for the CLI under `kubectl exec`.
        - {name: HOLDFAST_ENDPOINTS, value: "{{ $host }}:7401"}
        {{- if $tls }}
        {{- include "holdfast.clientEnvironment" . | nindent 8 }}
        {{- end }}
      ports:
        - {name: client, containerPort: 7401}
        - {name: peer, containerPort: 7411}
        - {name: console, containerPort: 7421}
      readinessProbe:
        httpGet: {path: /readyz, port: console, scheme: {{ ternary "HTTPS" "HTTP" $tls }}}
        periodSeconds: 2
        timeoutSeconds: 2
        failureThreshold: 3
      # /livez responds while a node recovers or copies its data, so a startup probe is not needed.
      livenessProbe:
        httpGet: {path: /livez, port: console, scheme: {{ ternary "HTTPS" "HTTP" $tls }}}
        periodSeconds: 10
        timeoutSeconds: 5
        failureThreshold: 6
      {{- if semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version }}
      # The Service keeps sending new connections to a terminating pod for a moment.
      lifecycle:
        preStop:
          sleep: {seconds: 3}
      {{- end }}
      resources: {{- toYaml .Values.resources | nindent 8 }}
      volumeMounts:
        - {name: data, mountPath: /data}
        - {name: settings, mountPath: /etc/holdfast/config, readOnly: true}
        {{- if $tls }}
        - {name: tls, mountPath: /etc/holdfast/tls, readOnly: true}
        {{- end }}
        {{- include "holdfast.trustMount" . | nindent 8 }}
        {{- with .Values.extraVolumeMounts }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumes:
    - name: settings
      downwardAPI:
        items:
          - path: holdfast.toml
            fieldRef: {fieldPath: "metadata.annotations['holdfast/config']"}
    {{- if $tls }}
    - name: tls
      secret: {secretName: {{ include "holdfast.nodeSecret" . | quote }}, defaultMode: 0440}
    {{- end }}
    {{- include "holdfast.trustVolume" . | nindent 4 }}
    {{- with .Values.extraVolumes }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end -}}

{{/* Identifies the pod template. Kubernetes' own hash cannot be computed before an upgrade. */}}
{{- define "holdfast.podChecksum" -}}
{{- include "holdfast.pod" . | fromYaml | toJson | sha256sum -}}
{{- end -}}
