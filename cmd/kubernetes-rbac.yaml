# The account of gale-kubernetes, its token, and all the rights that it needs.
apiVersion: v1
kind: ServiceAccount
metadata: { name: gale, namespace: kube-system }
---
apiVersion: v1
kind: Secret
type: kubernetes.io/service-account-token
metadata:
  name: gale
  namespace: kube-system
  annotations: { kubernetes.io/service-account.name: gale }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: gale }
rules:
  - { apiGroups: [""], resources: [services, nodes], verbs: [list, watch] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch] }
  - { apiGroups: [""], resources: [services/status], verbs: [patch] }
  - { apiGroups: [""], resources: [events], verbs: [create] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: gale }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: gale }
subjects: [{ kind: ServiceAccount, name: gale, namespace: kube-system }]
