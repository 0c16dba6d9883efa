apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "dwcp.name" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "dwcp.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  selector:
    matchLabels: {{- include "dwcp.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "dwcp.labels" . | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ include "dwcp.name" . }}
      automountServiceAccountToken: true
      terminationGracePeriodSeconds: 10
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      # No user id: the image names one, and platforms such as OpenShift assign their own.
      securityContext:
        runAsNonRoot: true
        seccompProfile:
          type: RuntimeDefault
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: operator
          image: {{ include "dwcp.image" . | quote }}
          {{- with .Values.image.pullPolicy }}
          imagePullPolicy: {{ . }}
          {{- end }}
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
              value: {{ include "dwcp.image" . | quote }}
            {{- with .Values.image.pullPolicy }}
            - name: DWCP_IMAGE_PULL_POLICY
              value: {{ . }}
            {{- end }}
            {{- with include "dwcp.copiedSecrets" . }}
            - name: DWCP_IMAGE_PULL_SECRETS
              value: {{ quote . }}
            {{- end }}
            - name: DWCP_NAMESPACES
              value: {{ join "," .Values.namespaces | quote }}
            - name: DWCP_ALLOWED_IMAGES
              value: {{ join "," .Values.allowedImages | quote }}
            - name: DWCP_ALLOWED_TEMPLATE_FIELDS
              value: {{ join "," .Values.allowedTemplateFields | quote }}
            - name: DWCP_VOLUME_ACCESS_MODE
              value: {{ .Values.volumeAccessMode }}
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
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      affinity:
        {{- with .Values.affinity }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- if not (hasKey (.Values.affinity | default dict) "podAntiAffinity") }}
        # Only preferred, so that one node is enough. Pods that an upgrade removes do not count.
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
            - weight: 100
              podAffinityTerm:
                topologyKey: {{ . }}
                matchLabelKeys: [pod-template-hash]
                labelSelector:
                  matchLabels: {{- include "dwcp.selector" $ | nindent 20 }}
            {{- end }}
        {{- end }}
