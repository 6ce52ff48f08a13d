# An S3 gateway at http://keelfs-gateway.keelfs, beside the Helm chart. docs/guides/gateway.md creates its two Secrets.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: keelfs-gateway
  namespace: keelfs
spec:
  replicas: 1  # all parts of a multipart upload must reach the same pod
  selector:
    matchLabels: {app.kubernetes.io/name: keelfs, app.kubernetes.io/component: gateway}
  template:
    metadata:
      labels: {app.kubernetes.io/name: keelfs, app.kubernetes.io/component: gateway}
    spec:
      enableServiceLinks: false  # they would be variables that begin with KEELFS_, like the settings
      automountServiceAccountToken: false
      securityContext: {fsGroup: 65532}
      containers:
        - name: gateway
          image: localhost/keelfs:0.2.0
          # For WebDAV, write webdav in place of s3. For HTTPS, mount a TLS Secret and give --https-cert and --https-key.
          args: [gateway, s3, "keel://$(SERVERS)/main", --keys=/keys/keys.toml, "--listen=0.0.0.0:7440", --plain-http]
          env:
            - {name: SERVERS, valueFrom: {secretKeyRef: {name: keelfs-client-analytics, key: servers}}}
            - {name: KEELFS_TLS_CA, value: /analytics/ca.crt}
            - {name: KEELFS_CACHE_DIR, value: /tmp/cache}
            - {name: KEELFS_CACHE_SIZE, value: 4GiB}
          readinessProbe:
            httpGet: {path: /.keelfs/health, port: 7440}
            periodSeconds: 2
          resources:
            requests: {cpu: 500m, memory: 1Gi}
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          volumeMounts:
            - {name: keys, mountPath: /keys}
            - {name: analytics, mountPath: /analytics}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: keys, secret: {secretName: keelfs-gateway, defaultMode: 0440}}
        - {name: analytics, secret: {secretName: keelfs-client-analytics, defaultMode: 0440}}
        - {name: tmp, emptyDir: {}}
---
apiVersion: v1
kind: Service
metadata:
  name: keelfs-gateway
  namespace: keelfs
spec:
  selector: {app.kubernetes.io/name: keelfs, app.kubernetes.io/component: gateway}
  ports:
    - {name: http, port: 80, targetPort: 7440}
