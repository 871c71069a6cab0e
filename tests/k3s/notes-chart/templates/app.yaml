{{- $existing := lookup "v1" "Secret" .Release.Namespace "notes" }}
apiVersion: v1
kind: Secret
metadata:
  name: notes
data:
  password: {{ dig "data" "password" (randAlphaNum 24 | b64enc) $existing }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: notes
spec:
  accessModes: [ReadWriteOnce]
  resources: { requests: { storage: 1Gi } }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: notes
spec:
  strategy: { type: Recreate }
  selector:
    matchLabels: { app: notes }
  template:
    metadata:
      labels: { app: notes }
    spec:
      nodeSelector: { kubernetes.io/hostname: {{ .Values.node }} }
      containers:
        - name: web
          image: {{ .Values.image }}
          imagePullPolicy: Never
          env:
            - { name: GREETING, value: {{ .Values.greeting }} }
            - name: PASSWORD
              valueFrom:
                secretKeyRef: { name: notes, key: password }
          volumeMounts:
            - { name: data, mountPath: /data }
      volumes:
        - { name: data, persistentVolumeClaim: { claimName: notes } }
