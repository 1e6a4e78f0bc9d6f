# The list of members is not in the pod template, so scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "triune.name" . }}
  labels: {{- include "triune.labels" . | nindent 4 }}
data:
  members: {{ include "triune.founders" . | quote }}
  join: {{ include "triune.join" . | quote }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "triune.name" . }}
  labels: {{- include "triune.labels" . | nindent 4 }}
spec:
  replicas: {{ ternary 0 .Values.replicas .Values.stopped }}
  serviceName: {{ include "triune.name" . }}-members
  # No pod is ready before a quorum runs. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "triune.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "triune.selector" . | nindent 8 }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      {{- include "triune.pod" . | nindent 6 }}
      # A leader may need five minutes to copy the cache's memory databases to its successor.
      terminationGracePeriodSeconds: 330
      {{- if .Values.affinity }}
      affinity: {{ toJson .Values.affinity }}
      {{- else }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "triune.selector" . | nindent 20 }}
      {{- end }}
      {{- if .Values.zones }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: {{- include "triune.selector" . | nindent 14 }}
      {{- end }}
      containers:
        - {{- include "triune.container" . | nindent 10 }}
          args:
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
            {{- with (.Values.bucket).url }}
            - "--mq-bucket={{ . }}"
            {{- end }}
            {{- with (.Values.archive).url }}
            - "--archive={{ . }}"
            - "--archive-keep={{ $.Values.archive.keep }}"
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          {{- with (.Values.bucket).secret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: MEMBERS
              valueFrom:
                configMapKeyRef:
                  name: {{ include "triune.name" . }}
                  key: members
            - name: JOIN
              valueFrom:
                configMapKeyRef:
                  name: {{ include "triune.name" . }}
                  key: join
            {{- if .Values.zones }}
            - name: TRIUNE_MQ_RACK
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            {{- end }}
            {{- include "triune.login" . | nindent 12 }}
            {{- with (.Values.bucket).endpoint }}
            - {name: AWS_ENDPOINT_URL, value: {{ quote . }}}
            {{- end }}
            {{- with (.Values.bucket).region }}
            - {name: AWS_REGION, value: {{ quote . }}}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: peer, containerPort: 2380}
            {{- include "triune.ports" . | replace "port:" "containerPort:" | nindent 12 }}
          # It fails only if a thread is stuck. A restart helps no member that is busy, waits for the others or reads its data.
          livenessProbe:
            httpGet: {scheme: HTTPS, port: admin, path: /healthz}
            timeoutSeconds: 5
            failureThreshold: 6
          # It passes when all ports serve, and the member votes in its groups and has caught up. Only this holds back a rolling update.
          readinessProbe:
            httpGet: {scheme: HTTPS, port: etcd, path: /readyz}
            periodSeconds: 5
            timeoutSeconds: 5
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tls, mountPath: /etc/triune/tls, readOnly: true}
            - {name: root, mountPath: /etc/triune/root, readOnly: true}
      volumes:
        - name: tls
          secret:
            secretName: {{ include "triune.tlsSecret" . }}
        - name: root
          secret:
            secretName: {{ include "triune.rootSecret" . }}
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
