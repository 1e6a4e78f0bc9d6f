{{- /* A standby has no leader, which the alerts would report. Its primary has the metric of its lag. */}}
{{- if and .Values.monitoring.enabled (not .Values.standby.url) }}
{{- $name := include "triune.name" . }}
{{- $labels := merge (include "triune.labels" . | fromYaml) .Values.monitoring.labels }}
# users-job.yaml adds this user.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-prometheus
  labels: {{- include "triune.labels" . | nindent 4 }}
{{- with lookup "v1" "Secret" .Release.Namespace (printf "%s-prometheus" $name) }}
data: {{ toJson .data }}
{{- else }}
data:
  username: {{ b64enc "prometheus" }}
  password: {{ randAlphaNum 32 | b64enc }}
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
        username: {name: {{ $name }}-prometheus, key: username}
        password: {name: {{ $name }}-prometheus, key: password}
      relabelings:
        # The alerts need one job for each cluster, with "triune" in its name, and an instance that survives a restart.
        - {action: replace, targetLabel: job, replacement: triune/{{ .Release.Namespace }}/{{ .Release.Name }}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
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
