# One mirror of a Kafka cluster. docs/setup/service.md explains how to use it.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: tierd
  # For workload identity, enable one annotation. EKS Pod Identity needs none.
  annotations:
    # eks.amazonaws.com/role-arn: arn:aws:iam::ACCOUNT:role/tierd
    # azure.workload.identity/client-id: CLIENT_ID
---
apiVersion: v1
kind: Service
metadata:
  name: tierd
  labels: {app: tierd}
spec:
  clusterIP: None
  selector: {app: tierd}
  ports:
    - {name: http, port: 9644}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tierd
spec:
  serviceName: tierd
  # A prefix of the bucket has one owner: the pod's name together with its volume.
  replicas: 1
  # With the default policy, a corrected manifest would not replace a pod that cannot start.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: tierd}
  template:
    metadata:
      labels:
        app: tierd
        # azure.workload.identity/use: "true"
    spec:
      serviceAccountName: tierd
      # tierd does not use the Kubernetes API. Workload identity mounts a token of its own.
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 45
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: tierd
          image: registry.example.com/tierd:0.4.0
          args: [serve]
          env:
            - {name: TIERD_MODE, value: mirror}
            - {name: TIERD_MIRROR_BOOTSTRAP, value: "kafka:9092"}
            - {name: TIERD_MIRROR_CLIENT_CONFIG, value: /etc/tierd/kafka/client.properties}
            - {name: TIERD_REMOTE_URL, value: "s3://archive/prod/"}
            # For the probes and Prometheus. No records are served.
            - {name: TIERD_HTTP_ADDRESS, value: "0.0.0.0:9644"}
            - {name: TIERD_HTTP_ALLOW_ANONYMOUS, value: "true"}
          envFrom:
            # Static keys for the bucket, if there is no workload identity.
            - secretRef: {name: tierd-bucket, optional: true}
          ports:
            - {name: http, containerPort: 9644}
          # The port opens after log recovery and the scan of the bucket. A restart would repeat them, so allow a day.
          startupProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 5
            timeoutSeconds: 10
            failureThreshold: 17280
          livenessProbe:
            httpGet: {path: /health, port: http}
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 6
          resources:
            requests: {cpu: 500m, memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/tierd}
            # A mount with subPath would not receive renewed certificates.
            - {name: kafka, mountPath: /etc/tierd/kafka, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: kafka
          secret: {secretName: tierd-kafka}
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 100Gi}
