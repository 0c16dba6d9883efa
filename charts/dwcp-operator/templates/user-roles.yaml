{{- /*
A release that is limited to namespaces and leaves out the CRDs has no cluster-wide objects. It can
be installed without cluster-wide rights, and beside another release of the same name.
*/}}
{{- if or .Values.crds.enabled (not .Values.namespaces) }}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "dwcp.name" . }}-view
  labels: {{- include "dwcp.labels" . | nindent 4 }}
    {{- if ne (toString .Values.aggregateRoles) "false" }}
    rbac.authorization.k8s.io/aggregate-to-view: "true"
    {{- end }}
rules:
  - apiGroups: [dwcp.dev]
    resources: [dwcpclusters, dwcpbackups]
    verbs: [get, list, watch]
  - apiGroups: [dwcp.dev]
    resources: [dwcpclusters/scale, dwcpclusters/status, dwcpbackups/status]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "dwcp.name" . }}-edit
  labels: {{- include "dwcp.labels" . | nindent 4 }}
    {{- if eq (include "dwcp.extendsEdit" .) "true" }}
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
    {{- end }}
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
{{- end }}
