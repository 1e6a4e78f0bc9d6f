{{- /*
Helm applies one object after the other, and the members change before that. So an upgrade first shows Kubernetes its
values in copies that have no effect, and ends if one is refused. Helm deletes them again, at the latest in the next
upgrade. A rollback does the same, because the previous revision may be one that was refused.
*/}}
{{- define "triune.trial" -}}
name: {{ include "triune.name" . }}-trial
annotations:
  helm.sh/hook: pre-upgrade,pre-rollback
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}
{{- $selector := dict "triune/trial" .Release.Name | toJson }}
# Kubernetes checks the pods of a Deployment in advance, but not all versions check those of a StatefulSet.
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "triune.trial" . | nindent 2 }}
    helm.sh/hook-weight: "-2"
  labels: {{ merge (include "triune.labels" . | fromYaml) .Values.monitoring.labels | toJson }}
spec:
  replicas: 0
  selector:
    matchLabels: {{ $selector }}
  template:
    metadata:
      labels: {{ $selector }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "triune.member" . | nindent 6 }}
        - name: data
          emptyDir: {}
{{- if or .Values.networkPolicy.enabled .Values.external.domain }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "triune.trial" . | nindent 2 }}
    helm.sh/hook-weight: "-1"
  labels: {{- include "triune.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{ $selector }}
  ingress:
    {{- include "triune.ingress" . | nindent 4 }}
    {{- /* A copy of a load balancer would have an effect, so its ranges are checked here. */}}
    {{- range .Values.external.sourceRanges }}
    - from: [{ipBlock: {cidr: {{ quote . }}}}]
    {{- end }}
{{- end }}
