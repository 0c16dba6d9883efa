# dwcp-operator podMonitor=true priorityClassName=high console.enabled=true console.tlsSecret=console-tls crds.enabled=false
---
# Source: dwcp-operator/templates/rbac.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: trial
  namespace: somewhere
  labels:
    app.kubernetes.io/name: dwcp-operator
    app.kubernetes.io/instance: trial
    app.kubernetes.io/component: operator
    app.kubernetes.io/part-of: dwcp
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "dwcp-operator-VERSION"
automountServiceAccountToken: false
---
# Source: dwcp-operator/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: trial
  labels:
    app.kubernetes.io/name: dwcp-operator
    app.kubernetes.io/instance: trial
    app.kubernetes.io/component: operator
    app.kubernetes.io/part-of: dwcp
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "dwcp-operator-VERSION"
rules:
  - apiGroups: [dwcp.dev]
    resources: [dwcpclusters, dwcpbackups]
    verbs: [get, list, watch]
  - apiGroups: [dwcp.dev]
    resources: [dwcpclusters/status, dwcpbackups/status]
    verbs: [update]
  # An owner reference that blocks the owner's deletion needs this permission.
  - apiGroups: [dwcp.dev]
    resources: [dwcpclusters/finalizers, dwcpbackups/finalizers]
    verbs: [update]
  # Pods that have lost their owner or their labels are patched.
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, watch, create, patch, delete]
  # Rolling updates evict Pods as a drain does, so that together they respect the disruption budget.
  - apiGroups: [""]
    resources: [pods/eviction]
    verbs: [create]
  # The operator deletes only the claims of replicas that never joined.
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, list, watch, create, patch, delete]
  # A recovery first checks that the new cluster fits.
  - apiGroups: [""]
    resources: [resourcequotas]
    verbs: [list]
  # By name only: the operator cannot list Secrets.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get, create, patch, delete]
  # The operator watches only objects with its label, but RBAC cannot limit a watch by label.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [""]
    resources: [serviceaccounts]
    verbs: [get, list, watch, create, patch]
  # Gateways are removed when spec.gateway is removed.
  - apiGroups: [""]
    resources: [services]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [apps]
    resources: [deployments]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [policy]
    resources: [poddisruptionbudgets]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [monitoring.coreos.com]
    resources: [podmonitors, prometheusrules]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [cert-manager.io]
    resources: [certificates]
    verbs: [get, list, watch, create, patch, delete]
  # Only Events say why a claim gets no volume, or why a volume is not mounted.
  - apiGroups: [""]
    resources: [events]
    verbs: [list]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create]
  # To spread members, and to notice that a member's node is cordoned or gone.
  - apiGroups: [""]
    resources: [nodes]
    verbs: [list]
  # To see whether a member's volume can follow it to another node.
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get]
---
# Source: dwcp-operator/templates/user-roles.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: trial-view
  labels:
    app.kubernetes.io/name: dwcp-operator
    app.kubernetes.io/instance: trial
    app.kubernetes.io/component: operator
    app.kubernetes.io/part-of: dwcp
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "dwcp-operator-VERSION"
    rbac.authorization.k8s.io/aggregate-to-view: "true"
rules:
  - apiGroups: [dwcp.dev]
    resources: [dwcpclusters, dwcpbackups]
    verbs: [get, list, watch]
  - apiGroups: [dwcp.dev]
    resources: [dwcpclusters/scale, dwcpclusters/status, dwcpbackups/status]
    verbs: [get]
---
# Source: dwcp-operator/templates/user-roles.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: trial-edit
  labels:
    app.kubernetes.io/name: dwcp-operator
    app.kubernetes.io/instance: trial
    app.kubernetes.io/component: operator
    app.kubernetes.io/part-of: dwcp
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "dwcp-operator-VERSION"
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
rules:
  - apiGroups: [dwcp.dev]
    resources: [dwcpclusters, dwcpbackups]
    verbs: [get, list, watch, create, update, patch, delete, deletecollection]
  - apiGroups: [dwcp.dev]
    resources: [dwcpclusters/scale]
    verbs: [get, update, patch]
  # The operator trusts the status, so nobody else may write it.
  - apiGroups: [dwcp.dev]
    resources: [dwcpclusters/status, dwcpbackups/status]
    verbs: [get]

