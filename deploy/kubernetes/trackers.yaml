# A three-node tracker cluster with stable DNS names. See docs/guides/containers.md for the steps.
apiVersion: v1
kind: Service
metadata:
  name: trimaran
spec:
  clusterIP: None
  publishNotReadyAddresses: true # Nodes must find each other before they can become ready.
  selector: {app: trimaran}
  ports:
    - {name: https, port: 7000}
    - {name: raft, port: 7100}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: trimaran
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: trimaran}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: trimaran
spec:
  serviceName: trimaran
  replicas: 3
  podManagementPolicy: Parallel # Readiness needs a quorum, so an ordered start would deadlock.
  selector:
    matchLabels: {app: trimaran}
  template:
    metadata:
      labels: {app: trimaran}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        # A tracker takes files whose owner was set again for a copy, and then cannot vote until it has caught up.
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: trimaran}
      containers:
        - name: tracker
          image: trimaran:1.3.0
          # A pod with an empty volume waits instead of exiting, because `kubectl exec` needs a running container.
          command:
            - sh
            - -c
            - |
              trap 'exit 1' TERM
              if [ ! -e /data/node/cluster.json ]; then
                echo "Error: this volume has no node. Waiting for 'trimaran tracker init'; see docs/guides/containers.md." >&2
              fi
              until [ -e /data/node/cluster.json ]; do sleep 1; done
              exec trimaran tracker run
          env:
            - {name: TRIMARAN_NODE_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: TRIMARAN_HTTP, value: "$(TRIMARAN_NODE_ID).trimaran.$(NAMESPACE).svc:7000"}
            - {name: TRIMARAN_RAFT, value: "$(TRIMARAN_NODE_ID).trimaran.$(NAMESPACE).svc:7100"}
            # The host name of the load balancer, for users outside Kubernetes:
            # - {name: TRIMARAN_NAME, value: trackers.example}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          readinessProbe:
            httpGet: {path: /readyz, port: 7000, scheme: HTTPS}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: 4Gi}  # The connection limit and the space quota follow from this.
          volumeMounts:
            - {name: data, mountPath: /data}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 2Gi}
