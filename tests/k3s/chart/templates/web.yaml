{{- $name := .Release.Name }}
{{- range list "uploads" "archive" }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}-{{ . }}
  # The kubelet creates the directory of such a volume, so a pod that starts early starts empty.
  annotations: { volumeType: hostPath }
spec:
  accessModes: [ReadWriteOnce]
  resources: { requests: { storage: 1Gi } }
---
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
data:
  greeting: {{ .Values.greeting }}
---
apiVersion: apps/v1
kind: Deployment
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
        - name: web
          image: lab.invalid/app:1
          command:
            - /bin/busybox
            - sh
            - -c
            - |
              trap 'exit 0' TERM
              busybox cat /uploads/note /archive/note >/seen-at-start
              while :; do busybox sleep 1; done
          volumeMounts:
            - { name: uploads, mountPath: /uploads }
            - { name: archive, mountPath: /archive }
      volumes:
        - { name: uploads, persistentVolumeClaim: { claimName: {{ $name }}-uploads } }
        - { name: archive, persistentVolumeClaim: { claimName: {{ $name }}-archive } }
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
spec:
  type: NodePort
  selector: { app: {{ $name }} }
  ports: [{ port: 8080 }]
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $name }}
spec:
  defaultBackend:
    service: { name: {{ $name }}, port: { number: 8080 } }
---
apiVersion: lab.invalid/v1
kind: Account
metadata:
  name: {{ $name }}
spec:
  greeting: {{ .Values.greeting }}
