{{- /* Each Secret is generated once. Like the volumes, it outlives the release. */}}
{{- if not .Values.tlsSecret }}
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ include "triune.tlsSecret" . }}
  labels: {{- include "triune.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
{{- with lookup "v1" "Secret" .Release.Namespace (include "triune.tlsSecret" .) }}
data: {{ toJson .data }}
{{- else }}
{{- $name := include "triune.name" . }}
{{- $service := printf "%s.%s" $name .Release.Namespace }}
{{- $hosts := list $name $service (printf "%s.svc" $service) (printf "%s.svc.%s" $service .Values.clusterDomain) }}
{{- $hosts = concat $hosts (list (printf "*.%s" (include "triune.domain" .)) "triune-member" "localhost") }}
{{- $ca := genCA (printf "%s CA" $name) 3650 }}
{{- $member := genSignedCert "triune-member" (list "127.0.0.1") $hosts 3650 $ca }}
data:
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $member.Cert }}
  tls.key: {{ b64enc $member.Key }}
{{- end }}
{{- end }}
{{- if not .Values.rootSecret }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "triune.rootSecret" . }}
  labels: {{- include "triune.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
{{- with lookup "v1" "Secret" .Release.Namespace (include "triune.rootSecret" .) }}
data: {{ toJson .data }}
{{- else }}
data:
  password: {{ randAlphaNum 32 | b64enc }}
{{- end }}
{{- end }}
