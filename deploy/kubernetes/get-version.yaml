# An init container downloads version 7 of crew/model before the application starts.
# See docs/guides/fleets.md for the steps.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: model-server
spec:
  replicas: 2
  selector:
    matchLabels: {app: model-server}
  template:
    metadata:
      labels: {app: model-server}
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        - name: get
          image: &image trimaran:1.3.0
          args: [get, crew/model@7, --output, /data/files, --replace]
          env:
            - {name: TRIMARAN_KEY, valueFrom: {secretKeyRef: {name: trimaran-key, key: key}}}
            - {name: TRIMARAN_MACHINE, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: TRIMARAN_HOME, value: /data/home}
          securityContext: &restricted
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
      containers:
        # Your application. It can read the files, but not the access key or the Trimaran home.
        - name: server
          image: *image
          command: [python3, -m, http.server, --directory, /files/model]
          securityContext: *restricted
          volumeMounts:
            - {name: data, mountPath: /files, subPath: files, readOnly: true}
      volumes:
        - name: data
          emptyDir: {}