---
# Source: dwcp-operator/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: trial
  labels:
    app.kubernetes.io/name: dwcp-operator
    app.kubernetes.io/instance: trial
    app.kubernetes.io/component: operator
    app.kubernetes.io/part-of: dwcp
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "dwcp-operator-VERSION"
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: trial
subjects:
  - kind: ServiceAccount
    name: trial
    namespace: somewhere

---
# Source: dwcp-operator/templates/rbac.yaml
# In the operator's own namespace: the Lease for leader election, and the pull secrets that it copies.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: trial-lease
  namespace: somewhere
  labels:
    app.kubernetes.io/name: dwcp-operator
    app.kubernetes.io/instance: trial
    app.kubernetes.io/component: operator
    app.kubernetes.io/part-of: dwcp
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "dwcp-operator-VERSION"
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [dwcp-operator]
    verbs: [get, update]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
---
# Source: dwcp-operator/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: trial-lease
  namespace: somewhere
  labels:
    app.kubernetes.io/name: dwcp-operator
    app.kubernetes.io/instance: trial
    app.kubernetes.io/component: operator
    app.kubernetes.io/part-of: dwcp
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "dwcp-operator-VERSION"
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: trial-lease
subjects:
  - kind: ServiceAccount
    name: trial
    namespace: somewhere
---
# Source: dwcp-operator/templates/console.yaml
apiVersion: v1
kind: Service
metadata:
  name: trial-console
  namespace: somewhere
  labels:
    app.kubernetes.io/name: dwcp-console
    app.kubernetes.io/instance: trial
spec:
  ipFamilyPolicy: PreferDualStack
  selector:
    app.kubernetes.io/name: dwcp-console
    app.kubernetes.io/instance: trial
  ports:
    - name: https
      port: 443
      targetPort: https

---
# Source: dwcp-operator/templates/service.yaml
apiVersion: v1
kind: Service
metadata:
  name: trial-metrics
  namespace: somewhere
  labels:
    app.kubernetes.io/name: dwcp-operator
    app.kubernetes.io/instance: trial
    app.kubernetes.io/component: operator
    app.kubernetes.io/part-of: dwcp
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "dwcp-operator-VERSION"
spec:
  ipFamilyPolicy: PreferDualStack
  selector:
    app.kubernetes.io/name: dwcp-operator
    app.kubernetes.io/instance: trial
  ports:
    - name: http
      port: 8080
      targetPort: http

---
# Source: dwcp-operator/templates/console.yaml
# The console has no ServiceAccount token and no Role. It acts with each user's own token.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: trial-console
  namespace: somewhere
  labels:
    app.kubernetes.io/name: dwcp-console
    app.kubernetes.io/instance: trial
spec:
  # Sessions are kept in memory.
  replicas: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: dwcp-console
      app.kubernetes.io/instance: trial
  template:
    metadata:
      labels:
        app.kubernetes.io/name: dwcp-console
        app.kubernetes.io/instance: trial
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 10
      securityContext:
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: console
          image: "dwcp:VERSION"
          command:
            - dwcp
            - console
            - --api-authority=/etc/dwcp/kubernetes/ca.crt
            - --tls-certificate=/etc/dwcp/tls/tls.crt
            - --tls-key=/etc/dwcp/tls/tls.key
          ports:
            - name: https
              containerPort: 8090
          readinessProbe:
            httpGet: {path: /readyz, port: https, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 5
          resources:
            requests:
              cpu: 20m
              memory: 160Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: kubernetes, mountPath: /etc/dwcp/kubernetes, readOnly: true}
            - {name: tls, mountPath: /etc/dwcp/tls, readOnly: true}
      volumes:
        - name: kubernetes
          configMap: {name: kube-root-ca.crt}
        - name: tls
          secret: {secretName: "console-tls"}
