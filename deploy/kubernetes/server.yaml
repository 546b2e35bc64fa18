# The server reports the demand, and fires timers and schedules while there is no worker. Keep it running.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: flowfabric-server
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: flowfabric-server}
  template:
    metadata:
      labels: {app.kubernetes.io/name: flowfabric-server}
    spec:
      # The preStop pause, and FF_SHUTDOWN_TIMEOUT_MS once for requests and once for background duties.
      terminationGracePeriodSeconds: 45
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: server
          image: flowfabric-server
          args: [server]
          env:
            - name: FF_URL
              valueFrom:
                secretKeyRef: {name: flowfabric, key: url}
            - name: FF_TOKENS_FILE
              value: /etc/flowfabric/tokens.toml
          ports:
            - {name: http, containerPort: 9090}
            - {name: metrics, containerPort: 9464}
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 60
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            timeoutSeconds: 3
          # A server's /healthz fails while the store is down, which a restart does not fix.
          livenessProbe:
            tcpSocket: {port: http}
          lifecycle:
            # Load balancers need a moment to notice that the pod is going away.
            preStop:
              sleep: {seconds: 5}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tokens, mountPath: /etc/flowfabric, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tokens
          secret:
            secretName: flowfabric
            items:
              - {key: tokens.toml, path: tokens.toml}
        - name: tmp
          emptyDir: {}
---
# Metrics need no token, so the service leaves their port out.
apiVersion: v1
kind: Service
metadata:
  name: flowfabric-server
spec:
  selector: {app.kubernetes.io/name: flowfabric-server}
  ports:
    - {name: http, port: 9090, targetPort: http}
