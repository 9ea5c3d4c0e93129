# The coordinator, and the default method's syncer: about 10 bytes per trained parameter, plus 1 GB.
apiVersion: v1
kind: Service
metadata: {name: coordinator}
spec:
  type: ClusterIP  # LoadBalancer for sites outside this cluster
  selector: {job-name: coordinator}
  ports: [{port: 7700}]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: coordinator}
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 100Gi}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: coordinator}
spec:
  backoffLimit: 2147483647  # never give up; the default is 6 restarts
  podReplacementPolicy: Failed  # a new pod starts only when the old one has ended
  template:
    spec:
      restartPolicy: OnFailure
      terminationGracePeriodSeconds: 120
      securityContext: {fsGroup: 1000, fsGroupChangePolicy: OnRootMismatch}
      containers:
        - name: coordinator
          image: your/image
          command: [gossamer, start, /secret/coordinator.json, --out, /state]
          resources:
            requests: {cpu: 4}
            limits: {memory: 32Gi}
          volumeMounts:
            - {name: secret, mountPath: /secret, readOnly: true}
            - {name: state, mountPath: /state}
      volumes:
        - {name: secret, secret: {secretName: coordinator, defaultMode: 0400}}
        - {name: state, persistentVolumeClaim: {claimName: coordinator}}
