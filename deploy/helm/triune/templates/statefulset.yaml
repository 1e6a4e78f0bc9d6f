# The list of members is not in the pod template, so scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "triune.name" . }}
  labels: {{- include "triune.labels" . | nindent 4 }}
data:
  members: {{ include "triune.bootstrapMembers" . | quote }}
  join: {{ include "triune.join" . | quote }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "triune.name" . }}
  labels: {{- include "triune.labels" . | nindent 4 }}
  # validate.yaml compares the next upgrade with these.
  annotations:
    triune/storage-size: {{ quote .Values.storage.size }}
    triune/standby-of: {{ quote .Values.standby.url }}
spec:
  replicas: {{ ternary 0 .Values.replicas .Values.stopped }}
  serviceName: {{ include "triune.name" . }}-members
  # No pod is ready before a quorum runs. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "triune.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{ merge (include "triune.selector" . | fromYaml) (.Values.podLabels | default dict) (.Values.commonLabels | default dict) | toJson }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "triune.member" . | nindent 6 }}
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
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "triune.name" . }}
  labels: {{- include "triune.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "triune.selector" . | nindent 6 }}
{{- if not .Values.serviceAccount.name }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "triune.serviceAccount" . }}
  labels: {{- include "triune.labels" . | nindent 4 }}
  annotations: {{ toJson .Values.serviceAccount.annotations }}
automountServiceAccountToken: false
{{- end }}
