# The workers of all the app's lanes and Celery queues. scaler.yaml sets their number, so there is no "replicas".
apiVersion: apps/v1
kind: Deployment
metadata:
  name: flowfabric-worker
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: flowfabric-worker}
  template:
    metadata:
      labels: {app.kubernetes.io/name: flowfabric-worker}
    spec:
      # More than the drain timeout and the 25 seconds that the rest of a shutdown may take.
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: worker
          image: flowfabric-worker
          args: [worker, "app:ff"]
          env:
            - name: FF_URL
              valueFrom:
                secretKeyRef: {name: flowfabric, key: url}
            # The concurrency is in scaler.yaml too.
            - {name: FF_WORKER_CONCURRENCY, value: "16"}
            # Scaling down stops busy workers too, so keep this above your longest step.
            - {name: FF_DRAIN_TIMEOUT, value: 30s}
            # Below the container's limit, so that a worker that leaks drains before it is killed.
            - {name: FF_MAX_MEMORY, value: 768MiB}
          ports:
            - {name: metrics, containerPort: 9464}
            - {name: health, containerPort: 9465}
          startupProbe:
            httpGet: {path: /healthz, port: health}
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 60
          readinessProbe:
            httpGet: {path: /readyz, port: health}
            timeoutSeconds: 3
          livenessProbe:
            httpGet: {path: /healthz, port: health}
            timeoutSeconds: 3
          resources:
            requests: {cpu: 500m, memory: 512Mi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tmp
          emptyDir: {}
