apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "dwcp.name" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "dwcp.labels" . | nindent 4 }}
automountServiceAccountToken: false
---
# In the operator's own namespace: the Lease for leader election, and the pull secrets that it copies.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "dwcp.name" . }}-lease
  namespace: {{ .Release.Namespace }}
  labels: {{- include "dwcp.labels" . | nindent 4 }}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [dwcp-operator]
    verbs: [get, update]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  {{- with include "dwcp.copiedSecrets" . }}
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: {{ splitList "," . | toJson }}
    verbs: [get]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "dwcp.name" . }}-lease
  namespace: {{ .Release.Namespace }}
  labels: {{- include "dwcp.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "dwcp.name" . }}-lease
subjects:
  - kind: ServiceAccount
    name: {{ include "dwcp.name" . }}
    namespace: {{ .Release.Namespace }}
{{- if .Values.namespaces }}
{{- range $namespace := .Values.namespaces }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "dwcp.name" $ }}
  namespace: {{ $namespace }}
  labels: {{- include "dwcp.labels" $ | nindent 4 }}
rules: {{- include "dwcp.rules" $ | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "dwcp.name" $ }}
  namespace: {{ $namespace }}
  labels: {{- include "dwcp.labels" $ | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "dwcp.name" $ }}
subjects:
  - kind: ServiceAccount
    name: {{ include "dwcp.name" $ }}
    namespace: {{ $.Release.Namespace }}
{{- end }}
{{- else }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "dwcp.name" . }}
  labels: {{- include "dwcp.labels" . | nindent 4 }}
rules: {{- include "dwcp.rules" . | nindent 2 }}
  # To spread members, and to notice that a member's node is cordoned or gone.
  - apiGroups: [""]
    resources: [nodes]
    verbs: [list]
  # To see whether a member's volume can follow it to another node.
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ include "dwcp.name" . }}
  labels: {{- include "dwcp.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ include "dwcp.name" . }}
subjects:
  - kind: ServiceAccount
    name: {{ include "dwcp.name" . }}
    namespace: {{ .Release.Namespace }}
{{- end }}
