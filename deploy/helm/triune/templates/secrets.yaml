{{- /* Each Secret is generated once. Like the volumes, it outlives the release. */}}
{{- if not .Values.tlsSecret }}
{{- $name := include "triune.name" . }}
{{- $domain := .Values.external.domain }}
{{- $old := lookup "v1" "Secret" .Release.Namespace (include "triune.tlsSecret" .) }}
{{- $oldDomain := dig "metadata" "annotations" "triune/external-domain" "" $old }}
{{- $ca := dict }}
{{- with lookup "v1" "Secret" .Release.Namespace (printf "%s-ca" $name) }}
{{- $ca = buildCustomCert (index .data "tls.crt") (index .data "tls.key") }}
{{- else }}
{{- if not $old }}
{{- $ca = genCA (printf "%s CA" $name) 3650 }}
{{- end }}
{{- end }}
{{- if $ca }}
# The CA's key signs the members' certificate again when that needs another name. No pod gets it.
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ $name }}-ca
  labels: {{- include "triune.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
{{- end }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ include "triune.tlsSecret" . }}
  labels: {{- include "triune.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    triune/external-domain: {{ quote $domain }}
{{- if and $old (eq $domain $oldDomain) }}
data: {{ toJson $old.data }}
{{- else if not $ca }}
{{- fail (printf "external.domain needs a new certificate, but there is no Secret %s-ca with the key of the CA; set tlsSecret" $name) }}
{{- else }}
{{- $service := printf "%s.%s" $name .Release.Namespace }}
{{- $hosts := list $name $service (printf "%s.svc" $service) (printf "%s.svc.%s" $service .Values.clusterDomain) }}
{{- $hosts = concat $hosts (list (printf "*.%s" (include "triune.domain" .)) "triune-member" "localhost") }}
{{- with $domain }}
{{- $hosts = append $hosts (printf "*.%s" .) }}
{{- end }}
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
