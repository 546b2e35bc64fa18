# Runs once for each release. A job cannot be changed, so delete the last one before you apply a new image.
apiVersion: batch/v1
kind: Job
metadata:
  name: flowfabric-migration
spec:
  template:
    spec:
      restartPolicy: Never
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: migrate
          image: flowfabric-worker
          args: [migrate]
          # Name another secret here if only this job's database user may change the schema.
          env:
            - name: FF_URL
              valueFrom:
                secretKeyRef: {name: flowfabric, key: url}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
      containers:
        # Only a worker publishes the handlers' options and schedules, and none may be running.
        # Give this one the same settings and secrets as those of worker.yaml, because it also claims runs.
        - name: publish
          image: flowfabric-worker
          args: [worker, "app:ff", --max-idle, 0s, --max-time, 30s]
          env:
            - name: FF_URL
              valueFrom:
                secretKeyRef: {name: flowfabric, key: url}
          resources:
            requests: {cpu: 500m, memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tmp
          emptyDir: {}
