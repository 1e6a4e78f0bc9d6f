# For clients: the members that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "triune.name" . }}
  labels: {{- include "triune.labels" . | nindent 4 }}
spec:
  selector: {{- include "triune.selector" . | nindent 4 }}
  ports: {{- include "triune.ports" . | nindent 4 }}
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
    {{- include "triune.ports" . | nindent 4 }}
