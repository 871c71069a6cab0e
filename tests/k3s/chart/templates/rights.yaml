apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Release.Name }}-routes
rules:
  - { apiGroups: [networking.k8s.io], resources: [ingresses], verbs: [list] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ .Release.Name }}-routes
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ .Release.Name }}-routes }
subjects:
  - { kind: ServiceAccount, name: default, namespace: {{ .Release.Namespace }} }
