# A three-node tracker cluster with stable DNS names. See docs/guides/install.md for the steps.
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
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: trimaran}
      initContainers:
        - name: init
          image: &image trimaran:0.2.0
          command: [init-node]
          env:
            - {name: TRIMARAN_NODE_ID, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
            - {name: TRIMARAN_HTTP, value: "$(TRIMARAN_NODE_ID).trimaran.$(NAMESPACE).svc:7000"}
            - {name: TRIMARAN_RAFT, value: "$(TRIMARAN_NODE_ID).trimaran.$(NAMESPACE).svc:7100"}
            - {name: FIRST_NODE, value: trimaran-0}
            - {name: JOIN_WITH, value: /operator}
          securityContext: &restricted
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: operator, mountPath: /operator, readOnly: true}
      containers:
        - name: tracker
          image: *image
          securityContext: *restricted
          readinessProbe:
            httpGet: {path: /readyz, port: 7000, scheme: HTTPS}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: 4Gi}  # The connection limit and the space quota follow from this.
          volumeMounts:
            - {name: data, mountPath: /data}
      volumes:
        - name: operator
          secret: {secretName: trimaran-operator, optional: true}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 2Gi}
