# Runs `triune recover` on the volume of a stopped member. Set the image and the claim, and see "Kubernetes" in the book.
apiVersion: v1
kind: Pod
metadata:
  name: triune-recover
spec:
  restartPolicy: Never
  # The volume may be bound to a node with taints.
  tolerations: [{operator: Exists, effect: NoSchedule}]
  imagePullSecrets: []    # as in your values
  securityContext:        # add runAsUser and runAsGroup if your podSecurityContext has others than the image
    runAsNonRoot: true
    seccompProfile:
      type: RuntimeDefault
  containers:
    - name: triune
      image: triune:0.5.0
      args: [recover, --force-new-cluster, --data-dir=/data/member]
      resources:          # as in your values
        requests: {cpu: 500m, memory: 2Gi}
        limits: {memory: 2Gi}
      securityContext:
        allowPrivilegeEscalation: false
        capabilities:
          drop: [ALL]
      volumeMounts:
        - {name: data, mountPath: /data}
  volumes:
    - name: data
      persistentVolumeClaim:
        claimName: data-triune-1
