{{/* A StatefulSet's name has at most 52 characters, and this one also gets suffixes. */}}
{{- define "triune.name" -}}
{{ ternary .Release.Name (printf "%s-triune" .Release.Name) (contains "triune" .Release.Name) | trunc 48 | trimSuffix "-" }}
{{- end }}

{{/* The DNS name of a member is its pod's name in this domain. */}}
{{- define "triune.domain" -}}
{{ include "triune.name" . }}-members.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{/* All members, as `triune member set` takes them. */}}
{{- define "triune.members" -}}
{{- range $n := until (int .Values.replicas) }}
{{- $pod := printf "%s-%d" (include "triune.name" $) $n }}
{{- if $n }},{{ end }}{{ $pod }}={{ $pod }}.{{ include "triune.domain" $ }}:2380
{{- end }}
{{- end }}

{{/* A cluster is bootstrapped with at most five members. */}}
{{- define "triune.bootstrapMembers" -}}
{{ slice (include "triune.members" . | splitList ",") 0 (min 5 .Values.replicas) | join "," }}
{{- end }}

{{/* Further members join. Initial members with empty volumes query them too, to avoid bootstrapping a second cluster. */}}
{{- define "triune.join" -}}
{{- if gt (int .Values.replicas) 5 }}{{ regexReplaceAll "[^,=]+=" (include "triune.members" .) "" }}{{ end }}
{{- end }}

{{- define "triune.endpoints" -}}
{{- range $n := until (int .Values.replicas) }}
{{- if $n }},{{ end }}{{ include "triune.name" $ }}-{{ $n }}.{{ include "triune.domain" $ }}:2379
{{- end }}
{{- end }}

{{- define "triune.tlsSecret" -}}
{{ .Values.tlsSecret | default (printf "%s-tls" (include "triune.name" .)) }}
{{- end }}

{{- define "triune.rootSecret" -}}
{{ .Values.rootSecret | default (printf "%s-root" (include "triune.name" .)) }}
{{- end }}

{{- define "triune.monitoringSecret" -}}
{{ .Values.monitoring.secret | default (printf "%s-prometheus" (include "triune.name" .)) }}
{{- end }}

{{- define "triune.serviceAccount" -}}
{{ .Values.serviceAccount.name | default (include "triune.name" .) }}
{{- end }}

{{- define "triune.selector" -}}
app.kubernetes.io/name: triune
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/component: member
{{- end }}

{{- define "triune.labels" -}}
app.kubernetes.io/name: triune
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- with .Values.commonLabels }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* The labels of a Job's pod. They do not match the selector of the members. */}}
{{- define "triune.jobLabels" -}}
{{ merge (dict) (.Values.podLabels | default dict) (include "triune.labels" . | fromYaml) | toJson }}
{{- end }}

{{/* What the pods of the members and of the Jobs share. By default it meets the Pod Security Standard "restricted". */}}
{{- define "triune.pod" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext: {{ toJson .Values.podSecurityContext }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- end }}

{{- define "triune.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion | toString) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  readOnlyRootFilesystem: true
  allowPrivilegeEscalation: false
  capabilities:
    drop: [ALL]
{{- end }}

{{/* With these, the client commands of `triune` log in as root. */}}
{{- define "triune.login" -}}
- name: TRIUNE_CACERT
  value: /etc/triune/tls/ca.crt
- name: TRIUNE_USER
  value: root
- name: TRIUNE_PASSWORD
  valueFrom:
    secretKeyRef:
      name: {{ include "triune.rootSecret" . }}
      key: password
{{- end }}

{{/* The volume that `triune.login` needs. It leaves out the member's key. */}}
{{- define "triune.caVolume" -}}
- name: tls
  secret:
    secretName: {{ include "triune.tlsSecret" . }}
    items:
      - {key: ca.crt, path: ca.crt}
{{- end }}

{{/* A container that runs one client command. It ends with the list of its mounts. */}}
{{- define "triune.client" -}}
{{ include "triune.container" . }}
env:
  - {name: TRIUNE_ENDPOINTS, value: {{ include "triune.endpoints" . | quote }}}
  {{- include "triune.login" . | nindent 2 }}
resources:
  requests: {cpu: 10m, memory: 64Mi}
  limits: {memory: 128Mi}
volumeMounts:
  - {name: tls, mountPath: /etc/triune/tls, readOnly: true}
{{- end }}

{{- define "triune.dataPorts" -}}
- {name: etcd, port: 2379}
- {name: redis, port: 6379}
- {name: redis-cluster, port: 7000}
- {name: kafka, port: 9092}
{{- end }}
