# Runs `triune recover` on the volume of a stopped member. Set the image and the claim, and see "Recovery on Kubernetes" in the book.
apiVersion: v1
kind: Pod
metadata:
  name: triune-recover
spec:
  restartPolicy: Never
  securityContext:
    runAsNonRoot: true
    seccompProfile:
      type: RuntimeDefault
  containers:
    - name: triune
      image: triune:0.3.0
      args: [recover, --force-new-cluster, --data-dir=/data/member]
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
