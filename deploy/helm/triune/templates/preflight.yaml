{{- /*
Helm applies objects sequentially, and the members change before that. So an upgrade first validates its
values in copies that have no effect, and fails if one is rejected. Helm deletes them again, at the latest in the next
upgrade. A rollback does the same, because the previous revision may be one that was rejected.
*/}}
{{- define "triune.preflight" -}}
name: {{ include "triune.name" . }}-preflight
annotations:
  helm.sh/hook: pre-upgrade,pre-rollback
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}
{{- $selector := dict "triune/preflight" .Release.Name | toJson }}
# Kubernetes checks the pods of a Deployment in advance, but not all versions check those of a StatefulSet.
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "triune.preflight" . | nindent 2 }}
    helm.sh/hook-weight: "-2"
  labels: {{ merge (include "triune.labels" . | fromYaml) .Values.monitoring.labels | toJson }}
spec:
  replicas: 0
  selector:
    matchLabels: {{ $selector }}
  template:
    metadata:
      labels: {{ merge (fromJson $selector) (.Values.podLabels | default dict) (.Values.commonLabels | default dict) | toJson }}
      {{- /* Annotations have the same syntax in all kinds of object. */}}
      annotations: {{ merge (dict) (.Values.podAnnotations | default dict) .Values.external.annotations (.Values.serviceAccount.annotations | default dict) | toJson }}
    spec:
      {{- include "triune.member" . | nindent 6 }}
        - name: data
          emptyDir: {}
{{- if or .Values.networkPolicy.enabled .Values.external.domain }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "triune.preflight" . | nindent 2 }}
    helm.sh/hook-weight: "-1"
  labels: {{- include "triune.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{ $selector }}
  {{- /* These rules have the ranges of the load balancers, a copy of which would have an effect. */}}
  ingress: {{- include "triune.ingress" . | nindent 4 }}
{{- end }}
