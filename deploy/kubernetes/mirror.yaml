# Mirrors the group `crew` to /var/lib/trimaran-mirror/crew on every Kubernetes node.
# See docs/guides/fleets.md for the steps.
apiVersion: v1
kind: Namespace
metadata:
  name: trimaran-mirror
  labels:
    pod-security.kubernetes.io/enforce: privileged # Stricter levels forbid hostPath and hostPort.
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: mirror
  namespace: trimaran-mirror
spec:
  selector:
    matchLabels: {app: trimaran-mirror}
  updateStrategy:
    rollingUpdate: {maxUnavailable: 10%}
  template:
    metadata:
      labels: {app: trimaran-mirror}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # The kubelet creates the directory as root. Delete this container if you create it for UID 10001.
        - name: own-folder
          image: &image trimaran:1.3.0
          command: [chown, "10001:10001", /data]
          securityContext:
            runAsNonRoot: false
            runAsUser: 0
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL], add: [CHOWN]}
          volumeMounts: &mounts
            - {name: data, mountPath: /data}
      containers:
        - name: mirror
          image: *image
          args:
            - sync
            - add
            - crew
            - /data/crew
            - --foreground
            - --mode=mirror
            - --exec
            # Runs in this container after each new version. This example writes a marker file, which tells
            # programs on the node that the version is complete.
            - echo "$TRIMARAN_EVENT_VERSION" > "/data/$TRIMARAN_EVENT_NAME.version"
          env:
            - {name: TRIMARAN_KEY, valueFrom: {secretKeyRef: {name: trimaran-key, key: key}}}
            - {name: TRIMARAN_MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: TRIMARAN_HOME, value: /data/home} # On the host, so that a new pod is the same device.
            - {name: TRIMARAN_LISTEN, value: "0.0.0.0:7200"}
            # Advertise the node's IP address, which peers outside Kubernetes can also reach.
            # For IPv6, use "https://[$(NODE_IP)]:7200".
            - {name: NODE_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
            - {name: TRIMARAN_ADVERTISE, value: "https://$(NODE_IP):7200"}
          ports:
            - {name: peers, containerPort: 7200, hostPort: 7200}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          # The pod is ready when it has the current version of every file and no command has failed.
          # Otherwise `kubectl describe pod` shows the reason.
          readinessProbe:
            exec: {command: [mirror-ready]}
            periodSeconds: 30
            timeoutSeconds: 30
          # This probe only queries the local daemon, so a tracker outage does not restart the pods.
          livenessProbe:
            exec: {command: [env, -u, TRIMARAN_KEY, trimaran, sync, list]}
            periodSeconds: 120
            timeoutSeconds: 60
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          volumeMounts: *mounts
      volumes:
        - name: data
          hostPath: {path: /var/lib/trimaran-mirror, type: DirectoryOrCreate}
