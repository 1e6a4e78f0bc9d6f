{{- /*
It runs before the StatefulSet and the list of members change. New pods therefore find themselves added, and pods are
deleted only after their members are removed. If the Job fails, so does the upgrade, and no pod is touched.

An upgrade also needs every member that stays to run, because a rolling update does not wait for pods with a lower
number. A rollback does not, because it may be the fix.

An installation with data groups or more than five members runs it alongside the pods. It is not a hook there: Helm would
first wait for all pods, and those from the sixth on wait for this Job.
*/}}
{{- if and .Values.membersJob (not .Values.stopped) (not .Values.standby.url) }}
{{- $grows := or .Values.dataGroups (gt (int .Values.replicas) 5) }}
{{- range list "upgrade" "rollback" (and .Release.IsInstall $grows | empty | ternary "" "install") | compact }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "triune.name" $ }}-{{ eq . "install" | ternary "after" "before" }}-{{ . }}
  labels: {{- include "triune.labels" $ | nindent 4 }}
{{- if eq . "install" }}
spec:
  backoffLimit: 20
{{- else }}
  annotations:
    helm.sh/hook: pre-{{ . }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 3
  # Below Helm's default timeout, so that the Job does not change members after Helm has timed out.
  activeDeadlineSeconds: {{ int $.Values.membersJobSeconds }}
{{- end }}
  template:
    metadata:
      labels: {{ include "triune.jobLabels" $ }}
    spec:
      {{- include "triune.pod" $ | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: triune
          {{- include "triune.client" $ | nindent 10 }}
          args:
            - member
            - set
            - {{ include "triune.members" $ }}
            - --timeout=30s
            {{- with $.Values.dataGroups }}
            - --data-groups={{ . }}
            {{- end }}
            {{- if eq . "upgrade" }}
            - --require-healthy
            {{- end }}
      volumes: {{- include "triune.caVolume" $ | nindent 8 }}
{{- end }}
{{- end }}
