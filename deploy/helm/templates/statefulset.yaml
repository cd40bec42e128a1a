{{- include "holdfast.checks" . -}}
{{- $name := include "holdfast.fullname" . -}}
{{- $selector := include "holdfast.selector" (list . "node") -}}
{{- $host := printf "$(POD_NAME).%s" (include "holdfast.podDomain" .) -}}
{{- $tls := ne .Values.tls.source "none" -}}
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "holdfast.metadata" (list . "") | nindent 2 }}
spec:
  replicas: {{ int .Values.replicas }}
  serviceName: {{ $name }}-nodes
  # The first pod cannot become ready without the others.
  podManagementPolicy: Parallel
  minReadySeconds: 5
  selector:
    matchLabels: {{- $selector | nindent 6 }}
  template:
    metadata:
      labels: {{- merge (fromYaml $selector) .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        # The checksum omits the seeds, so that adding nodes does not restart the others.
        checksum/config: {{ include "holdfast.toml" (list . list) | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "holdfast.podSettings" . | nindent 6 }}
      terminationGracePeriodSeconds: 30
      affinity:
        podAntiAffinity:
          {{- if eq .Values.hostSpread "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- $selector | nindent 18 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- $selector | nindent 20 }}
          {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- $selector | nindent 14 }}
      containers:
        - name: holdfast
          {{- include "holdfast.containerSettings" . | nindent 10 }}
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
            # The remaining variables are for the CLI under `kubectl exec`.
            - {name: HOLDFAST_ENDPOINTS, value: "{{ $host }}:7401"}
            {{- if $tls }}
            {{- include "holdfast.clientEnvironment" . | nindent 12 }}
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
          # /livez responds during recovery too, so a startup probe is not needed.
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
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /etc/holdfast/config, readOnly: true}
            {{- if $tls }}
            - {name: tls, mountPath: /etc/holdfast/tls, readOnly: true}
            {{- end }}
      volumes:
        - name: config
          configMap: {name: {{ quote $name }}}
        {{- if $tls }}
        - name: tls
          secret: {secretName: {{ include "holdfast.nodeSecret" . | quote }}, defaultMode: 0440}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
