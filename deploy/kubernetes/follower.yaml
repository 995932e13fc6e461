# Each node mirrors the group `crew` in /var/lib/trimaran-follower/crew. docs/operating/fleets.md has the steps.
apiVersion: v1
kind: Namespace
metadata:
  name: trimaran-follower
  labels:
    pod-security.kubernetes.io/enforce: privileged # no stricter level allows a folder and a port of the node
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: follower
  namespace: trimaran-follower
spec:
  selector:
    matchLabels: {app: trimaran-follower}
  updateStrategy:
    rollingUpdate: {maxUnavailable: 10%}
  template:
    metadata:
      labels: {app: trimaran-follower}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # The node makes the folder for root. If you prepare it for the user 10001 yourself, delete this container.
        - name: own-folder
          image: &image trimaran:0.2.0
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
        - name: follower
          image: *image
          args:
            - sync
            - add
            - crew
            - /data/crew
            - --foreground
            - --mode=mirror
            - --exec
            # Runs in this container after each version. This one tells the node's programs that the version is whole.
            - echo "$TRIMARAN_EVENT_VERSION" > "/data/$TRIMARAN_EVENT_NAME.version"
          env:
            - {name: TRIMARAN_KEY, valueFrom: {secretKeyRef: {name: trimaran-key, key: key}}}
            - {name: TRIMARAN_MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: TRIMARAN_HOME, value: /data/home} # on the node, so that the next pod is the same computer
            - {name: TRIMARAN_LISTEN, value: "0.0.0.0:7200"}
            # The node's address, which peers outside Kubernetes can reach, too. With IPv6: "https://[$(NODE_IP)]:7200".
            - {name: NODE_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
            - {name: TRIMARAN_ADVERTISE, value: "https://$(NODE_IP):7200"}
          ports:
            - {name: peers, containerPort: 7200, hostPort: 7200}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          # Ready: the node has the current version of every file, and no command has failed.
          # If not, `kubectl describe pod` says why.
          readinessProbe:
            exec: {command: [follower-ready]}
            periodSeconds: 30
            timeoutSeconds: 30
          # Alive: the peer answers. That needs no tracker, so an outage of the trackers restarts nothing.
          livenessProbe:
            exec: {command: [env, -u, TRIMARAN_KEY, trimaran, sync, list]}
            periodSeconds: 120
            timeoutSeconds: 60
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          volumeMounts: *mounts
      volumes:
        - name: data
          hostPath: {path: /var/lib/trimaran-follower, type: DirectoryOrCreate}
