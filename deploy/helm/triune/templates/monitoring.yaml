{{- /* A standby has no leader, which the alerts would report. Its primary has the metric of its lag. */}}
{{- if and .Values.monitoring.enabled (not .Values.standby.url) }}
{{- $name := include "triune.name" . }}
{{- $labels := merge (include "triune.labels" . | fromYaml) .Values.monitoring.labels }}
{{- $secret := include "triune.monitoringSecret" . }}
{{- $job := printf "triune/%s/%s" .Release.Namespace .Release.Name }}
{{- if not .Values.monitoring.secret }}
# users-job.yaml adds this user.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  labels: {{- include "triune.labels" . | nindent 4 }}
{{- with lookup "v1" "Secret" .Release.Namespace $secret }}
data: {{ toJson .data }}
{{- else }}
data:
  username: {{ b64enc "prometheus" }}
  password: {{ randAlphaNum 32 | b64enc }}
{{- end }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name }}
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels: {{- include "triune.selector" . | nindent 6 }}
  podMetricsEndpoints:
    - port: admin
      scheme: https
      tlsConfig:
        # Prometheus connects to the pod's address, and every member's certificate has this name.
        serverName: triune-member
        ca:
          secret: {name: {{ include "triune.tlsSecret" . }}, key: ca.crt}
      basicAuth:
        username: {name: {{ $secret }}, key: username}
        password: {name: {{ $secret }}, key: password}
      relabelings:
        # The alerts need one job for each cluster, with "triune" in its name, and an instance that survives a restart.
        - {action: replace, targetLabel: job, replacement: {{ $job }}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- if not .Values.stopped }}
---
# Without a running pod, Prometheus has no series of this cluster. Only a rule that names it can notice that.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}-absent
  labels: {{ toJson $labels }}
spec:
  groups:
    - name: {{ $job }}
      rules:
        - alert: TriuneNoLeader
          expr: absent(up{job="{{ $job }}"})
          for: 5m
          labels: {severity: critical}
          annotations:
            summary: Prometheus finds no running pod of {{ $job }}.
            runbook: docs/operating/monitoring.md#triunenoleader
{{- end }}
{{- if .Values.monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{ toJson $labels }}
{{- /* The file is a link to deploy/monitoring/alerts.yml. */}}
spec: {{- .Files.Get "alerts.yml" | required "the chart lacks its file alerts.yml" | nindent 2 }}
{{- end }}
{{- end }}
