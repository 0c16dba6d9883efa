{{- /* Templates instead of the folder crds/, whose files Helm never upgrades. */}}
{{- if .Values.crds.enabled }}
{{- range $path, $_ := .Files.Glob "files/*.yaml" }}
{{- $definition := $.Files.Get $path | fromYaml }}
{{- /* Deleting a CRD would delete all clusters. */}}
{{- $_ := set $definition.metadata "annotations" (dict "helm.sh/resource-policy" "keep") }}
{{- $_ := set $definition.metadata "labels" (dict "app.kubernetes.io/part-of" "dwcp") }}
---
{{ toYaml $definition }}
{{- end }}
{{- end }}
