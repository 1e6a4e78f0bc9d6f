{{- /*
Gives the users their passwords and permissions. The image has no shell, so each user has an init container, and these run in
order. A standby gets its users from the archive.
*/}}
{{- $users := deepCopy .Values.users }}
{{- if .Values.monitoring.enabled }}
{{- $_ := set $users "prometheus" (dict "secret" (include "triune.monitoringSecret" .) "permissions" (list "--role=monitor")) }}
{{- end }}
{{- if and $users (not .Values.stopped) (not .Values.standby.url) }}
{{- $names := keys $users | sortAlpha }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "triune.name" . }}-users
  labels: {{- include "triune.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  # Without --wait, Helm starts it before the members are ready.
  backoffLimit: 6
  template:
    metadata:
      labels: {{ include "triune.jobLabels" . }}
    spec:
      {{- include "triune.pod" . | nindent 6 }}
      restartPolicy: Never
      initContainers:
        {{- range $n, $name := $names }}
        {{- $user := get $users $name }}
        - name: user-{{ $n }}
          {{- include "triune.client" $ | nindent 10 }}
          {{- if $user.secret }}
            - {name: user-{{ $n }}, mountPath: /etc/triune/user, readOnly: true}
          {{- end }}
          args:
            - user
            - set
            - {{ quote $name }}
            - --timeout=30s
            {{- if $user.secret }}
            - --new-password-file=/etc/triune/user/password
            {{- else if not (hasPrefix "oidc:" $name) }}
            - --no-password
            {{- end }}
            {{- range $user.permissions }}
            - {{ quote . }}
            {{- end }}
        {{- end }}
      containers:
        - name: triune
          {{- include "triune.client" . | nindent 10 }}
          args: [user, list, --timeout=30s]
      volumes:
        {{- include "triune.caVolume" . | nindent 8 }}
        {{- range $n, $name := $names }}
        {{- $user := get $users $name }}
        {{- with $user.secret }}
        - name: user-{{ $n }}
          secret:
            secretName: {{ quote . }}
            items:
              - {key: {{ $user.key | default "password" | quote }}, path: password}
        {{- end }}
        {{- end }}
{{- end }}