---
# Source: dwcp-operator/templates/deployment.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: trial
  namespace: somewhere
  labels:
    app.kubernetes.io/name: dwcp-operator
    app.kubernetes.io/instance: trial
    app.kubernetes.io/component: operator
    app.kubernetes.io/part-of: dwcp
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "dwcp-operator-VERSION"
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: dwcp-operator
      app.kubernetes.io/instance: trial
  template:
    metadata:
      labels:
        app.kubernetes.io/name: dwcp-operator
        app.kubernetes.io/instance: trial
        app.kubernetes.io/component: operator
        app.kubernetes.io/part-of: dwcp
        app.kubernetes.io/version: "VERSION"
        app.kubernetes.io/managed-by: Helm
        helm.sh/chart: "dwcp-operator-VERSION"
    spec:
      serviceAccountName: trial
      automountServiceAccountToken: true
      terminationGracePeriodSeconds: 10
      priorityClassName: high
      # No user id: the image names one, and platforms such as OpenShift assign their own.
      securityContext:
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: operator
          image: "dwcp:VERSION"
          command: [python, -m, dwcp_operator]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: POD_UID
              valueFrom:
                fieldRef: {fieldPath: metadata.uid}
            - name: NODE_NAME
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
            # The same for every process in this Pod: its predecessor has already exited.
            - name: DWCP_IDENTITY
              value: $(POD_NAME)_$(POD_UID)@$(NODE_NAME)
            - name: DWCP_LEASE_NAMESPACE
              valueFrom:
                fieldRef: {fieldPath: metadata.namespace}
            - name: DWCP_IMAGE
              value: "dwcp:VERSION"
            - name: DWCP_NAMESPACES
              value: ""
            - name: DWCP_ALLOWED_IMAGES
              value: "*"
            - name: DWCP_ALLOWED_TEMPLATE_FIELDS
              value: "*"
            - name: DWCP_VOLUME_ACCESS_MODE
              value: ReadWriteOnce
          ports:
            - name: http
              containerPort: 8080
            - name: liveness
              containerPort: 8081
          startupProbe:
            httpGet: {path: /healthz, port: liveness}
            periodSeconds: 1
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /healthz, port: liveness}
            periodSeconds: 10
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests:
              cpu: 50m
              memory: 160Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
      affinity:
        # Only preferred, so that one node is enough. Pods that an upgrade removes do not count.
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                matchLabelKeys: [pod-template-hash]
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: dwcp-operator
                    app.kubernetes.io/instance: trial
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                matchLabelKeys: [pod-template-hash]
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: dwcp-operator
                    app.kubernetes.io/instance: trial

---
# Source: dwcp-operator/templates/podmonitor.yaml
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: trial
  namespace: somewhere
  labels:
    app.kubernetes.io/component: operator
    app.kubernetes.io/instance: trial
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: dwcp-operator
    app.kubernetes.io/part-of: dwcp
    app.kubernetes.io/version: VERSION
    helm.sh/chart: dwcp-operator-VERSION
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: dwcp-operator
      app.kubernetes.io/instance: trial
  podMetricsEndpoints:
    - port: http
      path: /metrics
---
# Source: dwcp-operator/templates/podmonitor.yaml
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: trial-console
  namespace: somewhere
  labels:
    app.kubernetes.io/component: operator
    app.kubernetes.io/instance: trial
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: dwcp-operator
    app.kubernetes.io/part-of: dwcp
    app.kubernetes.io/version: VERSION
    helm.sh/chart: dwcp-operator-VERSION
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: dwcp-console
      app.kubernetes.io/instance: trial
  podMetricsEndpoints:
    - port: https
      path: /metrics
      scheme: https
      # The metrics must arrive also when the certificate has expired.
      tlsConfig: {insecureSkipVerify: true}
---
# Source: dwcp-operator/templates/podmonitor.yaml
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: trial-console
  namespace: somewhere
  labels:
    app.kubernetes.io/component: operator
    app.kubernetes.io/instance: trial
    app.kubernetes.io/managed-by: Helm
    app.kubernetes.io/name: dwcp-operator
    app.kubernetes.io/part-of: dwcp
    app.kubernetes.io/version: VERSION
    helm.sh/chart: dwcp-operator-VERSION
spec:
  groups:
    - name: dwcp.somewhere.trial-console
      rules:
        - alert: DWCPCertificateExpiring
          expr: dwcp_certificate_renew_by_timestamp_seconds{job="somewhere/trial-console"} < time()
          for: 1m
          labels: {severity: warning}
          annotations:
            summary: The certificate of the web console expires soon, or has expired.
            runbook: docs/how-to/alerts.md#dwcpcertificateexpiring
