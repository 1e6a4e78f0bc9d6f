{{- define "triune.ingress" -}}
- ports:
    - port: peer
  from:
    - podSelector:
        matchLabels: {{- include "triune.selector" . | nindent 10 }}
- ports: [{port: etcd}, {port: redis}, {port: redis-cluster}, {port: kafka}, {port: admin}]
  {{- with .Values.networkPolicy.clients }}
  from:
    # The members and the Jobs.
    - podSelector:
        matchLabels:
          app.kubernetes.io/name: triune
          app.kubernetes.io/instance: {{ $.Release.Name | quote }}
    {{- toYaml . | nindent 4 }}
  {{- end }}
{{- if .Values.external.domain }}
- ports: [{port: etcd}, {port: redis}, {port: redis-cluster}, {port: kafka}]
  from:
    {{- range .Values.external.sourceRanges }}
    - ipBlock: {cidr: {{ quote . }}}
    {{- end }}
{{- end }}
{{- end }}

{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "triune.name" . }}
  labels: {{- include "triune.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "triune.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress: {{- include "triune.ingress" . | nindent 4 }}
{{- end }}
