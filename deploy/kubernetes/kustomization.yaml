# A server, workers that KEDA scales from zero, and a job for each release; see docs/kubernetes.md.
# They expect the secret "flowfabric", with the keys url, tokens.toml and scaler-token.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
# The URL in scaler.yaml names this namespace too.
namespace: flowfabric
resources:
  - migration.yaml
  - server.yaml
  - worker.yaml
  - scaler.yaml
# Build both from deploy/Containerfile, and copy your app into the worker's.
images:
  - name: flowfabric-server
    newName: registry.example.com/flowfabric-server
    newTag: "1"
  - name: flowfabric-worker
    newName: registry.example.com/flowfabric-worker
    newTag: "1"
