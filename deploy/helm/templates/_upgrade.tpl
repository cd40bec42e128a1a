{{/*
The checks that compare the values with what is installed. `helm template` sees nothing installed.
Each check takes a list of the root context and the installed StatefulSet. It fails, or prints a
risk that needs confirmation. The risks are reported together, because one confirmation covers all.
*/}}

{{- define "holdfast.upgradeChecks" -}}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "holdfast.fullname" .) -}}
{{- include "holdfast.checkName" (list . $installed) -}}
{{- $risks := list (include "holdfast.checkShrinking" (list . $installed)) -}}
{{- if $installed -}}
  {{- $risks = append $risks (include "holdfast.checkConnections" (list . $installed)) -}}
  {{- include "holdfast.checkRollout" (list . $installed) -}}
{{- end -}}
{{- if and (compact $risks) (ne (int .Values.confirmRevision) .Release.Revision) -}}
  {{- fail (printf "%s. To continue, add --set confirmRevision=%d" (compact $risks | join ". Also, ") .Release.Revision) -}}
{{- end -}}
{{- end -}}

{{- define "holdfast.checkName" -}}
{{- $root := first . -}}
{{- if not (last .) -}}
  {{- $selector := include "holdfast.selector" (list $root "node") | fromYaml -}}
  {{- range (lookup "apps/v1" "StatefulSet" $root.Release.Namespace "").items -}}
    {{- if deepEqual .spec.selector.matchLabels $selector -}}
      {{- fail (printf "changing the name from %q to %q would replace the cluster with an empty one; set fullnameOverride=%s" .metadata.name (include "holdfast.fullname" $root) .metadata.name) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{- define "holdfast.checkShrinking" -}}
{{- $root := first . -}}
{{- $name := include "holdfast.fullname" $root -}}
{{- $replicas := int $root.Values.replicas -}}
{{- $running := last . | dig "spec" "replicas" 0 | int -}}
{{- $problem := "" -}}
{{- $surplus := printf "data-%s-%d" $name $replicas -}}
{{- if lt $replicas $running -}}
  {{- $problem = printf "lowering replicas from %d to %d can make data unavailable; first run `holdfast cluster drain ID --wait` for the nodes of pod %s-%d and above" $running $replicas $name $replicas -}}
{{- else if and (eq $running 0) (lookup "v1" "PersistentVolumeClaim" $root.Release.Namespace $surplus) -}}
  {{- $problem = printf "volume claim %s is left from an installation with more than %d replicas, whose data may be needed; set replicas to the previous number, unless its node was removed" $surplus $replicas -}}
{{- end -}}
{{- if $problem -}}
  {{- /* Chart 0.2.0 did not record shrinkTo, so the value may be left over there too. */ -}}
  {{- $previous := last . | dig "metadata" "annotations" "holdfast/shrink-to" $replicas | int -}}
  {{- if eq $replicas 1 -}}
    {{- print "a cluster cannot shrink to 1 node, which would have no majority; restore a backup into a new release instead, unless the other pods have never started" -}}
  {{- else if and (last .) (eq $previous $replicas) -}}
    {{- printf "shrinkTo may be left from an earlier upgrade, and %s" $problem -}}
  {{- else if ne $replicas (int $root.Values.shrinkTo) -}}
    {{- fail (printf "%s. To continue, add --set shrinkTo=%d" $problem $replicas) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Refuses changes after which the updated pods could not connect to the others. */}}
{{- define "holdfast.checkConnections" -}}
{{- $root := first . -}}
{{- $changes := list -}}
{{- $source := last . | dig "metadata" "annotations" "holdfast/tls-source" "" | default (include "holdfast.inferredTlsSource" .) -}}
{{- if ne $source $root.Values.tls.source -}}
  {{- $changes = append $changes (printf "tls.source from %q to %q" $source $root.Values.tls.source) -}}
{{- end -}}
{{- range (first (last .).spec.template.spec.containers).env -}}
  {{- if eq .name "HOLDFAST_ADVERTISE__PEER" -}}
    {{- /* The value is POD.SERVICE.NAMESPACE.svc.DOMAIN:7411. */ -}}
    {{- $domain := (splitn "." 5 .value)._4 | trimSuffix ":7411" -}}
    {{- if ne $domain $root.Values.clusterDomain -}}
      {{- $changes = append $changes (printf "clusterDomain from %q to %q" $domain $root.Values.clusterDomain) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- with $changes -}}
  {{- printf "changing %s can disconnect the nodes from each other and from their clients; keep the installed value, or prepare the change as in docs/how-to/containers.md" (join " and " .) -}}
{{- end -}}
{{- end -}}

{{/* The tls.source of an installation of chart 0.2.0, which did not record it. */}}
{{- define "holdfast.inferredTlsSource" -}}
{{- $root := first . -}}
{{- $source := "none" -}}
{{- range (last .).spec.template.spec.volumes -}}
  {{- if eq .name "tls" -}}
    {{- $secret := .secret.secretName -}}
    {{- if lookup "v1" "Secret" $root.Release.Namespace $secret | dig "metadata" "annotations" "holdfast/inputs" "" -}}
      {{- $source = "chart" -}}
    {{- else if or (eq $secret $root.Values.tls.secret.name) (ne $secret (printf "%s-node" (include "holdfast.fullname" $root))) -}}
      {{- $source = "secret" -}}
    {{- else -}}
      {{- $source = "certManager" -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- $source -}}
{{- end -}}

{{/*
Refuses to start a rollout that would stop a ready pod while another is down. Kubernetes updates the
pods from the highest number down. It ignores the pods with lower numbers, and the disruption budget.
*/}}
{{- define "holdfast.checkRollout" -}}
{{- $root := first . -}}
{{- $spec := (last .).spec -}}
{{- $checksum := include "holdfast.podChecksum" $root -}}
{{- $isStarted := and (eq $spec.updateStrategy.type "RollingUpdate") (eq $checksum (dig "metadata" "annotations" "holdfast/checksum" "" $spec.template)) -}}
{{- if not (or $isStarted (eq (toString $root.Values.updateStrategy) "OnDelete")) -}}
  {{- $options := "--set updateStrategy=OnDelete" -}}
  {{- if not (dig "metadata" "annotations" "holdfast/checksum" "" $spec.template) -}}
    {{- /* Server-side apply cannot remove the default partition that chart 0.2.0 leaves. */ -}}
    {{- $options = print $options " (with Helm 4, also --server-side=false)" -}}
  {{- end -}}
  {{- $down := "" -}}
  {{- range until (int $root.Values.replicas) -}}
    {{- $name := printf "%s-%d" (include "holdfast.fullname" $root) . -}}
    {{- $pod := lookup "v1" "Pod" $root.Release.Namespace $name -}}
    {{- $isReady := false -}}
    {{- range dig "status" "conditions" list $pod -}}
      {{- if and (eq .type "Ready") (eq .status "True") -}}
        {{- $isReady = not $pod.metadata.deletionTimestamp -}}
      {{- end -}}
    {{- end -}}
    {{- if not $isReady -}}
      {{- $down = $name -}}
    {{- else if and $down (ne $checksum (dig "metadata" "annotations" "holdfast/checksum" "" $pod)) -}}
      {{- fail (printf "pod %s is not ready, and this upgrade would also stop pod %s; wait until it is ready or, if it needs this change, add %s and then delete pod %s" $down $name $options $down) -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- end -}}
