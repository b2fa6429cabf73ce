# A three-node cluster as a StatefulSet. Build the image from deploy/Dockerfile, push it, and set `image` below.
#
#   kubectl create namespace mainstem
#   kubectl -n mainstem create secret generic mainstem-token --from-literal=token="$(openssl rand -hex 32)"
#   mainstem key generate admin.key
#   kubectl -n mainstem create secret generic mainstem-admin --from-file=key=admin.key
#   kubectl -n mainstem apply -f deploy/kubernetes/cluster.yml
#   kubectl -n mainstem exec mainstem-0 -- mainstem cluster health --exit-when-healthy --nodes 3
#
# The cluster is closed: every client needs an API key, and admin.key is the key of the user `admin`. Commands that
# `kubectl exec` starts use that key. Create a user for each application; see docs/operate/access-control.md.
#
# Clients in the same namespace connect to mainstem:7411. MAINSTEM_INSECURE allows plaintext inside the Kubernetes
# cluster, and clients then need MAINSTEM_INSECURE_KEY or `insecure_key` to send their keys.
#
# For TLS, zones, NATS, gateways, backups and automatic draining, use the Helm chart; see docs/operate/kubernetes.md.
# Do not add TLS to this file in a rolling update: nodes with and without TLS cannot communicate.
#
# `kubectl scale` can add nodes. To remove nodes, run `mainstem node drain` and `mainstem node remove` for each of the
# highest-numbered pods. Then lower `replicas`, to no less than 3, and change the annotation in the same request:
#
#   kubectl -n mainstem patch statefulset mainstem \
#       -p '{"metadata": {"annotations": {"mainstem/drained": "'$(date +%s)'"}}, "spec": {"replicas": 3}}'

# DNS names of the nodes. They must resolve before the pods are ready, because the nodes become ready only after they
# have found each other.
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
# The client service, which routes to any ready node.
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
# Evict one node at a time, to keep a quorum.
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
  # Start all pods at once: the cluster is bootstrapped only after every node has confirmed that none exists.
  podManagementPolicy: Parallel
  # Time for clients to find a restarted node before a rolling update stops the next one.
  minReadySeconds: 10
  selector:
    matchLabels: { app.kubernetes.io/name: mainstem }
  template:
    metadata:
      labels: { app.kubernetes.io/name: mainstem }
    spec:
      # Otherwise Kubernetes sets variables such as MAINSTEM_PORT, which look like settings.
      enableServiceLinks: false
      # Time for a node to transfer its leaderships, drain its clients and close its store.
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
            # A pod with an empty volume, or with that of a removed node, joins as a new node if no quorum is at risk.
            - { name: MAINSTEM_REJOIN, value: "true" }
            - name: MAINSTEM_JOIN
              value: mainstem-0.mainstem-nodes:7412,mainstem-1.mainstem-nodes:7412,mainstem-2.mainstem-nodes:7412
            - { name: MAINSTEM_TOKEN_FILE, value: /etc/mainstem/token }
            - { name: MAINSTEM_ADMIN_KEY_FILE, value: /etc/mainstem/admin.key }
            - { name: MAINSTEM_LISTEN, value: "0.0.0.0:7411" }
            - { name: MAINSTEM_PEER_LISTEN, value: "0.0.0.0:7412" }
            - { name: MAINSTEM_MONITOR_LISTEN, value: "0.0.0.0:7413" }
            - { name: MAINSTEM_ADVERTISE_CLIENT, value: "$(MAINSTEM_NAME).mainstem-nodes:7411" }
            - { name: MAINSTEM_ADVERTISE_PEER, value: "$(MAINSTEM_NAME).mainstem-nodes:7412" }
            - name: NAMESPACE
              valueFrom:
                fieldRef: { fieldPath: metadata.namespace }
            - name: MAINSTEM_CONSOLE_HOSTS
              value: mainstem,mainstem.$(NAMESPACE),mainstem.$(NAMESPACE).svc,mainstem.$(NAMESPACE).svc.cluster.local
            - { name: MAINSTEM_INSECURE, value: "true" }
            # For `kubectl exec`.
            - { name: MAINSTEM_KEY_FILE, value: /etc/mainstem/admin.key }
            - { name: MAINSTEM_INSECURE_KEY, value: "1" }
          ports:
            - { name: clients, containerPort: 7411 }
            - { name: peers, containerPort: 7412 }
            - { name: monitor, containerPort: 7413 }
          # A restarted node is ready once its own replicas have caught up. A rolling update or an eviction therefore
          # waits until stopping the next node leaves a current quorum.
          readinessProbe:
            httpGet: { path: /readyz/restart, port: monitor }
            periodSeconds: 5
          # No livenessProbe: a node that cannot continue exits by itself, and a damaged or full one must not be killed.
          resources:
            requests: { cpu: "1", memory: 1Gi }
            limits: { memory: 2Gi }
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /var/lib/mainstem }
            - { name: secrets, mountPath: /etc/mainstem, readOnly: true }
      volumes:
        - name: secrets
          projected:
            defaultMode: 0440
            sources:
              - secret:
                  name: mainstem-token
                  items: [{ key: token, path: token }]
              - secret:
                  name: mainstem-admin
                  items: [{ key: key, path: admin.key }]
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 20Gi }
---
# The StatefulSet controller deletes surplus pods together, and ignores the disruption budget. This policy and its binding
# are cluster-scoped, and need Kubernetes 1.30. If you use another namespace, change it here.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: mainstem-scale
  labels: { app.kubernetes.io/name: mainstem }
spec:
  matchConstraints:
    namespaceSelector:
      matchLabels: { kubernetes.io/metadata.name: mainstem }
    resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [statefulsets, statefulsets/scale]
        resourceNames: [mainstem]
  validations:
    - expression: >-
        object.spec.?replicas.orValue(0) >= oldObject.spec.?replicas.orValue(0) ||
        !(object.metadata.?annotations[?'mainstem/drained'].orValue('') in
        ['', oldObject.metadata.?annotations[?'mainstem/drained'].orValue('')])
      message: >-
        deleting Mainstem pods that are not drained can cost a quorum; run `mainstem node drain` and `mainstem node remove`
        for each, and then change `replicas` together with the annotation mainstem/drained
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: mainstem-scale
  labels: { app.kubernetes.io/name: mainstem }
spec:
  policyName: mainstem-scale
  validationActions: [Deny]
