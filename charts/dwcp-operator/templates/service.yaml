apiVersion: v1
kind: Service
metadata:
  name: {{ include "dwcp.name" . }}-metrics
  namespace: {{ .Release.Namespace }}
  labels: {{- include "dwcp.labels" . | nindent 4 }}
spec:
  ipFamilyPolicy: PreferDualStack
  selector: {{- include "dwcp.selector" . | nindent 4 }}
  ports:
    - name: http
      port: 8080
      targetPort: http
