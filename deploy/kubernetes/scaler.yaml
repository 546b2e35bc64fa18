# KEDA starts a worker for every 16 runs that are running or could start, and stops the last when there is none.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: flowfabric-worker
spec:
  scaleTargetRef:
    name: flowfabric-worker
  minReplicaCount: 0
  # A busy worker holds up to nine connections to PostgreSQL.
  maxReplicaCount: 8
  pollingInterval: 5
  cooldownPeriod: 300
  # Workers do not need the server, so keep those that run, and at least one, while it does not answer.
  fallback:
    failureThreshold: 3
    replicas: 1
    behavior: currentReplicasIfHigher
  triggers:
    - type: metrics-api
      metricType: AverageValue
      metadata:
        # KEDA asks from another namespace, so the host name includes this one.
        # This counts all lanes. For workers with FF_WORKER_LANES, add ?lane=NAME.
        url: http://flowfabric-server.flowfabric.svc:9090/v1/view/demand
        valueLocation: demand
        targetValue: "16"
        authMode: bearer
      authenticationRef:
        name: flowfabric-scaler
---
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: flowfabric-scaler
spec:
  secretTargetRef:
    # A token of tokens.toml with the role "read", for the workers' FlowFabric namespace.
    - {parameter: token, name: flowfabric, key: scaler-token}
