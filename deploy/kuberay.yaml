# A Ray job on Kubernetes. It has not been run. See docs/how-to/clusters.md before you apply it.
apiVersion: ray.io/v1
kind: RayJob
metadata: {name: fedsim}
spec:
  entrypoint: >-
    fedsim run /scenario/scenario.yaml --set engine.address=auto --set engine.hosts=auto
    --set checkpoint.every=20 --set checkpoint.path=s3://lab/checkpoints
  shutdownAfterJobFinishes: true
  rayClusterSpec:
    rayVersion: "2.55.1"  # The image's version of Ray.
    enableInTreeAutoscaling: true
    headGroupSpec:
      rayStartParams: {num-cpus: "0"}
      template:
        spec:
          containers:
            - name: head
              image: registry.example.org/fedsim:latest
              envFrom: [{secretRef: {name: bucket}}]
              resources: {limits: {cpu: 2, memory: 8Gi}}
              volumeMounts: [{name: scenario, mountPath: /scenario}]
          volumes: [{name: scenario, configMap: {name: scenario}}]
    workerGroupSpecs:
      - groupName: workers
        replicas: 0
        minReplicas: 0
        maxReplicas: 8
        rayStartParams: {}
        template:
          spec:
            containers:
              - name: worker
                image: registry.example.org/fedsim:latest
                envFrom: [{secretRef: {name: bucket}}]
                resources: {limits: {cpu: 8, memory: 16Gi}}
