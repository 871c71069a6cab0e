{{- if .Values.database }}
{{- $name := printf "%s-db" .Release.Name }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace $name }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
data:
  # Like many charts, this one generates a password, and keeps it only while the Secret exists.
  password: {{ dig "data" "password" (randAlphaNum 24 | b64enc) $existing }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
spec:
  selector:
    matchLabels: { app: {{ $name }} }
  template:
    metadata:
      labels: { app: {{ $name }} }
    spec:
      nodeSelector: { kubernetes.io/hostname: {{ .Values.node }} }
      containers:
        - name: postgres
          image: lab.invalid/postgres:1
          imagePullPolicy: Never
          command:
            - sh
            - -ec
            - |
              echo "$PGPASSWORD" >/tmp/password
              [ -e /data/db/PG_VERSION ] ||
                initdb --no-sync --no-locale --auth=scram-sha-256 --pwfile=/tmp/password /data/db
              exec postgres -D /data/db -k /tmp -c listen_addresses=
          env:
            - name: PGPASSWORD
              valueFrom:
                secretKeyRef: { name: {{ $name }}, key: password }
          readinessProbe:
            exec: { command: [psql, -c, ""] }
            periodSeconds: 2
            timeoutSeconds: 9
          volumeMounts:
            - { name: data, mountPath: /data }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 1Gi } }
{{- end }}
