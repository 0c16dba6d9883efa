{{- if .Values.console.enabled }}
{{- $tls := .Values.console.tlsSecret }}
# The console has no ServiceAccount token and no Role. It acts with each user's own token.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "dwcp.name" . }}-console
  namespace: {{ .Release.Namespace }}
  labels: {{- include "dwcp.consoleSelector" . | nindent 4 }}
spec:
  # Sessions are kept in memory.
  replicas: 1
  selector:
    matchLabels: {{- include "dwcp.consoleSelector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "dwcp.consoleSelector" . | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 10
      securityContext:
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: console
          image: {{ include "dwcp.image" . | quote }}
          {{- with .Values.image.pullPolicy }}
          imagePullPolicy: {{ . }}
          {{- end }}
          command:
            - dwcp
            - console
            - --api-authority=/etc/dwcp/kubernetes/ca.crt
          {{- if $tls }}
            - --tls-certificate=/etc/dwcp/tls/tls.crt
            - --tls-key=/etc/dwcp/tls/tls.key
          ports:
            - name: https
              containerPort: 8090
          readinessProbe:
            httpGet: {path: /readyz, port: https, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 5
          {{- end }}
          resources: {{- toYaml .Values.console.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: kubernetes, mountPath: /etc/dwcp/kubernetes, readOnly: true}
            {{- if $tls }}
            - {name: tls, mountPath: /etc/dwcp/tls, readOnly: true}
            {{- end }}
      volumes:
        - name: kubernetes
          configMap: {name: kube-root-ca.crt}
        {{- if $tls }}
        - name: tls
          secret: {secretName: {{ $tls | quote }}}
        {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
{{- if $tls }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "dwcp.name" . }}-console
  namespace: {{ .Release.Namespace }}
  labels: {{- include "dwcp.consoleSelector" . | nindent 4 }}
spec:
  ipFamilyPolicy: PreferDualStack
  selector: {{- include "dwcp.consoleSelector" . | nindent 4 }}
  ports:
    - name: https
      port: 443
      targetPort: https
{{- end }}
{{- end }}
