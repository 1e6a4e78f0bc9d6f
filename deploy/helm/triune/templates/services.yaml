# For clients: the members that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "triune.name" . }}
  labels: {{- include "triune.labels" . | nindent 4 }}
spec:
  selector: {{- include "triune.selector" . | nindent 4 }}
  ports:
    - {name: admin, port: 8379}
    {{- include "triune.dataPorts" . | nindent 4 }}
---
# A DNS name for each member. Members must find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "triune.name" . }}-members
  labels: {{- include "triune.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "triune.selector" . | nindent 4 }}
  ports:
    - {name: peer, port: 2380}
    - {name: admin, port: 8379}
    {{- include "triune.dataPorts" . | nindent 4 }}
{{- if .Values.external.domain }}
{{- /* Kafka and Redis Cluster clients connect to each member, so each has a load balancer besides that of the cluster. */}}
{{- $cluster := include "triune.name" . }}
{{- $names := list $cluster }}
{{- range until (int .Values.replicas) }}
{{- $names = append $names (printf "%s-%d" $cluster .) }}
{{- end }}
{{- range $names }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ . }}-external
  labels: {{- include "triune.labels" $ | nindent 4 }}
  annotations:
    external-dns.alpha.kubernetes.io/hostname: {{ . }}.{{ $.Values.external.domain }}
    {{- with $.Values.external.annotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  type: LoadBalancer
  loadBalancerSourceRanges: {{ toJson $.Values.external.sourceRanges }}
  # It keeps the client's address, for the network policy, the audit log and the delays after wrong passwords.
  externalTrafficPolicy: Local
  selector:
    {{- include "triune.selector" $ | nindent 4 }}
    {{- if ne . $cluster }}
    statefulset.kubernetes.io/pod-name: {{ . }}
    {{- end }}
  ports: {{- include "triune.dataPorts" $ | nindent 4 }}
{{- end }}
{{- end }}
