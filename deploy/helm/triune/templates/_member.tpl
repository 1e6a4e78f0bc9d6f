{{/* The specification of a member's pod. The StatefulSet adds the volume `data`. It ends with the list of volumes. */}}
{{- define "triune.member" -}}
{{- include "triune.pod" . }}
serviceAccountName: {{ include "triune.serviceAccount" . }}
# A member transfers its leaderships before it exits. One that is killed meanwhile recovers as after a crash.
terminationGracePeriodSeconds: 60
{{- if .Values.affinity }}
affinity: {{ toJson .Values.affinity }}
{{- else if .Values.separateNodes }}
affinity:
  podAntiAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector:
          matchLabels: {{- include "triune.selector" . | nindent 12 }}
{{- else }}
affinity:
  podAntiAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: {{- include "triune.selector" . | nindent 14 }}
{{- end }}
{{- if .Values.zones }}
topologySpreadConstraints:
  - maxSkew: 1
    topologyKey: topology.kubernetes.io/zone
    whenUnsatisfiable: DoNotSchedule
    labelSelector:
      matchLabels: {{- include "triune.selector" . | nindent 8 }}
{{- end }}
{{- if .Values.restore.from }}
initContainers:
  - name: restore
    {{- include "triune.memberContainer" . | nindent 4 }}
    args: {{- include "triune.restoreArgs" . | nindent 6 }}
{{- end }}
containers:
  - name: triune
    {{- include "triune.memberContainer" . | nindent 4 }}
    args: {{- include "triune.startArgs" . | nindent 6 }}
    ports:
      - {name: peer, containerPort: 2380}
      - {name: admin, containerPort: 8379}
      {{- include "triune.dataPorts" . | replace "port:" "containerPort:" | nindent 6 }}
    # It fails only if a thread is stuck. A restart does not help a member that is busy, waits for the others or reads its data.
    livenessProbe:
      httpGet: {scheme: HTTPS, port: admin, path: /healthz}
      timeoutSeconds: 5
      failureThreshold: 6
    readinessProbe:
      {{- if .Values.standby.url }}
      # It passes while the standby follows the archive, and after a promotion when the member serves.
      httpGet: {scheme: HTTPS, port: admin, path: "/readyz?standby"}
      {{- else }}
      # It passes when all ports serve, and the member votes in its groups and has caught up. Only this gates a rolling update.
      httpGet: {scheme: HTTPS, port: etcd, path: /readyz}
      {{- end }}
      periodSeconds: 5
      timeoutSeconds: 5
volumes: {{- include "triune.volumes" . | nindent 2 }}
{{- end }}

{{/* A restore needs the member's memory, volumes and access to the buckets. */}}
{{- define "triune.memberContainer" -}}
{{ include "triune.container" . }}
resources: {{ toJson .Values.resources }}
{{- with .Values.bucket.secret }}
envFrom:
  - secretRef: {name: {{ quote . }}}
{{- end }}
env: {{- include "triune.env" . | nindent 2 }}
volumeMounts:
  - {name: data, mountPath: /data}
  - {name: tls, mountPath: /etc/triune/tls, readOnly: true}
  - {name: root, mountPath: /etc/triune/root, readOnly: true}
  {{- if include "triune.identity" . }}
  - {name: age, mountPath: /etc/triune/age, readOnly: true}
  {{- end }}
  {{- if or .Values.oidc.inCluster .Values.oidc.caSecret }}
  - {name: oidc, mountPath: /etc/triune/oidc, readOnly: true}
  {{- end }}
  {{- with .Values.extraVolumeMounts }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{- define "triune.restoreArgs" -}}
- restore
- {{ quote .Values.restore.from }}
- --if-empty
{{- if .Values.restore.exact }}
- --exact
{{- end }}
- --data-dir=/data/member
- --name=$(POD_NAME)
- --initial-cluster=$(MEMBERS)
{{- include "triune.flags" (dict "at" .Values.restore.at "mq-bucket" .Values.bucket.url "identity" (include "triune.identity" .)) }}
{{- end }}

