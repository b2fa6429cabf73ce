# Three nodes as a StatefulSet. Build the image first (deploy/Dockerfile), put it where the cluster finds it, and name it below.
#
#   kubectl create namespace mainstem
#   kubectl -n mainstem create secret generic mainstem-token --from-literal=token="$(openssl rand -hex 32)"
#   kubectl -n mainstem apply -f deploy/kubernetes/cluster.yml
#   kubectl -n mainstem exec mainstem-0 -- mainstem cluster health --exit-when-healthy --nodes 3
#
# Clients in the same namespace use mainstem:7411. MAINSTEM_INSECURE allows plain text within the Kubernetes cluster. For TLS,
# mount a secret with tls.crt, tls.key and ca.crt, set MAINSTEM_TLS_CERT, MAINSTEM_TLS_KEY and MAINSTEM_TLS_PEER_CA to its files, and
# have the certificate signed for mainstem, mainstem-0.mainstem-nodes, mainstem-1.mainstem-nodes and mainstem-2.mainstem-nodes, to be
# used by servers and clients. A renewed secret is used by itself within a minute or two.

# Names of the nodes. They must resolve before a node is ready: none is before all have found each other.
apiVersion: v1
kind: Service
metadata:
  name: mainstem-nodes
  labels: { app.kubernetes.io/name: mainstem }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: mainstem }
  ports:
    - { name: clients, port: 7411 }
    - { name: peers, port: 7412 }
---
# For clients: any node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: mainstem
  labels: { app.kubernetes.io/name: mainstem }
spec:
  selector: { app.kubernetes.io/name: mainstem }
  ports:
    - { name: clients, port: 7411, appProtocol: kubernetes.io/h2c }
---
# Nodes that are moved by Kubernetes go one at a time: a quorum stays.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: mainstem
  labels: { app.kubernetes.io/name: mainstem }
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: mainstem }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: mainstem
  labels: { app.kubernetes.io/name: mainstem }
spec:
  serviceName: mainstem-nodes
  replicas: 3
  # All at once: one of them founds the cluster when all have said that there is none.
  podManagementPolicy: Parallel
  # In a rolling update the next node waits until this one has caught up, as a rule. To be sure, use `updateStrategy: OnDelete`, and
  # delete a pod when `mainstem cluster health` says that all is well.
  minReadySeconds: 30
  selector:
    matchLabels: { app.kubernetes.io/name: mainstem }
  template:
    metadata:
      labels: { app.kubernetes.io/name: mainstem }
    spec:
      # Otherwise Kubernetes sets variables such as MAINSTEM_PORT, which look like settings.
      enableServiceLinks: false
      # A node hands over what it leads, lets its clients go and closes its store.
      terminationGracePeriodSeconds: 90
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      # One pod per host: a host with two of the three pods would hold a quorum. With fewer hosts than pods, a pod stays Pending.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app.kubernetes.io/name: mainstem }
      containers:
        - name: mainstem
          image: mainstem:latest
          args: [server]
          env:
            - name: MAINSTEM_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
            - { name: MAINSTEM_CLUSTER_NAME, value: kubernetes }
            - { name: MAINSTEM_BOOTSTRAP, value: "true" }
            - name: MAINSTEM_JOIN
              value: mainstem-0.mainstem-nodes:7412,mainstem-1.mainstem-nodes:7412,mainstem-2.mainstem-nodes:7412
            - { name: MAINSTEM_TOKEN_FILE, value: /etc/mainstem/token }
            - { name: MAINSTEM_LISTEN, value: "0.0.0.0:7411" }
            - { name: MAINSTEM_PEER_LISTEN, value: "0.0.0.0:7412" }
            - { name: MAINSTEM_MONITOR_LISTEN, value: "0.0.0.0:7413" }
            - { name: MAINSTEM_ADVERTISE_CLIENT, value: "$(MAINSTEM_NAME).mainstem-nodes:7411" }
            - { name: MAINSTEM_ADVERTISE_PEER, value: "$(MAINSTEM_NAME).mainstem-nodes:7412" }
            - { name: MAINSTEM_INSECURE, value: "true" }
          ports:
            - { name: clients, containerPort: 7411 }
            - { name: peers, containerPort: 7412 }
            - { name: monitor, containerPort: 7413 }
          readinessProbe:
            httpGet: { path: /readyz, port: monitor }
            periodSeconds: 5
          # No livenessProbe: a node that cannot go on ends by itself, and one that is damaged or short of space must not be killed.
          resources:
            requests: { cpu: "1", memory: 1Gi }
            limits: { memory: 2Gi }
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/mainstem }
            - { name: token, mountPath: /etc/mainstem, readOnly: true }
      volumes:
        - name: token
          secret:
            secretName: mainstem-token
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 20Gi }