{{- define "triune.startArgs" -}}
- start
- --name=$(POD_NAME)
- --initial-cluster=$(MEMBERS)
- --join=$(JOIN)
- "--listen-host={{ .Values.listenHost }}"
- --advertise-host=$(POD_NAME).{{ include "triune.domain" . }}
- --data-dir=/data/member
- --tls-ca=/etc/triune/tls/ca.crt
- --tls-cert=/etc/triune/tls/tls.crt
- --tls-key=/etc/triune/tls/tls.key
- --root-password-file=/etc/triune/root/password
{{- with .Values.external.domain }}
- --kafka-advertise=$(POD_NAME).{{ . }}:9092
- --redis-cluster-advertise=$(POD_NAME).{{ . }}:7000
{{- end }}
{{- include "triune.flags" (dict "mq-bucket" .Values.bucket.url) }}
{{- with .Values.archive }}
{{- if .url }}
{{- include "triune.flags" (dict "archive" .url "archive-retention" .retention) }}
{{- if .allowStandby }}
- "--archive-allow-standby"
{{- end }}
{{- end }}
{{- end }}
{{- with .Values.standby.url }}
{{- include "triune.flags" (dict "standby" . "standby-identity" (include "triune.identity" $)) }}
{{- end }}
{{- with .Values.oidc }}
{{- if .issuer }}
{{- include "triune.flags" (dict "oidc-issuer" .issuer "oidc-audience" .audience "oidc-roles-claim" .rolesClaim "oidc-role-prefix" .rolePrefix) }}
{{- end }}
{{- if or .inCluster .caSecret }}
- --oidc-ca=/etc/triune/oidc/ca.crt
{{- end }}
{{- if .inCluster }}
- --oidc-bearer-file=/etc/triune/oidc/token
{{- end }}
{{- end }}
{{- range .Values.extraArgs }}
- {{ quote . }}
{{- end }}
{{- end }}

{{/* Turns a dictionary into flags, and leaves out those without a value. */}}
{{- define "triune.flags" -}}
{{- range $flag, $value := . }}
{{- if $value }}
- {{ printf "--%s=%s" $flag $value | quote }}
{{- end }}
{{- end }}
{{- end }}

{{/* The file with the age private key. Members that only write the archive do not get it. */}}
{{- define "triune.identity" -}}
{{- if and .Values.archive.identitySecret (or .Values.restore.from .Values.standby.url) }}/etc/triune/age/identity{{ end }}
{{- end }}

{{- define "triune.env" -}}
- name: POD_NAME
  valueFrom:
    fieldRef: {fieldPath: metadata.name}
- name: MEMBERS
  valueFrom:
    configMapKeyRef: {name: {{ include "triune.name" . }}, key: members}
- name: JOIN
  valueFrom:
    configMapKeyRef: {name: {{ include "triune.name" . }}, key: join}
- {name: TRIUNE_AUTO_COMPACTION_RETENTION, value: {{ quote .Values.history }}}
{{- if and .Values.archive.url .Values.archive.recipient }}
# As a variable, it also reaches a `triune backup` in the pod.
- {name: TRIUNE_ARCHIVE_RECIPIENT, value: {{ quote .Values.archive.recipient }}}
{{- end }}
{{- if .Values.zones }}
- name: TRIUNE_ZONE
  valueFrom:
    fieldRef:
      fieldPath: metadata.labels['topology.kubernetes.io/zone']
{{- end }}
{{ include "triune.login" . }}
{{- with .Values.bucket.endpoint }}
- {name: AWS_ENDPOINT_URL, value: {{ quote . }}}
{{- end }}
{{- with .Values.bucket.region }}
- {name: AWS_REGION, value: {{ quote . }}}
{{- end }}
{{- /* A URL can have a password, so it must not become part of the command line. */}}
{{- $pairs := list }}
{{- range $name, $source := .Values.sources }}
- name: SOURCE_{{ len $pairs }}
  valueFrom:
    secretKeyRef: {name: {{ quote $source.secret }}, key: {{ $source.key | default "url" | quote }}}
{{- $pairs = append $pairs (printf "%s=$(SOURCE_%d)" $name (len $pairs)) }}
{{- end }}
{{- with $pairs }}
- {name: TRIUNE_SOURCE, value: {{ join "," . | quote }}}
{{- end }}
{{- with .Values.extraEnv }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{- define "triune.volumes" -}}
- name: tls
  secret: {secretName: {{ include "triune.tlsSecret" . }}}
- name: root
  secret: {secretName: {{ include "triune.rootSecret" . }}}
{{- if include "triune.identity" . }}
- name: age
  secret: {secretName: {{ quote .Values.archive.identitySecret }}}
{{- end }}
{{- if .Values.oidc.inCluster }}
- name: oidc
  projected:
    sources:
      - serviceAccountToken: {path: token}
      - configMap: {name: kube-root-ca.crt}
{{- else if .Values.oidc.caSecret }}
- name: oidc
  secret:
    secretName: {{ quote .Values.oidc.caSecret }}
    items:
      - {key: ca.crt, path: ca.crt}
{{- end }}
{{- with .Values.extraVolumes }}
{{ toYaml . }}
{{- end }}
{{- end }}
